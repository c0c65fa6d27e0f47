-- Stores the templates of the procedures that read and prune a feed.

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'check_cursor', 16, N'procedure', 1, 0, N'ulid', N'
-- Raises an error if reading from @cursor could skip events: the cursor lies before pruned events,
-- lies beyond the newest event, or is neither an event''s ULID nor a result of ulid_from_time. Call
-- it after the read or under the shard''s lock, so that it notices a prune that ran during the
-- read.
create procedure [changefeed].[check_cursor:{T}] @shard_id {S}, @cursor binary(16)
as
begin
    set nocount on;
    if @cursor = 0x00000000000000000000000000000000
        return;
    declare @is_recognised bit = 0, @head binary(16), @horizon binary(16), @message nvarchar(2048);
    if substring(@cursor, 7, 10) = 0x00000000000000000000
        or exists (select 1 from [changefeed].[feed:{T}]
            where shard_id = @shard_id and ulid = @cursor)
        set @is_recognised = 1;
    set @head = (select top (1) f.ulid from [changefeed].[feed:{T}] as f
        where f.shard_id = @shard_id order by f.ulid desc);
    set @horizon = (select s.horizon from [changefeed].[state:{T}] as s
        where s.shard_id = @shard_id);
    if @horizon is not null and @cursor < @horizon
    begin
        set @message = N''changefeed: the cursor '' + [changefeed].[ulid_text](@cursor)
            + N'' is below the retention horizon '' + [changefeed].[ulid_text](@horizon)
            + N'': later events were pruned; start at the oldest (16 zero bytes) and accept the ''
            + N''gap, or at the horizon'';
        throw 77112, @message, 1;
    end;
    if @cursor = @horizon
        return;
    if @head is null
        set @head = @horizon;
    if @head is null or @cursor > @head
    begin
        set @message = N''changefeed: the cursor '' + [changefeed].[ulid_text](@cursor)
            + N'' is beyond the head of the shard''
            + isnull(N'', '' + [changefeed].[ulid_text](@head), N'', which has no record'')
            + N'': it is from another shard or feed, or the database was restored; ask ''
            + N''position_at where to begin'';
        throw 77111, @message, 1;
    end;
    if @is_recognised = 0
    begin
        set @message = N''changefeed: the cursor '' + [changefeed].[ulid_text](@cursor)
            + N'' names no record of the shard and no plain time; give one that was read, or ask ''
            + N''position_at'';
        throw 77113, @message, 1;
    end;
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'check_cursor', 17, N'procedure', 1, 0, N'integer', N'
-- Raises an error if reading from @cursor could skip events: the cursor is below the last pruned
-- position (the horizon), or above the newest position (the head).
create procedure [changefeed].[check_cursor:{T}] @shard_id {S}, @cursor bigint
as
begin
    set nocount on;
    if @cursor = 0
        return;
    declare @head bigint, @horizon bigint, @message nvarchar(2048);
    set @head = (select top (1) f.sequence_number from [changefeed].[feed:{T}] as f
        where f.shard_id = @shard_id order by f.sequence_number desc);
    set @horizon = isnull((select s.horizon from [changefeed].[state:{T}] as s
        where s.shard_id = @shard_id), 0);
    set @message = N''changefeed: the cursor '' + convert(nvarchar(20), @cursor);
    if @cursor < @horizon
    begin
        set @message = @message + N'' is below the retention horizon ''
            + convert(nvarchar(20), @horizon)
            + N''; start at the oldest (0) and accept the gap, or at the horizon'';
        throw 77112, @message, 1;
    end;
    if @cursor > isnull(@head, @horizon)
    begin
        set @message = @message + N'' is beyond the head of the shard, ''
            + convert(nvarchar(20), isnull(@head, @horizon))
            + N'': it is from another shard or feed, or the database was restored; ask ''
            + N''position_at where to begin'';
        throw 77111, @message, 1;
    end;
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'fill_read', 18, N'procedure', 1, 0, N'any', N'
-- Copies up to @pagesize events after @cursor from the feed table into the caller''s table #read.
create procedure [changefeed].[fill_read:{T}]
    @shard_id {S}, @cursor {P_type}, @pagesize int
