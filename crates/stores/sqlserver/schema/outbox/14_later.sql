-- Creates the procedures that cancel delayed events, and that move them to the outbox when they are
-- due.

drop procedure if exists [changefeed].[cancel];
drop procedure if exists [changefeed].[move_first];
drop procedure if exists [changefeed].[move_due];
go

-- Deletes a delayed event that is still waiting, and frees its id for reuse. Returns 'true', or
-- 'false' if no such event waits. If the caller has no transaction, the deletion commits at once.
create procedure [changefeed].[cancel] @id nvarchar(100), @is_cancelled bit = null output
as
begin
    set nocount on;
    set rowcount 0;
    declare @uuid uniqueidentifier = try_convert(uniqueidentifier, @id), @hash bigint;
    declare @name nvarchar(36) = convert(nvarchar(36), @uuid), @count int,
        @owns_transaction bit = 0;
    begin try
        if @uuid is null or len(@id) <> 36
            throw 77102, N'changefeed: pass the id of the event as a UUID', 1;
        -- Under IMPLICIT_TRANSACTIONS, which ODBC and JDBC use, the caller's transaction begins
        -- only when a table is accessed. This read begins it.
        if @@trancount = 0
            select @count = count(*) from [changefeed].[store];
        if @@trancount = 0
        begin
            set @owns_transaction = 1;
            set xact_abort on;
            begin transaction;
        end;
        exec [changefeed].[lock_name] N'id', @name, 'Exclusive';
        select @hash = key_hash from [changefeed].[later] with (readcommittedlock) where id = @uuid;
        set @name = convert(nvarchar(36), @hash);
        if @hash is not null
            exec [changefeed].[lock_name] N'later', @name, 'Shared';
    end try
    begin catch
        exec [changefeed].[rethrow_with_code];
        throw;
    end catch;
    set xact_abort on;
    set @is_cancelled = 0;
    if @hash is not null
    begin
        delete from [changefeed].[later] where id = @uuid;
        set @is_cancelled = @@rowcount;
    end;
    if @is_cancelled = 1
        delete from [changefeed].[event_id] where id = @uuid;
    if @owns_transaction = 1
        commit transaction;
    select case @is_cancelled when 1 then N'true' else N'false' end as result;
end;
go

-- Moves the earliest due event with this key hash from [later] to the outbox, and returns 1.
-- Returns 0 if none is due or a lock is not granted. Writers of delayed events hold the lock
-- 'later' in shared mode. So with that lock held exclusively, no uncommitted event of the key can
-- be overtaken.
create procedure [changefeed].[move_first]
    @hash bigint, @shard_id int, @now datetime2(7), @timeout_ms int
as
begin
    set nocount on;
    declare @name nvarchar(36) = convert(nvarchar(36), @hash), @granted int;
    declare @id uniqueidentifier, @key nvarchar(1024), @due datetime2(7), @number bigint;
    exec @granted = [changefeed].[try_lock_name] N'later', @name, @timeout_ms;
    if @granted < 0
        return 0;
    select top (1) @id = w.id, @key = w.[key], @due = w.not_before, @number = w.number
    from [changefeed].[later] as w with (index (1))
    where w.key_hash = @hash and w.not_before <= @now order by w.not_before, w.number;
    if @id is null
        return 0;
    exec @granted = [changefeed].[try_lock_name] N'key', @key, @timeout_ms;
    if @granted < 0
        return 0;
    insert into [changefeed].[outbox]
        (shard_id, id, [key], topic, type, content_type, headers, payload)
    select @shard_id, w.id, w.[key], w.topic, w.type, w.content_type, w.headers, w.payload
    from [changefeed].[later] as w
    where w.key_hash = @hash and w.not_before = @due and w.number = @number;
    delete from [changefeed].[later]
    where key_hash = @hash and not_before = @due and number = @number;
    update [changefeed].[event_id] set appended_at = @now where id = @id;
    return 1;
