-- What applications in any language call. Run it behind 0002_relay.sql, with the same schema in
-- place of [changefeed]; running it again keeps all data. The new procedures are not for Babelfish.
--
-- Parameters are texts, and a result is one text in the column "result", so every driver can use
-- them. A refusal ends in a code in brackets. The statement THROW reads a percent sign as a format,
-- so a message that may have one doubles it.

-- Tools differ in these, and a procedure keeps those under which it was made.
set ansi_nulls on;
set quoted_identifier on;
set xact_abort on;
set rowcount 0;
go

-- Events that wait for their time. A key's rows lie together, so a move meets no other key's locks.
if object_id(N'[changefeed].[later]', N'U') is null
begin
    create table [changefeed].[later] (
        key_hash       bigint           not null,
        not_before     datetime2(7)     not null,
        number         bigint           not null identity (1, 1),
        id             uniqueidentifier not null unique,
        [key]          nvarchar(1024)   collate Latin1_General_BIN2 not null,
        topic          nvarchar(255)    collate Latin1_General_BIN2 not null,
        type           nvarchar(255)    collate Latin1_General_BIN2 not null,
        content_type   nvarchar(255)    collate Latin1_General_BIN2 not null,
        headers        nvarchar(max)    collate Latin1_General_BIN2 null,
        payload        varbinary(max)   not null,
        appended_at    datetime2(3)     not null default (sysutcdatetime()),
        transaction_id bigint           null,
        primary key (key_hash, not_before, number)
    );
    create index later_due on [changefeed].[later] (not_before, number);
end;
go

-- Until when a consumer's relays have reserved its sending time, in microseconds since 1970.
if object_id(N'[changefeed].[sink_rate]', N'U') is null
    create table [changefeed].[sink_rate] (
        consumer nvarchar(255) collate Latin1_General_BIN2 not null primary key,
        until_us bigint        not null
    );
go

-- New columns; transaction_id is for appended. No event is rewritten. As in 0002_relay.sql, each
-- change gives up after half a second, and lets the statements behind it through.
declare @timeouts int = 0, @sql nvarchar(max);
while 1 = 1
begin
    set @sql = case
        when col_length(N'[changefeed].[dead_letter]', N'attempt_log') is null
        then N'alter table [changefeed].[dead_letter] add attempt_log nvarchar(max) null'
        when col_length(N'[changefeed].[checkpoint]', N'filtered') is null
        then N'alter table [changefeed].[checkpoint] add filtered bigint not null default (0)'
        when col_length(N'[changefeed].[outbox]', N'transaction_id') is null
            and serverproperty(N'BabelfishVersion') is null
        then N'alter table [changefeed].[outbox]
            add transaction_id bigint null default (current_transaction_id())' end;
    if @sql is null
        break;
    set @sql = N'set lock_timeout 500; ' + @sql;
    begin try
        exec sp_executesql @sql;
    end try
    begin catch
        if error_number() <> 1222 or @@trancount > 0
            throw;
        set @timeouts = @timeouts + 1;
        if @timeouts >= 20
            throw 77103, N'changefeed: an open transaction blocks the upgrade; try again later', 1;
        exec (N'waitfor delay ''00:00:00.500''');
    end catch;
end;
go

-- The rest of this file is one transaction, as in 0001_changefeed.sql.
begin transaction;
drop procedure if exists [changefeed].[check_event];
drop procedure if exists [changefeed].[rethrow_with_code];
drop procedure if exists [changefeed].[append_at];
drop procedure if exists [changefeed].[cancel];
drop procedure if exists [changefeed].[try_lock_name];
drop procedure if exists [changefeed].[move_first];
drop procedure if exists [changefeed].[move_due];
drop procedure if exists [changefeed].[append_many];
drop procedure if exists [changefeed].[append_json];
drop procedure if exists [changefeed].[appended];
drop procedure if exists [changefeed].[first_time];
drop procedure if exists [changefeed].[prune_inbox];
drop procedure if exists [changefeed].[reset_for_tests];
go

-- Refuses an event that a reader would not take.
create procedure [changefeed].[check_event]
    @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max), @content_type nvarchar(max),
    @headers nvarchar(max), @payload varbinary(max)
