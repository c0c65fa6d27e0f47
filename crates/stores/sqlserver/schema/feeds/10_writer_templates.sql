-- Stores the templates of the routines for back-fills and serialised writers. lock_feed sets
-- XACT_ABORT only after it has checked its arguments and got its lock, so that a refused call
-- leaves the caller's transaction open.

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'backfill_feed', 24, N'procedure', 1, 0, N'any', N'
-- Adds a table''s existing rows to its feed. The caller lists them in #backfill, with shard_id,
-- time_hint and the key columns. They enter the outbox in order of time and key, ahead of the rows
-- that wait there. Keys that the shard already has are skipped. If a shard has already assigned
-- positions, the old rows would follow newer events, so the call fails unless @at_head = 1.
create procedure [changefeed].[backfill_feed:{T}] @at_head bit = 0, @added bigint = null output
as
begin
    set nocount on;
    set rowcount 0;
    if @@trancount > 0
        throw 77100, N''changefeed: backfill_feed was called in a transaction; commit first'', 1;
    set implicit_transactions off;
    set xact_abort on;
    set transaction isolation level read committed;
    if exists (select 1 from #backfill where shard_id is null or time_hint is null)
        throw 77102, N''changefeed: #backfill has a null; give each row shard_id and time_hint'', 1;
    declare @shards table (shard_id {S} not null primary key);
    declare @shard_id {S}, @last bigint, @rows bigint, @total bigint = 0, @message nvarchar(2048);
    declare @first bigint = -4611686018427387904;
    insert into @shards (shard_id) select distinct shard_id from #backfill;
    begin try
        begin transaction;
        while exists (select 1 from @shards)
        begin
            set @shard_id = (select top (1) shard_id from @shards order by shard_id);
            delete from @shards where shard_id = @shard_id;
            exec [changefeed].[lock_shard:{T}] @shard_id;
            exec [changefeed].[seed_state:{T}] @shard_id;
            -- Back-filled rows get negative numbers, so they sort before the writers'' rows, which
            -- have positive ones. The numbers continue after those of an earlier back-fill.
            set @last = isnull((select max(o.order_sequence) from {outbox} as o
                where o.shard_id = @shard_id and o.order_sequence < 0), @first);
            insert into {outbox} (shard_id, order_sequence, time_hint, {K})
            select @shard_id, @last + row_number() over (order by time_hint, {K}), time_hint, {K}
            from #backfill as b
            where b.shard_id = @shard_id
                and not exists (select 1 from {outbox} as o
                    where o.shard_id = @shard_id and {K_equal})
                and not exists (select 1 from [changefeed].[feed:{T}] as o
                    where o.shard_id = @shard_id and {K_equal});
            set @rows = @@rowcount;
            set @total = @total + @rows;
            if @rows > 0 and isnull(@at_head, 0) = 0
                and exists (select 1 from [changefeed].[state:{T}] where shard_id = @shard_id)
            begin
                set @message = N''changefeed: shard '' + convert(nvarchar(36), @shard_id)
                    + N'' has given out positions, so old rows would follow newer ones; give ''
                    + N''@at_head = 1 to accept that'';
                throw 77116, @message, 1;
            end;
        end;
        commit transaction;
    end try
    begin catch
        if @@trancount > 0
            rollback transaction;
        throw;
    end catch;
    set @added = @total;
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'drain_outbox', 25, N'procedure', 1, 0, N'any', N'
-- Takes the shard''s lock, and moves the rows that are in the outbox by then into the feed table.
-- lock_feed calls this if a feed has both an outbox and serialised writers, so that events
-- committed earlier get lower positions than the caller''s. The caller must already have locked the
-- rows that it changes in its own tables. Otherwise an outbox writer could still commit an earlier
-- change of those rows, which would get a later position.
create procedure [changefeed].[drain_outbox:{T}] @shard_id {S}
as
begin
    set nocount on;
    -- Under SNAPSHOT, the caller could read the shard''s state as it was before the lock was
    -- granted, and assign positions twice.
    declare @message nvarchar(2048) = N''changefeed: with both modes, lock_feed does not run ''
        + N''under SNAPSHOT; use READ COMMITTED'';
    if [changefeed].[sees_the_past]() = 1
        throw 77203, @message, 1;
    -- A stricter isolation level would block inserts into the outbox until the caller commits. SQL
    -- Server restores the caller''s level when this procedure returns.
    set transaction isolation level read committed;
    exec [changefeed].[lock_shard:{T}] @shard_id;
    set xact_abort on;
    exec [changefeed].[seed_state:{T}] @shard_id;
    declare @last bigint;
    set @last = (select max(o.order_sequence) from {outbox} as o where o.shard_id = @shard_id);
    while exists (select 1 from {outbox} as o
            where o.shard_id = @shard_id and o.order_sequence <= @last)
        exec [changefeed].[move_outbox:{T}] @shard_id, 1000;
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'lock_feed', 26, N'procedure', 0, 1, N'ulid', N'
-- Blocks a shard''s other serialised writers until this transaction ends, and reserves 10^11 ULIDs
-- for the caller. @ulid returns the first. For more, pass the feed''s ulid function either NEXT
-- VALUE FOR the sequence, or @base + 1, @base + 2 and so on. Mixing the two ways could repeat a
-- ULID. If the feed also has an outbox, call this after writing your own rows and before inserting
-- into the feed table.
create procedure [changefeed].[lock_feed:{T}]
    @shard_id {S}{S_parameter}, @time_hint datetime2(3) = null,
    @base bigint = null output, @ulid binary(16) = null output
as
begin
    set nocount on;
    set rowcount 0;
    declare @rows int;
    -- Under IMPLICIT_TRANSACTIONS, which ODBC and JDBC use, the caller''s transaction begins only
    -- when a table is accessed. This read begins it.
    if @@trancount = 0
        select @rows = count(*) from [changefeed].[state:{T}] where shard_id = @shard_id;
    if @@trancount = 0
        throw 77101, N''changefeed: lock_feed was called outside a transaction; begin one'', 1;
    if @shard_id is null
        throw 77102, N''changefeed: lock_feed needs a shard'', 1;
    exec [changefeed].[{lock}:{T}] @shard_id;
    set xact_abort on;

    -- The clock is read after the lock is granted, so that this time is not earlier than the
    -- previous writer''s.
    declare @now_ms bigint = [changefeed].[time_ms](sysutcdatetime()), @time_ms bigint;
    set @time_ms = isnull([changefeed].[time_ms](@time_hint), @now_ms);
    if @time_ms > @now_ms + {max_ahead_ms}
        set @time_ms = @now_ms + {max_ahead_ms};
    if @time_ms < 0
        set @time_ms = 0;
    declare @random binary(10), @previous_high bigint, @previous_low bigint;
    declare @high bigint, @low bigint, @token nvarchar(255), @range bigint = 100000000000;
    exec [changefeed].[random_bytes] @random output;
    exec [changefeed].[update_state:{T}] @shard_id, @time_ms, @range, @random,
        @previous_high output, @previous_low output, @high output, @low output;

    select @base = next value for [changefeed].[sequence];
    set @ulid = [changefeed].[join_ulid](@high, @low);
    set @token = [changefeed].[lock_token](
        N''[changefeed]/{T_text}/'' + convert(nvarchar(36), @shard_id));
    -- The reserved range is saved twice: under the feed''s id for this feed''s ulid function, and
    -- without an id for the shared function [ulid], which uses the feed that was locked last.
    exec sp_set_session_context N''[changefeed]/{feed_id}/token'', @token;
    exec sp_set_session_context N''[changefeed]/{feed_id}/base'', @base;
    exec sp_set_session_context N''[changefeed]/{feed_id}/high'', @high;
    exec sp_set_session_context N''[changefeed]/{feed_id}/low'', @low;
    exec sp_set_session_context N''[changefeed]/token'', @token;
    exec sp_set_session_context N''[changefeed]/base'', @base;
    exec sp_set_session_context N''[changefeed]/high'', @high;
    exec sp_set_session_context N''[changefeed]/low'', @low;
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'lock_feed', 27, N'procedure', 0, 1, N'integer', N'
-- Blocks a shard''s other serialised writers until this transaction ends, and reserves @count
-- consecutive positions, starting at @first. A rollback frees them again. If the feed also has an
-- outbox, call this after writing your own rows.
create procedure [changefeed].[lock_feed:{T}]
    @shard_id {S}{S_parameter}, @count bigint = 1, @first bigint = null output
as
begin
    set nocount on;
    set rowcount 0;
    declare @rows int;
    -- Under IMPLICIT_TRANSACTIONS, which ODBC and JDBC use, the caller''s transaction begins only
    -- when a table is accessed. This read begins it.
    if @@trancount = 0
        select @rows = count(*) from [changefeed].[state:{T}] where shard_id = @shard_id;
    if @@trancount = 0
        throw 77101, N''changefeed: lock_feed was called outside a transaction; begin one'', 1;
    if @shard_id is null or isnull(@count, 0) not between 1 and 100000000000
        throw 77102, N''changefeed: lock_feed needs a shard and a @count of 1 to 10^11'', 1;
    exec [changefeed].[{lock}:{T}] @shard_id;
    set xact_abort on;
    declare @previous_high bigint, @previous_low bigint, @high bigint;
    exec [changefeed].[update_state:{T}] @shard_id, 0, @count, 0x00000000000000000001,
        @previous_high output, @previous_low output, @high output, @first output;
end;
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'ulid', 28, N'function', 0, 1, N'ulid', N'
-- Returns the ULID for the sequence value @n. The caller must have taken that value after calling
-- this feed''s lock_feed, in the same transaction.
create function [changefeed].[ulid:{T}](@n bigint) returns binary(16)
as
begin
    return [changefeed].[numbered_ulid](@n,
        convert(nvarchar(255), session_context(N''[changefeed]/{feed_id}/token'')),
        convert(bigint, session_context(N''[changefeed]/{feed_id}/base'')),
        convert(bigint, session_context(N''[changefeed]/{feed_id}/high'')),
        convert(bigint, session_context(N''[changefeed]/{feed_id}/low'')));
end;
');
go