end;
go

-- Moves up to @most due events from [later] to the outbox. It commits about 250 ms after the first
-- move, because its key locks block appends. READPAST can skip rows, so that scan only chooses
-- keys, and move_first reads each key's events again under a lock.
create procedure [changefeed].[move_due] @most int = 1000, @moved int = null output
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    -- In a deadlock, SQL Server should roll back this move and not an application's transaction.
    set deadlock_priority low;
    set lock_timeout 1000;
    declare @due table (n int not null primary key, key_hash bigint not null, is_late bit not null);
    declare @skipped_keys table (key_hash bigint not null primary key, is_late bit not null);
    declare @now datetime2(7) = sysutcdatetime(), @first int, @count int, @granted int;
    declare @until datetime2(7) = dateadd(second, 5, @now), @row_number int = 0, @listed int = 0;
    declare @hash bigint, @shard_id int, @is_late bit, @done int, @key nvarchar(1024);
    if @@trancount > 0
        throw 77100, N'changefeed: move_due was called inside a transaction; commit first', 1;
    set implicit_transactions off;
    set @moved = 0;
    begin transaction;
    exec [changefeed].[begin_append] @first output, @count output;
    exec @granted = [changefeed].[try_lock_name] N'move', null, 0;
    while @granted >= 0 and @moved < @most and sysutcdatetime() < @until
    begin
        if @row_number = @listed
        begin
            delete from @due;
            insert into @due (n, key_hash, is_late)
            select row_number() over (order by q.not_before, q.number), q.key_hash,
                case when q.not_before < dateadd(second, -1, @now) then 1 else 0 end
            from (select top (500) w.not_before, w.number, w.key_hash
                from [changefeed].[later] as w with (readpast, readcommittedlock)
                where w.not_before <= @now
                    and not exists (select 1 from @skipped_keys as p where p.key_hash = w.key_hash)
                order by w.not_before, w.number) as q;
            select @listed = @@rowcount, @row_number = 0;
            if @listed = 0
                break;
        end;
        set @row_number = @row_number + 1;
        select @hash = key_hash, @is_late = is_late from @due where n = @row_number;
        if exists (select 1 from @skipped_keys where key_hash = @hash)
            continue;
        set @shard_id = @first + convert(int, @hash % @count);
        exec @done = [changefeed].[move_first] @hash, @shard_id, @now, 0;
        if @done = 0
            insert into @skipped_keys (key_hash, is_late) values (@hash, @is_late);
        if @done = 1 and @moved = 0
            set @until = dateadd(millisecond, 250, sysutcdatetime());
        set @moved = @moved + @done;
    end;
    commit transaction;

    -- The loop above skips locked keys, so a key that writers lock all the time would starve. One
    -- skipped key that is over a second late is therefore tried again, this time waiting for its
    -- locks.
    set @hash = (select top (1) key_hash from @skipped_keys where is_late = 1 order by newid());
    if @hash is null
        return;
    begin transaction;
    exec [changefeed].[begin_append] @first output, @count output;
    -- move_first takes the lock 'later' and then the lock 'key'. Against writers that take them in
    -- the opposite order it would always time out, so half of the calls take 'key' first.
    select top (1) @key = w.[key] from [changefeed].[later] as w with (readpast, readcommittedlock)
    where w.key_hash = @hash order by w.not_before, w.number;
    if @key is not null and rand() < 0.5
        exec [changefeed].[try_lock_name] N'key', @key, 250;
    select @shard_id = @first + convert(int, @hash % @count), @done = 1,
        @until = dateadd(millisecond, 500, sysutcdatetime());
    while @done = 1 and @moved < @most and sysutcdatetime() < @until
    begin
        exec @done = [changefeed].[move_first] @hash, @shard_id, @now, 250;
        set @moved = @moved + @done;
    end;
    commit transaction;
end;
go
