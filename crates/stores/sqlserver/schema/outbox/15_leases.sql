-- Creates the procedures that let only one relay at a time deliver a partition. Leases expire by
-- the database's clock, so the relays' clocks need not agree.

drop procedure if exists [changefeed].[acquire_lease];
drop procedure if exists [changefeed].[fence];
go

-- Acquires a lease that is free, expired or already the caller's. @epoch returns null if another
-- relay holds it. The application lock stops two relays from both inserting the lease's first row.
-- Renewals do not take that lock, so the expiry is checked in the UPDATE itself.
create procedure [changefeed].[acquire_lease]
    @group_name nvarchar(255), @partition nvarchar(32), @relay nvarchar(255), @ttl_ms bigint,
    @epoch bigint output, @holder nvarchar(255) output, @remaining_ms bigint output
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @now datetime2(3), @until datetime2(3), @taken int, @text nvarchar(600);
    set @text = @group_name + N'/' + @partition;
    set @epoch = null;
    set @holder = null;
    begin transaction;
    exec [changefeed].[lock_name] N'lease', @text, 'Exclusive';
    set @now = sysutcdatetime();
    set @until = dateadd(millisecond, convert(int, @ttl_ms), @now);
    update [changefeed].[lease]
    set holder = @relay, epoch = epoch + 1, released = 0, expires_at = @until
    where group_name = @group_name and [partition] = @partition
        and (released = 1 or expires_at <= @now or holder = @relay);
    set @taken = @@rowcount;
    if @taken = 0
    begin
        insert into [changefeed].[lease]
            (group_name, [partition], holder, epoch, released, expires_at)
        select @group_name, @partition, @relay, 1, 0, @until
        where not exists (select 1 from [changefeed].[lease]
            where group_name = @group_name and [partition] = @partition);
        set @taken = @@rowcount;
    end;
    select @holder = l.holder, @epoch = case when @taken = 1 then l.epoch else null end,
        @remaining_ms = case
            when l.released = 1 or l.expires_at <= @now then 0
            else datediff_big(millisecond, @now, l.expires_at) end
    from [changefeed].[lease] as l
    where l.group_name = @group_name and l.[partition] = @partition;
    commit transaction;
end;
go

-- Raises an error unless the caller still holds the lease with this epoch. A relay calls this
-- before it writes under a lease. The UPDATE changes nothing, but its row lock stops other relays
-- from taking the lease until the caller's transaction ends.
create procedure [changefeed].[fence]
    @group_name nvarchar(255), @partition nvarchar(32), @holder nvarchar(255), @epoch bigint
as
begin
    set nocount on;
    declare @held_count int, @message nvarchar(2048);
    if @@trancount = 0
        throw 77101, N'changefeed: fence was called outside a transaction', 1;
    update [changefeed].[lease] set epoch = epoch
    where group_name = @group_name and [partition] = @partition and holder = @holder
        and epoch = @epoch and released = 0;
    set @held_count = @@rowcount;
    if @held_count = 0
    begin
        set @message = N'changefeed: the lease of partition ' + @partition + N' under epoch '
            + convert(nvarchar(20), @epoch) + N' was taken over or released';
        throw 77200, @message, 1;
    end;
end;
go