as
begin
    declare @problem nvarchar(2048);
    set @problem = [changefeed].[text_problem](N'key', @key, 1024, 0);
    if @problem is null
        set @problem = [changefeed].[text_problem](N'topic', @topic, 255, 0);
    if @problem is null
        set @problem = [changefeed].[text_problem](N'type', @type, 255, 0);
    if @problem is null
        set @problem = [changefeed].[text_problem](N'content_type', @content_type, 255, 0);
    if @problem is null and @headers is not null
        set @problem = [changefeed].[headers_problem](@headers);
    if @problem is null and (@payload is null or datalength(@payload) > 16777216)
        set @problem = N'payload is null or has more than 16777216 bytes; send a reference instead';
    if @problem is not null
    begin
        set @problem = N'changefeed: ' + replace(@problem, N'%', N'%%');
        throw 77102, @problem, 1;
    end;
end;
go

-- In a catch block: raises the refusal of an append again, with its code. Returns for other errors.
create procedure [changefeed].[rethrow_with_code]
as
begin
    declare @number int = error_number(), @message nvarchar(2048);
    -- These are the numbers of openjson.
    if @number between 13600 and 13699
        set @number = 77102;
    set @message = case @number when 77102 then N' [append.invalid]'
        when 77201 then N' [append.duplicate]' when 77103 then N' [append.locked]'
        when 77101 then N' [append.transaction]' when 77203 then N' [append.transaction]' end;
    if @message is null
        return;
    set @message = replace(left(error_message(), 1000), N'%', N'%%') + @message;
    throw @number, @message, 1;
end;
go

-- Like append, but the event waits until @not_before. Its id is claimed with a time that never
-- expires. Whoever changes a key's waiting events shares the lock "later" of the key's hash.
create procedure [changefeed].[append_at]
    @not_before datetimeoffset(7), @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max),
    @payload varbinary(max), @content_type nvarchar(max) = N'application/octet-stream',
    @headers nvarchar(max) = null, @id uniqueidentifier = null output,
    @on_duplicate varchar(6) = 'fail'
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @due datetime2(7) = convert(datetime2(7), switchoffset(@not_before, '+00:00'));
    declare @first int, @count int, @hash bigint, @name nvarchar(36);
    exec [changefeed].[check_event] @key, @topic, @type, @content_type, @headers, @payload;
    if isnull(@on_duplicate, '') not in ('fail', 'ignore')
        throw 77102, N'changefeed: @on_duplicate must be fail or ignore', 1;
    if @due is null or @due not between '1970-01-01T00:00:00' and '9999-12-31T23:59:59.999'
        throw 77102, N'changefeed: not_before must be a time in the years 1970 to 9999', 1;
    -- As in append_many.
    if @@trancount = 0
        select @count = count(*) from [changefeed].[store];
    exec [changefeed].[begin_append] @first output, @count output;
    if @id is not null
    begin
        set @name = convert(nvarchar(36), @id);
        exec [changefeed].[lock_name] N'id', @name, 'Exclusive';
        if exists (select 1 from [changefeed].[event_id] where id = @id)
        begin
            if @on_duplicate = 'ignore'
                return;
            throw 77201, N'changefeed: an event with this id was already appended', 1;
        end;
    end;
    if @id is null
        set @id = [changefeed].[uuid7]([changefeed].[time_ms](sysutcdatetime()), newid());
    set @hash = [changefeed].[key_hash](@key);
    set @name = convert(nvarchar(36), @hash);
    exec [changefeed].[lock_name] N'later', @name, 'Shared';
    insert into [changefeed].[event_id] (id, appended_at) values (@id, '9999-12-31T00:00:00');
    insert into [changefeed].[later] (key_hash, not_before, id, [key], topic, type, content_type,
        headers, payload, transaction_id)
    values (@hash, @due, @id, @key, @topic, @type, @content_type, @headers, @payload,
        current_transaction_id());
end;
go

-- Removes a waiting event and frees its id. Returns true, or false if no such event waits.
create procedure [changefeed].[cancel] @id nvarchar(100)
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @uuid uniqueidentifier = try_convert(uniqueidentifier, @id), @hash bigint;
    declare @name nvarchar(36) = convert(nvarchar(36), @uuid), @count int;
    begin try
        if @uuid is null or len(@id) <> 36
            throw 77102, N'changefeed: pass the id of the event as a UUID', 1;
        begin transaction;
        exec [changefeed].[lock_name] N'id', @name, 'Exclusive';
        select @hash = key_hash from [changefeed].[later] where id = @uuid;
        if @hash is not null
        begin
            set @name = convert(nvarchar(36), @hash);
            exec [changefeed].[lock_name] N'later', @name, 'Shared';
            delete from [changefeed].[later] where id = @uuid;
            set @count = @@rowcount;
        end;
        if @count = 1
            delete from [changefeed].[event_id] where id = @uuid;
        commit transaction;
    end try
    begin catch
        exec [changefeed].[rethrow_with_code];
        throw;
    end catch;
    select case @count when 1 then N'true' else N'false' end as result;