as
begin
    set nocount on;
    insert into #read ({P}, {K})
    select top (@pagesize) {P}, {K}
    from [changefeed].[feed:{T}]
    where shard_id = @shard_id and {P} > @cursor
    order by {P};
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'read_feed', 19, N'procedure', 1, 0, N'any', N'
-- Reads a shard''s next page into the caller''s table #read, which needs the position column and
-- the key columns of the user''s table. Start with a cursor of zero or one from position_at, and
-- then pass the highest position read. Only an empty page means that the reader has caught up.
create procedure [changefeed].[read_feed:{T}]
    @shard_id {S}, @cursor {P_type}, @pagesize int = 1000
as
begin
    set nocount on;
    set rowcount 0;
    -- Inside the caller''s transaction, a rollback could undo positions that the caller has already
    -- seen, and an old snapshot could hide positions that other readers have assigned.
    if @@trancount > 0
        throw 77100, N''changefeed: read_feed was called inside a transaction; commit first'', 1;
    declare @message nvarchar(2048) = N''changefeed: read_feed needs a shard, a cursor (zero to ''
        + N''begin) and a pagesize of 1 to 10000'';
    if @shard_id is null or @cursor is null or isnull(@pagesize, 0) not between 1 and 10000
        throw 77102, @message, 1;
    set implicit_transactions off;
    set xact_abort on;
    set transaction isolation level read committed;
    begin try
        delete from #read;
        exec [changefeed].[fill_read:{T}] @shard_id, @cursor, @pagesize;
        -- This read took no shard lock, so it may have missed rows that another reader was
        -- inserting. The page is accepted only if a second count of its range agrees. Otherwise it
        -- is read again under the lock.
        declare @last {P_type} = (select top (1) r.{P} from #read as r order by r.{P} desc);
        declare @rows_read int = (select count(*) from #read);
        declare @rows_in_range int = (select count(*) from [changefeed].[feed:{T}]
            where shard_id = @shard_id and {P} > @cursor and {P} <= @last);
        if @rows_read > 0 and @rows_read = @rows_in_range
        begin
            exec [changefeed].[check_cursor:{T}] @shard_id, @cursor;
        end
        else
        begin
            delete from #read;
            begin transaction;
            exec [changefeed].[lock_shard:{T}] @shard_id;
            exec [changefeed].[check_cursor:{T}] @shard_id, @cursor;
            -- Another reader may have moved events into the feed table since the first read, even
            -- if the lock was free. Those events come first, so the feed table is read again.
            exec [changefeed].[fill_read:{T}] @shard_id, @cursor, @pagesize;
            if not exists (select 1 from #read)
            begin
                exec [changefeed].[move_outbox:{T}] @shard_id, @pagesize;
                exec [changefeed].[fill_read:{T}] @shard_id, @cursor, @pagesize;
            end;
            commit transaction;
        end;
    end try
    begin catch
        if @@trancount > 0
            rollback transaction;
        delete from #read;
        throw;
    end catch;
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'read_page', 20, N'procedure', 1, 0, N'any', N'
-- Returns the page of read_feed as an ordered result set, so that the caller needs no table #read.
create procedure [changefeed].[read_page:{T}]
    @shard_id {S}, @cursor {P_type}, @pagesize int = 1000
as
begin
    set nocount on;
    set rowcount 0;
    declare @message nvarchar(2048) = N''changefeed: read_page was called inside a transaction, ''
        + N''which insert ... exec also is; commit first, or call read_feed to fill #read'';
    if @@trancount > 0
        throw 77100, @message, 1;
    set implicit_transactions off;
    set xact_abort on;
    select top (0) {P}, {K} into #read from [changefeed].[feed:{T}];
    exec [changefeed].[read_feed:{T}] @shard_id, @cursor, @pagesize;
    select {P}, {K} from #read order by {P};
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'position_at', 21, N'procedure', 1, 0, N'ulid', N'
-- Returns a cursor from which a reader gets the events at or after @time. If @time is null or later
-- than the newest event, it returns the newest position. Rows still in the outbox have no position
-- yet, so the reader gets them whatever their time.
create procedure [changefeed].[position_at:{T}]
    @shard_id {S}, @time datetime2(3), @cursor binary(16) output
as
begin
    set nocount on;
    declare @head binary(16), @horizon binary(16);
    set @head = (select top (1) f.ulid from [changefeed].[feed:{T}] as f
        where f.shard_id = @shard_id order by f.ulid desc);
    set @horizon = (select s.horizon from [changefeed].[state:{T}] as s
        where s.shard_id = @shard_id);
    if @head is null
        set @head = @horizon;
    if @head is null
        set @head = 0x00000000000000000000000000000000;
    set @cursor = @head;
    if @time is not null and [changefeed].[ulid_from_time](@time) < @head
        set @cursor = [changefeed].[ulid_from_time](@time);
    exec [changefeed].[check_cursor:{T}] @shard_id, @cursor;
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'position_at', 22, N'procedure', 1, 0, N'integer', N'
-- Returns the shard''s newest position as a cursor. Integer positions contain no time, so @time
-- must be null.
create procedure [changefeed].[position_at:{T}]
    @shard_id {S}, @time datetime2(3), @cursor bigint output
as
begin
    set nocount on;
    if @time is not null
        throw 77102, N''changefeed: integer positions have no time; pass null for the head'', 1;
    set @cursor = (select top (1) f.sequence_number from [changefeed].[feed:{T}] as f
        where f.shard_id = @shard_id order by f.sequence_number desc);
    if @cursor is null
        set @cursor = isnull((select s.horizon from [changefeed].[state:{T}] as s
            where s.shard_id = @shard_id), 0);
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'prune_feed', 23, N'procedure', 1, 0, N'any', N'
-- Deletes up to @batch of a shard''s oldest events that are at or before @upto, your slowest
-- reader''s cursor, and older than @older_than. @horizon returns the newest pruned position, below
-- which cursors are refused. The delete and the new horizon commit together under the shard''s
-- lock, so a reader cannot miss events unnoticed.
create procedure [changefeed].[prune_feed:{T}]
    @shard_id {S}, @upto {P_type}, @older_than datetime2(3) = null, @batch int = 1000,
    @deleted int = null output, @horizon {P_type} = null output
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @message nvarchar(2048) = N''changefeed: prune_feed needs a shard, the cursor of the ''
        + N''slowest consumer and a batch of 1 to 10000'';
    if @shard_id is null or @upto is null or isnull(@batch, 0) not between 1 and 10000
        throw 77102, @message, 1;
    declare @last {P_type}, @bound {P_type} = @upto;
    if @older_than is not null
    begin
        if {integers} = 1
            throw 77102, N''changefeed: integer positions have no time; leave @older_than out'', 1;
        set @bound = convert({P_type}, [changefeed].[ulid_from_time](@older_than));
        if @bound > @upto
            set @bound = @upto;
    end;
    begin transaction;
    exec [changefeed].[lock_shard:{T}] @shard_id;
    set @last = (select top (1) q.{P} from (
            select top (@batch) f.{P} from [changefeed].[feed:{T}] as f
            where f.shard_id = @shard_id and f.{P} <= @bound order by f.{P}
        ) as q order by q.{P} desc);
    set @deleted = 0;
    if @last is not null
    begin
        exec [changefeed].[seed_state:{T}] @shard_id;
        delete from [changefeed].[feed:{T}] where shard_id = @shard_id and {P} <= @last;
        set @deleted = @@rowcount;
        update [changefeed].[state:{T}] set horizon = @last where shard_id = @shard_id;
    end;
    set @horizon = (select s.horizon from [changefeed].[state:{T}] as s
        where s.shard_id = @shard_id);
    commit transaction;
end;
');
go
