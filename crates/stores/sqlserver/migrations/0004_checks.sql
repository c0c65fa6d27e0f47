-- Records each relay's time to live and each reader's cursor, and lets a batch refuse unknown
-- members. Run it behind 0003_applications.sql, with the same schema in place of [changefeed];
-- running it again keeps all data.

-- Tools differ in these, and a procedure keeps those under which it was made.
set ansi_nulls on;
set quoted_identifier on;
set xact_abort on;
set rowcount 0;
go

-- An expiry that lies further ahead than this shows that the clock was set back. Only relays use
-- the table, so no application waits for this change.
if col_length(N'[changefeed].[relay]', N'ttl_ms') is null
    exec sp_executesql N'alter table [changefeed].[relay] add ttl_ms int null';
go

-- Where each consumer is in the HTTP feed that it reads.
if col_length(N'[changefeed].[inbox_cursor]', N'feed_cursor') is null
    exec sp_executesql N'create table [changefeed].[inbox_cursor] (
        consumer    nvarchar(255) collate Latin1_General_BIN2 not null primary key,
        feed_cursor nvarchar(max) collate Latin1_General_BIN2 not null)';
go

begin transaction;
drop procedure if exists [changefeed].[read_inbox_cursor];
drop procedure if exists [changefeed].[save_inbox_cursor];
go

-- Returns the cursor that a consumer has saved, or an empty text.
create procedure [changefeed].[read_inbox_cursor] @consumer nvarchar(255)
as
begin
    set nocount on;
    select isnull((select feed_cursor from [changefeed].[inbox_cursor]
        where consumer = @consumer), N'') as result;
end;
go

-- Saves a consumer's cursor, unless another reader has moved it from @previous. Returns whether it
-- did. Other readers wait until the caller's transaction ends.
create procedure [changefeed].[save_inbox_cursor]
    @consumer nvarchar(255), @next nvarchar(max), @previous nvarchar(max)
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @count int;
    insert into [changefeed].[inbox_cursor] (consumer, feed_cursor)
    select @consumer, @previous
    where not exists (select 1 from [changefeed].[inbox_cursor] with (updlock, holdlock)
        where consumer = @consumer);
    update [changefeed].[inbox_cursor] set feed_cursor = @next
    where consumer = @consumer and feed_cursor = @previous;
    set @count = @@rowcount;
    select case @count when 1 then N'true' else N'false' end as result;
end;
go

declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
declare @role nvarchar(300) = quotename(@schema + N'.inbox');
declare @sql nvarchar(max) = N'grant execute on [changefeed].[read_inbox_cursor] to ' + @role
    + N'; grant execute on [changefeed].[save_inbox_cursor] to ' + @role;
if serverproperty(N'BabelfishVersion') is null
    exec sp_executesql @sql;
commit transaction;
go

-- The rest of this file is one transaction, as in 0001_changefeed.sql.
begin transaction;
drop procedure if exists [changefeed].[append_many];
drop procedure if exists [changefeed].[reset_for_tests];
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
    delete from [changefeed].[inbox_cursor];
    -- A position must name an event. A running relay loses its leases, and reads these again.
    update [changefeed].[lease] set epoch = epoch + 1;
    update [changefeed].[checkpoint] set position = 0x00 where position is not null;
    select convert(nvarchar(20), @count) as result;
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
    declare @message nvarchar(400);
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
        -- A misspelt not_before would otherwise send its event at once.
        select top (1) @message = N'changefeed: an event has the unknown member "'
            + replace(left(m.[key], 32), N'%', N'%%') + N'"; correct or remove it'
        from openjson(@events) as j
        cross apply openjson(j.value) as m
        where m.[key] not in (N'key', N'topic', N'type', N'base64', N'content_type', N'headers',
            N'id', N'not_before');
        if @message is not null
            throw 77102, @message, 1;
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

declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
declare @sql nvarchar(max) = N'grant execute on [changefeed].[append_many] to '
    + quotename(@schema + N'.writers:outbox');
if serverproperty(N'BabelfishVersion') is null
    exec sp_executesql @sql;
go

if not exists (select 1 from [changefeed].[compatibility] where version = 7)
    insert into [changefeed].[compatibility] (version, compatible_from) values (7, 4);
if not exists (select 1 from [changefeed].[migration] where version = 7)
    insert into [changefeed].[migration] (version) values (7);
commit transaction;
go