end;
go

-- Takes the lock of lock_name exclusively, within @timeout_ms. Negative: no lock.
create procedure [changefeed].[try_lock_name]
    @what nvarchar(20), @text nvarchar(2000), @timeout_ms int
as
begin
    declare @granted int, @resource nvarchar(255);
    declare @hash varbinary(32) = hashbytes('SHA2_256', @text);
    set @resource = N'[changefeed]/' + @what
        + isnull(N'/' + convert(nvarchar(20), convert(bigint, substring(@hash, 1, 8))) + N'/'
            + convert(nvarchar(20), convert(bigint, substring(@hash, 9, 8))), N'');
    exec @granted = [changefeed].[take_lock] @resource, 'Exclusive', @timeout_ms;
    return @granted;
end;
go

-- Moves the first due event of the keys with this hash, and returns 1. Returns 0 if there is none
-- or a lock is not free. Under the lock "later" none of their rows is uncommitted, so none is
-- overtaken.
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

-- Moves up to @most due events into the outbox, in a transaction of about 250 ms at most. Rows that
-- it reads past locks only say which keys to try.
create procedure [changefeed].[move_due] @most int = 1000, @moved int = null output
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    -- An application must not be the victim.
    set deadlock_priority low;
    set lock_timeout 1000;
    declare @due table (n int not null primary key, key_hash bigint not null, is_late bit not null);
    declare @passed table (key_hash bigint not null primary key, is_late bit not null);
    declare @now datetime2(7) = sysutcdatetime(), @first int, @count int, @granted int;
    declare @until datetime2(7) = dateadd(second, 5, @now), @at int = 0, @listed int = 0;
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
        if @at = @listed
        begin
            delete from @due;
            insert into @due (n, key_hash, is_late)
            select row_number() over (order by q.not_before, q.number), q.key_hash,
                case when q.not_before < dateadd(second, -1, @now) then 1 else 0 end
            from (select top (500) w.not_before, w.number, w.key_hash
                from [changefeed].[later] as w with (readpast, readcommittedlock)
                where w.not_before <= @now
                    and not exists (select 1 from @passed as p where p.key_hash = w.key_hash)
                order by w.not_before, w.number) as q;
            select @listed = @@rowcount, @at = 0;
            if @listed = 0
                break;
        end;
        set @at = @at + 1;
        select @hash = key_hash, @is_late = is_late from @due where n = @at;
        if exists (select 1 from @passed where key_hash = @hash)
            continue;
        set @shard_id = @first + convert(int, @hash % @count);
        exec @done = [changefeed].[move_first] @hash, @shard_id, @now, 0;
        if @done = 0
            insert into @passed (key_hash, is_late) values (@hash, @is_late);
        if @done = 1 and @moved = 0
            set @until = dateadd(millisecond, 250, sysutcdatetime());
        set @moved = @moved + @done;
    end;
    commit transaction;

    -- A key that its writers hand to each other is never free. Only a place in their queue helps.
    set @hash = (select top (1) key_hash from @passed where is_late = 1 order by newid());
    if @hash is null
        return;
    begin transaction;
    exec [changefeed].[begin_append] @first output, @count output;
    -- Writers that take both locks do so in either order, and only their order can succeed.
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

