-- Deletes up to @P6 events that are over @P5 ms old and that every consumer's checkpoint has
-- passed. With @P7 = 1 it only counts them. If a consumer has no checkpoint in a partition, all
-- events there are kept. @P1 to @P4 identify the caller's lease, unless @P1 is empty.
--
-- Each partition is pruned in its own transaction. The partition's lock is taken before [fence]
-- locks the lease's row, so that waiting for the partition does not block the lease's renewal.
set nocount on;
declare @older datetime2(3) = dateadd(millisecond, 1 - convert(int, @P5 % 1000),
    dateadd(second, 0 - convert(int, @P5 % 86400000 / 1000),
        dateadd(day, 0 - convert(int, @P5 / 86400000), sysutcdatetime())));
declare @bound binary(16) = [changefeed].[ulid_from_time](@older);
declare @number int = -1, @next int, @partition nvarchar(32), @upto binary(16);
declare @remaining int = @P6, @batch int, @deleted int, @events bigint = 0, @more int = 0;
declare @horizon binary(16), @oldest datetime2(3), @max_ids int;
while 1 = 1
begin
    set @next = null;
    select top (1) @next = number,
        @partition = convert(nvarchar(16), index_no) + N'/' + convert(nvarchar(15), count_no)
    from [changefeed].[partition] where number > @number order by number;
    if @next is null
        break;
    if @remaining <= 0
    begin
        set @more = 1;
        break;
    end;
    set @number = @next;
    -- A partition with no event old enough is skipped without taking its lock, which would block
    -- readers.
    if not exists (select 1 from [changefeed].[feed:outbox]
        where shard_id = @number and ulid <= @bound)
        continue;
    if @P7 = 0
    begin
        begin transaction;
        exec [changefeed].[lock_shard:outbox] @number;
        if @P1 <> N''
            exec [changefeed].[fence] @P1, @P2, @P3, @P4;
    end;
    set @upto = (select top (1) q.[position] from (
        select isnull(case when c.ended = 1 then 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFF
            else c.[position] end, 0x00000000000000000000000000000000) as [position]
        from (select distinct consumer from [changefeed].[checkpoint]) as n
        left join [changefeed].[checkpoint] as c
            on c.consumer = n.consumer and c.[partition] = @partition) as q
        order by q.[position]);
    -- A parked dead letter whose event is over the size limit keeps all events. A relay writes it
    -- before its checkpoint, so the checkpoints are read first.
    if exists (select 1 from [changefeed].[dead_letter]
        where state = 'parked' and left(malformed, 19) = N'[letters.oversize] ')
        set @upto = null;
    set @deleted = 0;
    set @batch = case when @remaining > 10000 then 10000 else @remaining end;
    if @upto is not null and @P7 = 1
        set @deleted = (select count(*) from (
            select top (@batch) ulid from [changefeed].[feed:outbox]
            where shard_id = @number and ulid <= @upto and ulid <= @bound order by ulid) as q);
    if @upto is not null and @P7 = 0
        exec [changefeed].[prune_feed:outbox] @number, @upto, @older, @batch, @deleted output,
            @horizon output;
    if @P7 = 0
        commit transaction;
    if @deleted = @batch
        set @more = 1;
    set @remaining = @remaining - @deleted;
    set @events = @events + @deleted;
end;
-- An event's id must stay recorded while the event is stored, so that a duplicate is detected. So
-- this finds the time of the oldest remaining event, and deletes only ids that are over an hour
-- older.
if @P7 = 0 and @events > 0
begin
    set @oldest = @older;
    set @oldest = isnull((select min(q.appended_at) from (
        select (select top (1) f.appended_at from [changefeed].[feed:outbox] as f
            where f.shard_id = p.number order by f.ulid) as appended_at
        from [changefeed].[partition] as p) as q where q.appended_at < @oldest), @oldest);
    set @oldest = isnull((select min(q.appended_at) from (
        select (select top (1) o.appended_at
            from [changefeed].[outbox] as o with (readpast, readcommittedlock)
            where o.shard_id = p.number order by o.order_sequence) as appended_at
        from [changefeed].[partition] as p) as q where q.appended_at < @oldest), @oldest);
    set @max_ids = @P6;
    begin transaction;
    if @P1 <> N''
        exec [changefeed].[fence] @P1, @P2, @P3, @P4;
    exec [changefeed].[expire_event_ids] @oldest, @max_ids;
    commit transaction;
end;
set @horizon = (select top (1) horizon from [changefeed].[state:outbox]
    where horizon is not null order by horizon);
select @events as events, @more as more, @horizon as horizon;
