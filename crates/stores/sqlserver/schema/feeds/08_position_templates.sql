-- Stores the templates of the internal procedures that lock a shard and assign positions to its
-- events.

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'lock_shard', 11, N'procedure', 1, 1, N'any', N'
-- Takes the shard''s application lock until the transaction ends, waiting at most for the
-- session''s LOCK_TIMEOUT. Only the holder may assign positions in the shard, or prune it.
create procedure [changefeed].[lock_shard:{T}] @shard_id {S}
as
begin
    declare @resource nvarchar(255)
        = N''[changefeed]/{T_text}/'' + convert(nvarchar(36), @shard_id);
    declare @granted int, @message nvarchar(2048);
    exec @granted = [changefeed].[take_lock] @resource, ''Exclusive'';
    if @granted in (-1, -999)
    begin
        set @message = N''changefeed: the lock '' + @resource + N'' was not granted within ''
            + N''lock_timeout; try again, or look for the transaction that keeps it open'';
        throw 77103, @message, 1;
    end;
    if @granted < 0
    begin
        set @message = N''changefeed: gave up waiting for the lock '' + @resource
            + N'': a deadlock or a cancellation; roll back and try again'';
        throw 77104, @message, 1;
    end;
    return @granted;
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'update_state', 12, N'procedure', 1, 1, N'any', N'
-- Reserves @count consecutive ULIDs in a shard, and returns the first in @next_high and @next_low.
-- @previous_high and @previous_low return the shard''s state before the call, or null for a new
-- shard. The caller must hold the shard''s lock, so that nobody changes the state between the read
-- and the write.
create procedure [changefeed].[update_state:{T}]
    @shard_id {S}, @time_ms bigint, @count bigint, @random binary(10),
    @previous_high bigint output, @previous_low bigint output,
    @next_high bigint output, @next_low bigint output