-- Appends up to 100,000 events in the caller's transaction, and returns their ids in the same
-- order, joined by commas. @events is a JSON array of objects with key, topic, type and the payload
-- in base64, and maybe content_type, headers, id and not_before. An error ends the transaction.
-- It locks all keys in the order of append_batch's callers, and then all given ids in their order.
create procedure [changefeed].[append_many]
    @events nvarchar(max), @on_duplicate nvarchar(max) = N'fail'
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @rows table (n int not null primary key, [key] nvarchar(max) null,
        topic nvarchar(max) null, type nvarchar(max) null, content_type nvarchar(max) null,
        headers nvarchar(max) null, id nvarchar(100) null, payload varbinary(max) null,
        not_before nvarchar(100) collate Latin1_General_BIN2 null);
    declare @locks table (n int not null primary key, what nvarchar(20) not null,
        name nvarchar(1024) collate Latin1_General_BIN2 not null);
    declare @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max), @headers nvarchar(max);
    declare @content_type nvarchar(max), @payload varbinary(max), @id uniqueidentifier;
    declare @what nvarchar(20), @name nvarchar(1024), @at int = 1, @first int, @count int;
    declare @ids nvarchar(max) = N'', @part nvarchar(4000) = N'', @not_before datetimeoffset(7);
    begin try
        -- ODBC and JDBC begin their transaction with the first statement that reads a table.
        if @@trancount = 0
            select @count = count(*) from [changefeed].[store];
        exec [changefeed].[begin_append] @first output, @count output;
        if isnull(@on_duplicate, N'') not in (N'fail', N'ignore')
            throw 77102, N'changefeed: @on_duplicate must be fail or ignore', 1;
        if @events is null or exists (select 1 from openjson(@events) as j
            where j.type <> 5 or isnull(try_convert(int, j.[key]), 100000) >= 100000)
            throw 77102, N'changefeed: @events must be a JSON array of at most 100000 objects', 1;
        insert into @rows (n, [key], topic, type, content_type, headers, id, payload, not_before)
        select row_number() over (order by convert(int, j.[key])), e.[key], e.topic, e.type,
            isnull(e.content_type, N'application/octet-stream'), isnull(e.headers, e.headers_text),
            e.id, case when e.base64 = N'' then 0x else e.payload end,
            upper(left(isnull(e.time_json, e.not_before), 100))
        from openjson(@events) as j
        cross apply openjson(j.value) with (
            [key] nvarchar(max), topic nvarchar(max), type nvarchar(max), id nvarchar(100),
            content_type nvarchar(max), headers nvarchar(max) as json,
            headers_text nvarchar(max) '$.headers', base64 nvarchar(max),
            not_before nvarchar(max), time_json nvarchar(max) '$.not_before' as json,
            payload varbinary(max) '$.base64') as e;
        if exists (select 1 from @rows where id is not null
            and (len(id) <> 36 or try_convert(uniqueidentifier, id) is null))
            throw 77102, N'changefeed: an id is not a UUID; correct it, or leave it out', 1;
        if exists (select 1 from @rows where not_before is not null
            and (try_convert(datetimeoffset(7), not_before) is null
                or not_before not like N'____-__-__[T ]__:__:__%'
                or (not_before not like N'%Z' and not_before not like N'%[-+]__:__')))
            throw 77102, N'changefeed: write not_before with its zone, as 2030-01-31T09:00:00Z', 1;

        insert into @locks (n, what, name)
        select row_number() over (order by l.what desc, l.name, datalength(l.name)), l.what, l.name
        from (
            select N'key' as what,
                convert(nvarchar(1024), [key]) collate Latin1_General_BIN2 as name from @rows
            where not_before is null
            union all
            select N'id', convert(nvarchar(36), convert(uniqueidentifier, id)) from @rows) as l
        where l.name is not null;
        while exists (select 1 from @locks where n = @at)
        begin
            select @what = what, @name = name from @locks where n = @at;
            exec [changefeed].[lock_name] @what, @name, 'Exclusive';
            set @at = @at + 1;
        end;

        set @at = 1;
        while exists (select 1 from @rows where n = @at)
        begin
            select @key = [key], @topic = topic, @type = type, @content_type = content_type,
                @headers = headers, @id = convert(uniqueidentifier, id), @payload = payload,
                @not_before = convert(datetimeoffset(7), not_before)
            from @rows where n = @at;
            if @not_before is null
                exec [changefeed].[append] @key, @topic, @type, @payload, @content_type, @headers,
                    @id output, @on_duplicate;
            else
                exec [changefeed].[append_at] @not_before, @key, @topic, @type, @payload,
                    @content_type, @headers, @id output, @on_duplicate;
            set @part = @part + N',' + lower(convert(nvarchar(36), @id));
            -- Each addition copies the long text, so it grows by 100 ids at once.
            if len(@part) >= 3700
            begin
                set @ids = @ids + @part;
                set @part = N'';
            end;
            set @at = @at + 1;
        end;
    end try
    begin catch
        exec [changefeed].[rethrow_with_code];
        throw;
    end catch;
    select substring(@ids + @part, 2, 37 * @at) as result;
end;
go

-- Like append, for a JSON object or array as text. It is stored as UTF-8, which a cast to varbinary
-- would not give.
create procedure [changefeed].[append_json]
    @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max), @payload nvarchar(max),
    @headers nvarchar(max) = null, @id uniqueidentifier = null output,
    @on_duplicate varchar(6) = 'fail', @not_before datetimeoffset(7) = null
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @raw varbinary(max) = convert(varbinary(max), @payload), @bytes varbinary(max) = 0x;
    declare @at int = 1, @size int;
    begin try
        -- As in append_many.
        if @@trancount = 0
            select @size = count(*) from [changefeed].[store];
        if isnull(isjson(@payload), 0) = 0
            throw 77102, N'changefeed: the payload must be a JSON object or array', 1;
        while @at < datalength(@raw) and datalength(@bytes) <= 16777216
        begin
            -- utf8 takes 1,024 code units. A piece must not end inside a surrogate pair.
            set @size = case when substring(@raw, @at + 2047, 1) between 0xD8 and 0xDB then 2046
                else 2048 end;
            set @bytes = @bytes
                + [changefeed].[utf8](convert(nvarchar(1024), substring(@raw, @at, @size)));
            set @at = @at + @size;
        end;
        if @not_before is null
            exec [changefeed].[append] @key, @topic, @type, @bytes, N'application/json', @headers,
                @id output, @on_duplicate;
        else
            exec [changefeed].[append_at] @not_before, @key, @topic, @type, @bytes,
                N'application/json', @headers, @id output, @on_duplicate;
    end try
    begin catch
        exec [changefeed].[rethrow_with_code];
        throw;
    end catch;
end;
go