as
begin
    set nocount on;
    set @previous_high = null;
    set @previous_low = null;
    select @previous_high = s.ulid_high, @previous_low = s.ulid_low
    from [changefeed].[state:{T}] as s where s.shard_id = @shard_id;
    exec [changefeed].[allocate_ulids] @time_ms, @count, @random, @previous_high, @previous_low,
        @next_high output, @next_low output;
    if @previous_high is not null
        update [changefeed].[state:{T}] set ulid_high = @next_high, ulid_low = @next_low + @count
        where shard_id = @shard_id;
    -- A new shard also stores the end of the reserved range. Without + @count, the next call in the
    -- same millisecond would return the same ULIDs again.
    if @previous_high is null
        insert into [changefeed].[state:{T}] (shard_id, ulid_high, ulid_low)
        values (@shard_id, @next_high, @next_low + @count);
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'seed_state', 13, N'procedure', 1, 0, N'ulid', N'
-- Creates a shard''s missing state row from its newest event. A user may have inserted events into
-- the feed table by hand, and new positions must follow theirs. The caller must hold the shard''s
-- lock.
create procedure [changefeed].[seed_state:{T}] @shard_id {S}
as
begin
    set nocount on;
    insert into [changefeed].[state:{T}] (shard_id, ulid_high, ulid_low)
    select top (1) f.shard_id, convert(bigint, substring(f.ulid, 1, 8)),
        convert(bigint, substring(f.ulid, 9, 8)) + 1
    from [changefeed].[feed:{T}] as f
    where f.shard_id = @shard_id and not exists (
        select 1 from [changefeed].[state:{T}] as s where s.shard_id = @shard_id)
    order by f.ulid desc;
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'seed_state', 14, N'procedure', 1, 0, N'integer', N'
-- Creates a shard''s missing state row from its highest sequence_number, so that new events follow
-- any that a user inserted into the feed table by hand. The caller must hold the shard''s lock.
create procedure [changefeed].[seed_state:{T}] @shard_id {S}
as
begin
    set nocount on;
    insert into [changefeed].[state:{T}] (shard_id, ulid_high, ulid_low)
    select top (1) f.shard_id, 0, f.sequence_number + 1
    from [changefeed].[feed:{T}] as f
    where f.shard_id = @shard_id and not exists (
        select 1 from [changefeed].[state:{T}] as s where s.shard_id = @shard_id)
    order by f.sequence_number desc;
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'move_outbox', 15, N'procedure', 1, 0, N'any', N'
-- Moves up to @pagesize of a shard''s oldest outbox rows into the feed table, and gives each its
-- position. The caller must hold the shard''s lock and use READ COMMITTED. The rows are selected
-- first and then deleted by primary key, so that under READ_COMMITTED_SNAPSHOT the delete never
-- waits for a writer''s uncommitted row.
create procedure [changefeed].[move_outbox:{T}] @shard_id {S}, @pagesize int
as
begin
    set nocount on;
    declare @page table (
        shard_id        {S}        not null,
        order_sequence  bigint     not null,
        row_no          bigint     not null,
        time_ms         bigint     not null,
        ulid            binary(16) null,
        sequence_number bigint     null,
        primary key (shard_id, order_sequence)
    );
    declare @latest_ms bigint = [changefeed].[time_ms](sysutcdatetime()) + {max_ahead_ms};

    -- The outbox is scanned twice. Without READ_COMMITTED_SNAPSHOT, a scan can wait for a writer,
    -- miss a row that is inserted meanwhile into the range already scanned, and yet return a later
    -- row of the same key. So this first scan only sets the upper bound @last. Every row that must
    -- precede a row up to @last is committed by now, and the second scan sees it.
    declare @last bigint;
    set @last = (select top (1) q.order_sequence from (
            select top (@pagesize) o.order_sequence from {outbox} as o
            where o.shard_id = @shard_id order by o.order_sequence
        ) as q order by q.order_sequence desc);

    -- A row''s time is the running maximum of time_hint, so that ULIDs rise with order_sequence
    -- even if the hints do not. Hints are clamped: a ULID cannot express a time before 1970, and
    -- one hint far in the future would become the time of all later events.
    insert into @page (shard_id, order_sequence, row_no, time_ms)
    select q.shard_id, q.order_sequence,
        row_number() over (order by q.order_sequence),
        max(q.time_ms) over (order by q.order_sequence rows unbounded preceding)
    from (
        select top (@pagesize) o.shard_id, o.order_sequence,
            case when [changefeed].[time_ms](o.time_hint) > @latest_ms then @latest_ms
                when [changefeed].[time_ms](o.time_hint) < 0 then 0
                else [changefeed].[time_ms](o.time_hint) end as time_ms
        from {outbox} as o
        where o.shard_id = @shard_id and o.order_sequence <= @last
        order by o.order_sequence
    ) as q;

    declare @count bigint, @time_ms bigint;
    select @count = count(*), @time_ms = max(p.time_ms) from @page as p;
    if @count = 0
        return;

    declare @random binary(10), @previous_high bigint, @previous_low bigint;
    declare @next_high bigint, @next_low bigint, @moved bigint, @deleted bigint;
    exec [changefeed].[seed_state:{T}] @shard_id;
    exec [changefeed].[random_bytes] @random output;
    if {integers} = 1
        select @time_ms = 0, @random = 0x00000000000000000001;
    exec [changefeed].[update_state:{T}] @shard_id, @time_ms, @count, @random,
        @previous_high output, @previous_low output, @next_high output, @next_low output;

    -- Rows that are no newer than the shard''s previous ULID continue that ULID''s counter.
    -- update_state checked for overflow only at the page''s latest time, so the previous counter is
    -- checked here.
    if exists (select 1 from @page where time_ms <= @previous_high / 65536)
        and (@previous_low < 0 and @previous_low >= 0 - @count
            or @previous_low > 9223372036854775807 - @count)
        throw 77109,
            N''changefeed: no ULIDs are left in this millisecond; use a newer time_hint'', 1;
    if {integers} = 1
        update @page set sequence_number = @next_low + row_no - 1;
    if {integers} = 0
        update @page set ulid = [changefeed].[join_ulid](
            case when time_ms > isnull(@previous_high / 65536, -1)
                then time_ms * 65536 + @next_high % 65536 else @previous_high end,
            case when time_ms > isnull(@previous_high / 65536, -1)
                then @next_low else @previous_low end + row_no - 1);

    -- The rows are inserted in order of position. A concurrent reader then blocks at the first new
    -- row, and cannot pass a place at which a row is still to be inserted.
    insert into [changefeed].[feed:{T}] (shard_id, {P}, {K})
    select @shard_id, p.{P}, {O}
    from @page as p
    inner join {outbox} as o
        on o.shard_id = p.shard_id and o.order_sequence = p.order_sequence
    order by p.{P}
    option (loop join, force order, maxdop 1);
    set @moved = @@rowcount;

    delete o
    from @page as p
    inner join {outbox} as o
        on o.shard_id = p.shard_id and o.order_sequence = p.order_sequence
    option (loop join, force order);
    set @deleted = @@rowcount;

    if @moved <> @count or @deleted <> @count
        throw 77110, N''changefeed: outbox rows changed while they were moved; try again'', 1;
end;
');
go