-- For tests: the events of the caller's open transaction, as a JSON array. It steps over the locked
-- rows of others. Ids of transactions repeat after a restart, so it leaves out what is older than
-- the session. Events for later come last.
if serverproperty(N'BabelfishVersion') is null
    exec (N'create procedure [changefeed].[appended]
as
begin
    set nocount on;
    declare @mine bigint = current_transaction_id(), @since datetime2(3);
    select @since = dateadd(second, datediff(second, getdate(), login_time) - 2, sysutcdatetime())
    from sys.dm_exec_sessions where session_id = @@spid;
    select isnull((
        select lower(convert(nvarchar(36), id)) as id, [key], topic, type, content_type,
            json_query(headers) as headers, convert(varchar(max), payload, 2) as hex,
            stuff(convert(nvarchar(23), due, 121), 11, 1, N''T'') + N''Z'' as not_before
        from (
            select 0 as part, order_sequence as number, convert(datetime2(7), null) as due, id,
                [key], topic, type, content_type, headers, payload, appended_at
            from [changefeed].[outbox]
                with (readpast, readcommittedlock) where transaction_id = @mine
            union all
            select 1, number, not_before, id, [key], topic, type, content_type, headers, payload,
                appended_at
            from [changefeed].[later]
                with (readpast, readcommittedlock) where transaction_id = @mine) as q
        where appended_at >= @since
        order by part, number
        for json path, include_null_values), N''[]'') as result;
end');
go

-- Records in the caller's transaction that @consumer handles the event, and returns true the first
-- time, or false. Waits up to 30 s for another handler of the event, at the lock of src/inbox.rs.
create procedure [changefeed].[first_time] @consumer nvarchar(max), @id nvarchar(100)
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @uuid uniqueidentifier = try_convert(uniqueidentifier, @id), @count int, @granted int;
    declare @name nvarchar(255) = @consumer, @hash nvarchar(32), @problem nvarchar(2048);
    set @problem = [changefeed].[text_problem](N'consumer', @consumer, 255, 0);
    -- Comparisons ignore such a space, so two consumers would share their entries.
    if unicode(right(@consumer, 1)) = 32
        set @problem = N'consumer ends with a space; remove it';
    if @uuid is null or len(@id) <> 36
        set @problem = N'pass the id of the event as a UUID';
    if @problem is not null
    begin
        set @problem = N'changefeed: ' + replace(@problem, N'%', N'%%') + N' [inbox.invalid]';
        throw 77102, @problem, 1;
    end;
    -- As in append_many.
    if @@trancount = 0
        select @count = count(*) from [changefeed].[store];
    if @@trancount = 0
        throw 77101, N'changefeed: first_time needs an open transaction [inbox.transaction]', 1;
    set @hash = lower(convert(varchar(32), substring(hashbytes('SHA2_256',
        [changefeed].[utf8](@name) + 0x00
            + convert(binary(16), replace(convert(varchar(36), @uuid), '-', ''), 2)), 1, 16), 2));
    exec @granted = [changefeed].[lock_inbox] @hash, 30000;
    if @granted < 0
        throw 77103, N'changefeed: another handler has this event; try again [inbox.locked]', 1;
    insert into [changefeed].[inbox] (consumer, id)
    select @name, @uuid
    where not exists (select 1 from [changefeed].[inbox] where consumer = @name and id = @uuid);
    set @count = @@rowcount;
    select case @count when 1 then N'true' else N'false' end as result;
end;
go

-- Deletes up to @max of a consumer's ids that are older than @seconds, and returns how many.
create procedure [changefeed].[prune_inbox]
    @consumer nvarchar(256), @seconds int = 1209600, @max bigint = 10000
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    if isnull(@consumer, N'') = N'' or isnull(@seconds, -1) < 0 or isnull(@max, 0) < 1
        throw 77102, N'changefeed: pass a consumer, @seconds >= 0 and @max > 0 [inbox.invalid]', 1;
    declare @before datetime2(3) = dateadd(second, -@seconds, sysutcdatetime());
    delete top (@max) from [changefeed].[inbox] where consumer = @consumer and seen_at <= @before;
    select convert(nvarchar(20), @@rowcount) as result;
end;
go

-- Deletes the ready-made outbox's events, given ids, dead letters and inbox entries, and returns
-- the number of events. No role gets it.
create procedure [changefeed].[reset_for_tests]
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @count bigint;
    if not exists (
        select 1 from (values (N'test'), (N'tests'), (N'testing'), (N'testdb')) as w (word)
        where N'.' + lower(db_name() collate Latin1_General_BIN2) + N'.'
            like N'%[-_. 0-9]' + w.word + N'[-_. 0-9]%')
        throw 77102, N'changefeed: reset only a database named like shop_test [reset.refused]', 1;
    delete from [changefeed].[later];
    set @count = @@rowcount;
    delete from [changefeed].[outbox];
    set @count = @count + @@rowcount;
    delete from [changefeed].[feed:outbox];
    set @count = @count + @@rowcount;
    delete from [changefeed].[event_id];
    delete from [changefeed].[dead_letter];
    delete from [changefeed].[inbox];
    -- A position must name an event. A running relay loses its leases, and reads these again.
    update [changefeed].[lease] set epoch = epoch + 1;
    update [changefeed].[checkpoint] set position = 0x00 where position is not null;
    select convert(nvarchar(20), @count) as result;
end;
go

declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
declare @grants table (n int not null primary key, role nvarchar(40) not null,
    what nvarchar(60) not null, object nvarchar(60) not null);
declare @i int = 1, @sql nvarchar(max);
insert into @grants (n, role, what, object) values
    (1, N'writers:outbox', N'execute', N'append_many'),
    (2, N'writers:outbox', N'execute', N'append_json'),
    (3, N'writers:outbox', N'execute', N'appended'),
    (4, N'inbox', N'execute', N'first_time'),
    (5, N'inbox', N'execute', N'prune_inbox'),
    (6, N'writers:outbox', N'execute', N'append_at'),
    (7, N'writers:outbox', N'execute', N'cancel'),
    (8, N'relay', N'execute', N'move_due'),
    (9, N'relay', N'select', N'later'),
    (10, N'relay', N'select, insert, update, delete', N'sink_rate');
while @i <= (select count(*) from @grants)
begin
    select @sql = N'grant ' + g.what + N' on [changefeed].' + quotename(g.object) + N' to '
        + quotename(@schema + N'.' + g.role)
    from @grants as g where g.n = @i;
    if @i >= 8 or serverproperty(N'BabelfishVersion') is null
        exec sp_executesql @sql;
    set @i = @i + 1;
end;
go

if not exists (select 1 from [changefeed].[compatibility] where version = 6)
    insert into [changefeed].[compatibility] (version, compatible_from) values (6, 4);
if not exists (select 1 from [changefeed].[migration] where version = 6)
    insert into [changefeed].[migration] (version) values (6);
commit transaction;
go
