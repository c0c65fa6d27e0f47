-- Today's procedures for applications. Run it behind 0005_feeds.sql, with the same schema in place
-- of [changefeed]. Running it or an older file again keeps all data, and these procedures.
--
-- A procedure first checks and locks, and only then sets XACT_ABORT and writes. So a refusal has
-- written nothing, and need not end the caller's transaction. A driver might not notice that end,
-- and commit the statements after it.
--
-- An application lock protects each search for an id. The hint readcommittedlock keeps SERIALIZABLE
-- from locking the range of other ids too.
--
-- Part 1: where engines differ       Part 3: the inbox
-- Part 2: appending                  Part 4: rights, and protection from older files

-- Tools differ in these, and a procedure keeps those under which it was made.
set ansi_nulls on;
set quoted_identifier on;
set xact_abort on;
set rowcount 0;
go

-- The texts of procedures that an older file would replace. The highest version counts.
if object_id(N'[changefeed].[procedure_text]', N'U') is null
    create table [changefeed].[procedure_text] (
        name    nvarchar(128) not null,
        version int           not null,
        text    nvarchar(max) not null,
        primary key (name, version)
    );
go

-- Marks the ids that an append has made. No row is rewritten. As in 0003_applications.sql, each try
-- gives up after half a second, and lets the statements behind it through.
declare @timeouts int = 0;
while col_length(N'[changefeed].[event_id]', N'is_made') is null
begin
    begin try
        exec (N'set lock_timeout 500; alter table [changefeed].[event_id] add is_made bit null');
        break;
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
drop trigger if exists [changefeed].[keep_procedures];
drop procedure if exists [changefeed].[begin_append];
drop procedure if exists [changefeed].[lock_key];
drop procedure if exists [changefeed].[rethrow_with_code];
drop procedure if exists [changefeed].[prepare_event];
drop procedure if exists [changefeed].[write_event];
drop procedure if exists [changefeed].[append_event];
drop procedure if exists [changefeed].[append];
drop procedure if exists [changefeed].[append_at];
drop procedure if exists [changefeed].[append_json];
drop procedure if exists [changefeed].[append_many];
drop procedure if exists [changefeed].[cancel];
drop procedure if exists [changefeed].[first_time];
drop procedure if exists [changefeed].[prune_inbox];
drop function if exists [changefeed].[long_utf8];
drop function if exists [changefeed].[inbox_hash];
drop function if exists [changefeed].[parse_events];
drop function if exists [changefeed].[parse_time];
go

------------------------------------------------------------------------------------------------
-- Part 1: where engines differ
------------------------------------------------------------------------------------------------

-- The UTF-8 of a text of any length. From 2019 on, the server can convert it. The function is only
-- made so if a trial gives the right bytes.
declare @has_utf8 int = 0, @sample varbinary(8) = 0xE9000A003ED880DD;
if serverproperty(N'BabelfishVersion') is null
    exec sp_executesql N'select @has = count(*) from sys.fn_helpcollations() where name = @name',
        N'@has int output, @name nvarchar(128)', @has_utf8 output, N'Latin1_General_100_BIN2_UTF8';
if @has_utf8 = 1
begin
    exec (N'create function [changefeed].[long_utf8](@text nvarchar(max)) returns varbinary(max)
as
begin
    return convert(varbinary(max),
        convert(varchar(max), @text collate Latin1_General_100_BIN2_UTF8));
end');
    exec sp_executesql N'if [changefeed].[long_utf8](convert(nvarchar(4), @sample))
            <> 0xC3A90AF09FA680
        drop function [changefeed].[long_utf8]', N'@sample varbinary(8)', @sample;
end;
go

if serverproperty(N'BabelfishVersion') is null and object_id(N'[changefeed].[long_utf8]') is null
    exec (N'create function [changefeed].[long_utf8](@text nvarchar(max)) returns varbinary(max)
as
begin
    declare @raw varbinary(max) = convert(varbinary(max), @text), @at int = 1, @size int;
    declare @bytes varbinary(max) = 0x, @part varbinary(max) = 0x;
    -- The caller refuses more than 16 MiB.
    while @at < datalength(@raw) and datalength(@bytes) <= 16777216
    begin
        -- utf8 takes 1,024 code units. A piece must not end inside a surrogate pair.
        set @size = case when substring(@raw, @at + 2047, 1) between 0xD8 and 0xDB then 2046
            else 2048 end;
        set @part = @part
            + [changefeed].[utf8](convert(nvarchar(1024), substring(@raw, @at, @size)));
        set @at = @at + @size;
        -- Each addition copies the long value, so it grows by 128 KiB at once.
        if datalength(@part) >= 131072
        begin
            set @bytes = @bytes + @part;
            set @part = 0x;
        end;
    end;
    return @bytes + @part;
end');
go

-- The name of the lock under which a consumer handles an event, as in src/inbox.rs.
if serverproperty(N'BabelfishVersion') is null
    exec (N'create function [changefeed].[inbox_hash](@consumer nvarchar(255), @id uniqueidentifier)
returns nvarchar(32)
as
begin
    return lower(convert(varchar(32), substring(hashbytes(''SHA2_256'',
        [changefeed].[utf8](@consumer) + 0x00
            + convert(binary(16), replace(convert(varchar(36), @id), ''-'', ''''), 2)), 1, 16), 2));
end');
go

-- The UTC of a time with a zone, or null.
if serverproperty(N'BabelfishVersion') is null
    exec (N'create function [changefeed].[parse_time](@text nvarchar(100)) returns datetime2(7)
as
begin
    return convert(datetime2(7), switchoffset(try_convert(datetimeoffset(7), @text), ''+00:00''));
end');
go

-- The members of a JSON array of objects. other names one that append_many does not take.
if serverproperty(N'BabelfishVersion') is null
    exec (N'create function [changefeed].[parse_events](@events nvarchar(max)) returns table
as
return select convert(int, j.[key]) + 1 as n, e.[key], e.topic, e.type, e.content_type, e.id,
    isnull(e.headers, e.headers_text) as headers, isnull(e.time_json, e.not_before) as not_before,
    case when e.base64 = N'''' then 0x else e.payload end as payload,
    (select top (1) left(m.[key], 32) from openjson(j.value) as m
        where m.[key] not in (N''key'', N''topic'', N''type'', N''base64'', N''content_type'',
            N''headers'', N''id'', N''not_before'')) as other
from openjson(@events) as j
cross apply openjson(j.value) with (
    [key] nvarchar(max), topic nvarchar(max), type nvarchar(max), id nvarchar(100),
    content_type nvarchar(max), headers nvarchar(max) as json,
    headers_text nvarchar(max) ''$.headers'', base64 nvarchar(max),
    not_before nvarchar(max), time_json nvarchar(max) ''$.not_before'' as json,
    payload varbinary(max) ''$.base64'') as e');
go

-- Babelfish's openjson keeps escapes and decodes no base64, and it can neither join binaries nor
-- convert them to UTF-8 or hex. So these call PostgreSQL's functions.
if serverproperty(N'BabelfishVersion') is not null
begin
    exec (N'create function [changefeed].[long_utf8](@text nvarchar(max)) returns varbinary(max)
as
begin
    return cast(convert_to(cast(@text as pg_catalog.text), ''UTF8'') as varbinary(max));
end');
    exec (N'create function [changefeed].[inbox_hash](@consumer nvarchar(255), @id uniqueidentifier)
returns nvarchar(32)
as
begin
    return left(encode(sha256(byteacat(convert_to(cast(@consumer as pg_catalog.text), ''UTF8''),
        decode(''00'' + replace(convert(varchar(36), @id), ''-'', ''''), ''hex''))), ''hex''), 32);
end');
    exec (N'create function [changefeed].[parse_time](@text nvarchar(100)) returns datetime2(7)
as
begin
    declare @time datetimeoffset = try_cast(@text as datetimeoffset);
    if @time is null
        return null;
    return convert(datetime2(7), switchoffset(@time, ''+00:00''));
end');
    exec (N'create function [changefeed].[parse_events](@events nvarchar(max)) returns table
as
return select convert(int, row_number() over (order by (select null))) as n,
    cast(json_extract_path_text(e, ''key'') as nvarchar(max)) as [key],
    cast(json_extract_path_text(e, ''topic'') as nvarchar(max)) as topic,
    cast(json_extract_path_text(e, ''type'') as nvarchar(max)) as type,
    cast(json_extract_path_text(e, ''content_type'') as nvarchar(max)) as content_type,
    cast(json_extract_path_text(e, ''id'') as nvarchar(100)) as id,
    cast(json_extract_path_text(e, ''headers'') as nvarchar(max)) as headers,
    cast(json_extract_path_text(e, ''not_before'') as nvarchar(max)) as not_before,
    cast(decode(json_extract_path_text(e, ''base64''), ''base64'') as varbinary(max)) as payload,
    (select top (1) cast(m as nvarchar(32)) from json_object_keys(e) as m
        where m not in (''key'', ''topic'', ''type'', ''base64'', ''content_type'', ''headers'',
            ''id'', ''not_before'')) as other
from json_array_elements(cast(cast(@events as pg_catalog.text) as json)) as e');
end;
go

------------------------------------------------------------------------------------------------
-- Part 2: appending
------------------------------------------------------------------------------------------------

-- Keeps the number of partitions as it is until the caller's transaction ends, and tells it.
-- Appends share this lock; raise_partitions takes it alone, so that no event lands in a partition
-- that has ended.
create procedure [changefeed].[begin_append] @first int output, @count int output
as
begin
    set nocount on;
    -- Otherwise lock_name would give the lock another name than it has in other sessions.
    set concat_null_yields_null on;
    -- ODBC and JDBC begin their transaction with the first statement that reads a table.
    if @@trancount = 0
        select @count = count(*) from [changefeed].[store];
    if @@trancount = 0
        throw 77101, N'changefeed: append was called outside a transaction; begin one', 1;
    -- The partitions that it would see might have ended before the lock was granted.
    if [changefeed].[sees_the_past]() = 1
        throw 77203, N'changefeed: append needs READ COMMITTED; it was called under SNAPSHOT', 1;
    exec [changefeed].[lock_name] N'partitions', null, 'Shared';
    set @first = null;
    select @first = s.first_partition, @count = s.partition_count from [changefeed].[store] as s;
    if @first is null
        throw 77202, N'changefeed: there are no partitions yet; call create_partitions once', 1;
end;
go

-- Lets no other transaction append to a key until the caller's ends: order_sequence is drawn behind
-- it, so that a key's order in the feed is the order of its commits.
create procedure [changefeed].[lock_key] @key nvarchar(1024)
as
begin
    set nocount on;
    declare @count int;
    -- As in begin_append.
    if @@trancount = 0
        select @count = count(*) from [changefeed].[store];
    begin try
        if @@trancount = 0
            throw 77101, N'changefeed: lock_key was called outside a transaction; begin one', 1;
        exec [changefeed].[lock_name] N'key', @key, 'Exclusive';
    end try
    begin catch
        exec [changefeed].[rethrow_with_code];
        throw;
    end catch;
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
    set @message = case when @number = 77102 then N' [append.invalid]'
        when @number = 77201 then N' [append.duplicate]'
        when @number in (77103, 77104) then N' [append.locked]'
        when @number in (77101, 77203) then N' [append.transaction]' end;
    if @message is null
        return;
    set @message = replace(left(error_message(), 1000), N'%', N'%%') + @message;
    throw @number, @message, 1;
end;
go

-- Refuses an event that a reader would not take, takes its locks, and tells whether its id is
-- known. It writes nothing. Whoever changes a key's waiting events shares the lock "later" of the
-- key's hash.
create procedure [changefeed].[prepare_event]
    @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max), @payload varbinary(max),
    @content_type nvarchar(max), @headers nvarchar(max), @id uniqueidentifier, @due datetime2(7),
    @is_known bit output
as
begin
    set nocount on;
    declare @problem nvarchar(2048), @name nvarchar(1024);
    set @problem = [changefeed].[text_problem](N'key', @key, 1024, 0);
    if @problem is null
        set @problem = [changefeed].[text_problem](N'topic', @topic, 255, 0);
    if @problem is null
        set @problem = [changefeed].[text_problem](N'type', @type, 255, 0);
    if @problem is null
        set @problem = [changefeed].[text_problem](N'content_type', @content_type, 255, 0);
    -- JSON may begin with a line break, but headers_problem skips only spaces.
    declare @brace int = charindex(N'{', left(@headers, 100));
    if @brace > 1 and isjson(@headers) = 1 and charindex(N'[', left(@headers, @brace)) = 0
        set @headers = substring(@headers, @brace, len(@headers));
    if @problem is null and @headers is not null
        set @problem = [changefeed].[headers_problem](@headers);
    if @problem is null and (@payload is null or datalength(@payload) > 16777216)
        set @problem = N'payload is null or has more than 16777216 bytes; send a reference instead';
    if @problem is null and @due not between '1970-01-01T00:00:00' and '9999-12-31T23:59:59.999'
        set @problem = N'not_before must be a time in the years 1970 to 9999';
    if @problem is not null
    begin
        -- The statement THROW reads a percent sign as a format.
        set @problem = N'changefeed: ' + replace(@problem, N'%', N'%%');
        throw 77102, @problem, 1;
    end;
    set @name = @key;
    if @due is null
        exec [changefeed].[lock_name] N'key', @name, 'Exclusive';
    set @is_known = 0;
    if @id is not null
    begin
        -- Whoever appends the same id under another key is waited for, and then seen.
        set @name = convert(nvarchar(36), @id);
        exec [changefeed].[lock_name] N'id', @name, 'Exclusive';
        if exists (select 1 from [changefeed].[event_id] with (readcommittedlock) where id = @id)
            set @is_known = 1;
    end;
    if @due is not null and @is_known = 0
    begin
        set @name = convert(nvarchar(36), [changefeed].[key_hash](@key));
        exec [changefeed].[lock_name] N'later', @name, 'Shared';
    end;
end;
go

-- Writes an event that prepare_event has passed, and gives it an id if it has none. The id of an
-- event for later is always recorded, with a time that never expires.
create procedure [changefeed].[write_event]
    @key nvarchar(1024), @topic nvarchar(255), @type nvarchar(255), @payload varbinary(max),
    @content_type nvarchar(255), @headers nvarchar(max), @id uniqueidentifier output,
    @due datetime2(7), @first int, @count int, @records_new_id bit
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @now datetime2(3) = sysutcdatetime(), @hash bigint = [changefeed].[key_hash](@key);
    declare @is_made bit = case when @id is null then 1 else 0 end, @mine bigint;
    if @is_made = 1
        set @id = [changefeed].[uuid7]([changefeed].[time_ms](@now), newid());
    if @due is null
    begin
        if @is_made = 0 or @records_new_id = 1
            insert into [changefeed].[event_id] (id, appended_at, is_made)
            values (@id, @now, @is_made);
        insert into [changefeed].[outbox] (shard_id, time_hint, id, [key], topic, type,
            content_type, headers, payload, appended_at)
        values (@first + convert(int, @hash % @count), @now, @id, @key, @topic, @type,
            @content_type, @headers, @payload, @now);
        return;
    end;
    if serverproperty(N'BabelfishVersion') is null
        set @mine = current_transaction_id();
    insert into [changefeed].[event_id] (id, appended_at, is_made)
    values (@id, '9999-12-31T00:00:00', @is_made);
    insert into [changefeed].[later] (key_hash, not_before, id, [key], topic, type, content_type,
        headers, payload, transaction_id)
    values (@hash, @due, @id, @key, @topic, @type, @content_type, @headers, @payload, @mine);
end;
go

-- Does the work of append, append_at and append_json, and refuses with their @problem. @id is both
-- their input and their output, so a new id is recorded too: a variable may bring it back.
create procedure [changefeed].[append_event]
    @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max), @payload varbinary(max),
    @content_type nvarchar(max), @headers nvarchar(max), @id uniqueidentifier output,
    @on_duplicate varchar(6), @not_before datetimeoffset, @problem nvarchar(200)
as
begin
    set nocount on;
    declare @first int, @count int, @is_known bit, @due datetime2(7);
    begin try
        if @problem is not null
            throw 77102, @problem, 1;
        if isnull(@on_duplicate, '') not in ('fail', 'ignore')
            throw 77102, N'changefeed: @on_duplicate must be fail or ignore', 1;
        if @not_before is not null
            set @due = convert(datetime2(7), switchoffset(@not_before, '+00:00'));
        exec [changefeed].[begin_append] @first output, @count output;
        exec [changefeed].[prepare_event] @key, @topic, @type, @payload, @content_type, @headers,
            @id, @due, @is_known output;
        if @is_known = 1
        begin
            -- A retry brings the caller's own id. Ignoring one of ours would lose an event.
            if exists (select 1 from [changefeed].[event_id] with (readcommittedlock)
                where id = @id and is_made = 1)
                throw 77201, N'changefeed: @id still has an earlier call''s id; set it to null', 1;
            if @on_duplicate = 'fail'
                throw 77201, N'changefeed: an event with this id was already appended', 1;
        end;
    end try
    begin catch
        exec [changefeed].[rethrow_with_code];
        throw;
    end catch;
    if @is_known = 0
        exec [changefeed].[write_event] @key, @topic, @type, @payload, @content_type, @headers,
            @id output, @due, @first, @count, 1;
end;
go

-- Appends one event in the caller's transaction. An @id that the caller gives must be new, unless
-- @on_duplicate is 'ignore', which keeps the first event; else @id tells the one it was given.
-- Holds the locks of the key and of a given id until the transaction ends.
create procedure [changefeed].[append]
    @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max), @payload varbinary(max),
    @content_type nvarchar(max) = N'application/octet-stream', @headers nvarchar(max) = null,
    @id uniqueidentifier = null output, @on_duplicate varchar(6) = 'fail'
as
begin
    exec [changefeed].[append_event] @key, @topic, @type, @payload, @content_type, @headers,
        @id output, @on_duplicate, null, null;
end;
go

-- Like append, but the event waits until @not_before. Its type has the default precision of 7,
-- which Babelfish refuses if it is written out.
create procedure [changefeed].[append_at]
    @not_before datetimeoffset, @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max),
    @payload varbinary(max), @content_type nvarchar(max) = N'application/octet-stream',
    @headers nvarchar(max) = null, @id uniqueidentifier = null output,
    @on_duplicate varchar(6) = 'fail'
as
begin
    set nocount on;
    declare @problem nvarchar(200);
    if @not_before is null
        set @problem = N'changefeed: not_before must be a time in the years 1970 to 9999';
    exec [changefeed].[append_event] @key, @topic, @type, @payload, @content_type, @headers,
        @id output, @on_duplicate, @not_before, @problem;
end;
go

-- Like append, for a JSON object or array as text. It is stored as UTF-8, which a cast to varbinary
-- would not give.
create procedure [changefeed].[append_json]
    @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max), @payload nvarchar(max),
    @headers nvarchar(max) = null, @id uniqueidentifier = null output,
    @on_duplicate varchar(6) = 'fail', @not_before datetimeoffset = null
as
begin
    set nocount on;
    declare @problem nvarchar(200), @bytes varbinary(max);
    if isnull(isjson(@payload), 0) = 0
        set @problem = N'changefeed: the payload must be a JSON object or array';
    if @problem is null
        set @bytes = [changefeed].[long_utf8](@payload);
    exec [changefeed].[append_event] @key, @topic, @type, @bytes, N'application/json', @headers,
        @id output, @on_duplicate, @not_before, @problem;
end;
go

-- Appends up to 100,000 events in the caller's transaction, and returns their ids in the same
-- order, joined by commas. @events is a JSON array of objects with key, topic, type and the payload
-- in base64, and maybe content_type, headers, id and not_before. It appends all of them or none.
-- It locks all keys in the order of append_batch's callers, and then all given ids in their order.
create procedure [changefeed].[append_many]
    @events nvarchar(max), @on_duplicate nvarchar(max) = N'fail'
as
begin
    set nocount on;
    set rowcount 0;
    declare @rows table (n int not null primary key, [key] nvarchar(max) null,
        topic nvarchar(max) null, type nvarchar(max) null, content_type nvarchar(max) null,
        headers nvarchar(max) null, id nvarchar(100) null, payload varbinary(max) null,
        not_before nvarchar(100) collate Latin1_General_BIN2 null, other nvarchar(64) null);
    declare @locks table (n int not null primary key, what nvarchar(20) not null,
        name nvarchar(1024) collate Latin1_General_BIN2 not null);
    declare @repeats table (n int not null primary key);
    declare @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max), @headers nvarchar(max);
    declare @content_type nvarchar(max), @payload varbinary(max), @id uniqueidentifier;
    declare @what nvarchar(20), @name nvarchar(1024), @at int = 1, @first int, @count int;
    declare @ids nvarchar(max) = N'', @part nvarchar(4000) = N'', @due datetime2(7);
    declare @message nvarchar(400), @is_known bit, @time nvarchar(100);
    begin try
        exec [changefeed].[begin_append] @first output, @count output;
        if isnull(@on_duplicate, N'') not in (N'fail', N'ignore')
            throw 77102, N'changefeed: @on_duplicate must be fail or ignore', 1;
        -- An error of openjson could end the transaction. It would also take an object for a list.
        if isnull(isjson(@events), 0) = 0
            or charindex(N'[', @events) not between 1 and charindex(N'{', @events + N'{')
            throw 77102, N'changefeed: @events must be a JSON array of at most 100000 objects', 1;
        if exists (select 1 from openjson(@events) as j
            where j.type <> 5 or isnull(try_convert(int, j.[key]), 100000) >= 100000)
            throw 77102, N'changefeed: @events must be a JSON array of at most 100000 objects', 1;
        insert into @rows
            (n, [key], topic, type, content_type, headers, id, payload, not_before, other)
        select e.n, e.[key], e.topic, e.type, isnull(e.content_type, N'application/octet-stream'),
            e.headers, e.id, e.payload, upper(left(e.not_before, 100)), e.other
        from [changefeed].[parse_events](@events) as e;
        -- A misspelt not_before would otherwise send its event at once.
        select top (1) @message = N'changefeed: an event has the unknown member "'
            + replace(other, N'%', N'%%') + N'"; correct or remove it'
        from @rows where other is not null;
        if @message is not null
            throw 77102, @message, 1;
        if exists (select 1 from @rows where id is not null
            and (len(id) <> 36 or try_convert(uniqueidentifier, id) is null))
            throw 77102, N'changefeed: an id is not a UUID; correct it, or leave it out', 1;
        if exists (select 1 from @rows where not_before is not null
            and ([changefeed].[parse_time](not_before) is null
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

        insert into @repeats (n)
        select r.n from (select n, row_number() over (
                partition by convert(uniqueidentifier, id) order by n) as place
            from @rows where id is not null) as r
        where r.place > 1;
        set @at = 1;
        while exists (select 1 from @rows where n = @at)
        begin
            select @key = [key], @topic = topic, @type = type, @content_type = content_type,
                @headers = headers, @id = convert(uniqueidentifier, id), @payload = payload,
                @time = not_before, @due = null
            from @rows where n = @at;
            if @time is not null
                set @due = [changefeed].[parse_time](@time);
            exec [changefeed].[prepare_event] @key, @topic, @type, @payload, @content_type,
                @headers, @id, @due, @is_known output;
            if @is_known = 1
                insert into @repeats (n)
                select @at where not exists (select 1 from @repeats where n = @at);
            set @at = @at + 1;
        end;
        if @on_duplicate = N'fail' and exists (select 1 from @repeats)
            throw 77201, N'changefeed: an event with this id was already appended', 1;
    end try
    begin catch
        exec [changefeed].[rethrow_with_code];
        throw;
    end catch;

    set xact_abort on;
    set @at = 1;
    while exists (select 1 from @rows where n = @at)
    begin
        select @key = [key], @topic = topic, @type = type, @content_type = content_type,
            @headers = headers, @id = convert(uniqueidentifier, id), @payload = payload,
            @time = not_before, @due = null
        from @rows where n = @at;
        if @time is not null
            set @due = [changefeed].[parse_time](@time);
        if not exists (select 1 from @repeats where n = @at)
            exec [changefeed].[write_event] @key, @topic, @type, @payload, @content_type, @headers,
                @id output, @due, @first, @count, 0;
        set @part = @part + N',' + lower(convert(nvarchar(36), @id));
        -- Each addition copies the long text, so it grows by 100 ids at once.
        if len(@part) >= 3700
        begin
            set @ids = @ids + @part;
            set @part = N'';
        end;
        set @at = @at + 1;
    end;
    select substring(@ids + @part, 2, 37 * @at) as result;
end;
go

-- Removes a waiting event and frees its id. Returns true, or false if no such event waits. Without
-- a transaction of the caller, it commits at once.
create procedure [changefeed].[cancel] @id nvarchar(100), @is_cancelled bit = null output
as
begin
    set nocount on;
    set rowcount 0;
    declare @uuid uniqueidentifier = try_convert(uniqueidentifier, @id), @hash bigint;
    declare @name nvarchar(36) = convert(nvarchar(36), @uuid), @count int, @is_alone bit = 0;
    begin try
        if @uuid is null or len(@id) <> 36
            throw 77102, N'changefeed: pass the id of the event as a UUID', 1;
        -- As in begin_append.
        if @@trancount = 0
            select @count = count(*) from [changefeed].[store];
        if @@trancount = 0
        begin
            set @is_alone = 1;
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
    if @is_alone = 1
        commit transaction;
    select case @is_cancelled when 1 then N'true' else N'false' end as result;
end;
go

------------------------------------------------------------------------------------------------
-- Part 3: the inbox
------------------------------------------------------------------------------------------------

-- Records in the caller's transaction that @consumer handles the event, and returns true the first
-- time, or false. Waits up to 30 s for another handler of the event. T-SQL reads @is_first, because
-- insert ... exec is a transaction of its own, and would pass for the handler's.
create procedure [changefeed].[first_time]
    @consumer nvarchar(max), @id nvarchar(100), @is_first bit = null output
as
begin
    set nocount on;
    set rowcount 0;
    declare @uuid uniqueidentifier = try_convert(uniqueidentifier, @id), @count int, @granted int;
    declare @name nvarchar(255), @hash nvarchar(32), @problem nvarchar(2048);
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
    -- As in begin_append.
    if @@trancount = 0
        select @count = count(*) from [changefeed].[store];
    if @@trancount = 0
        throw 77101, N'changefeed: first_time needs an open transaction [inbox.transaction]', 1;
    set @name = @consumer;
    set @hash = [changefeed].[inbox_hash](@name, @uuid);
    exec @granted = [changefeed].[lock_inbox] @hash, 30000;
    if @granted < 0
        throw 77103, N'changefeed: another handler has this event; try again [inbox.locked]', 1;
    set xact_abort on;
    insert into [changefeed].[inbox] (consumer, id)
    select @name, @uuid
    where not exists (select 1 from [changefeed].[inbox] with (readcommittedlock)
        where consumer = @name and id = @uuid);
    set @is_first = @@rowcount;
    select case @is_first when 1 then N'true' else N'false' end as result;
end;
go

-- Deletes up to @max of a consumer's ids that are older than @seconds, and returns how many.
create procedure [changefeed].[prune_inbox]
    @consumer nvarchar(256), @seconds int = 1209600, @max bigint = 10000
as
begin
    set nocount on;
    set rowcount 0;
    if isnull(@consumer, N'') = N'' or isnull(@seconds, -1) < 0 or isnull(@max, 0) < 1
        throw 77102, N'changefeed: pass a consumer, @seconds >= 0 and @max > 0 [inbox.invalid]', 1;
    set xact_abort on;
    declare @before datetime2(3) = dateadd(second, -@seconds, sysutcdatetime());
    delete top (@max) from [changefeed].[inbox] where consumer = @consumer and seen_at <= @before;
    select convert(nvarchar(20), @@rowcount) as result;
end;
go

------------------------------------------------------------------------------------------------
-- Part 4: rights, and protection from older files
------------------------------------------------------------------------------------------------

declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
declare @grants table (n int not null primary key, role nvarchar(40) not null,
    what nvarchar(60) not null, object nvarchar(60) not null);
declare @i int = 1, @sql nvarchar(max);
insert into @grants (n, role, what, object) values
    (1, N'writers:outbox', N'execute', N'append'),
    (2, N'writers:outbox', N'execute', N'append_at'),
    (3, N'writers:outbox', N'execute', N'append_json'),
    (4, N'writers:outbox', N'execute', N'append_many'),
    (5, N'writers:outbox', N'execute', N'cancel'),
    (6, N'writers:outbox', N'execute', N'lock_key'),
    (7, N'inbox', N'execute', N'first_time'),
    (8, N'inbox', N'execute', N'prune_inbox');
while @i <= (select count(*) from @grants)
begin
    select @sql = N'grant ' + g.what + N' on [changefeed].' + quotename(g.object) + N' to '
        + quotename(@schema + N'.' + g.role)
    from @grants as g where g.n = @i;
    exec sp_executesql @sql;
    set @i = @i + 1;
end;
-- Writers of version 2 call begin_append themselves.
set @sql = N'grant execute on [changefeed].[begin_append] to ' + quotename(@schema + N'.inserters');
if exists (select 1 from sys.database_principals where name = @schema + N'.inserters')
    exec sp_executesql @sql;
go

delete from [changefeed].[procedure_text] where version = 8;
insert into [changefeed].[procedure_text] (name, version, text)
select v.name, 8,
    stuff(m.definition, charindex(N'create procedure', lower(m.definition)), 6, N'alter')
from (values (N'append'), (N'append_at'), (N'append_json'), (N'append_many'), (N'begin_append'),
    (N'cancel'), (N'first_time'), (N'lock_key'), (N'prune_inbox'), (N'reset_for_tests'),
    (N'rethrow_with_code')) as v (name)
left join sys.sql_modules as m on m.object_id = object_id(N'[changefeed].' + quotename(v.name));
go

-- Each file ends by inserting its version here, if that is missing. Only the newest stays, so an
-- older file always inserts. Before it commits, this puts back what it has replaced.
create trigger [changefeed].[keep_procedures] on [changefeed].[compatibility] after insert
as
begin
    set nocount on;
    declare @newest int = (select max(version) from [changefeed].[compatibility]);
    declare @name nvarchar(128), @sql nvarchar(max);
    if exists (select 1 from inserted where version < @newest)
        set @name = (select min(name) from [changefeed].[procedure_text]);
    while @name is not null
    begin
        set @sql = (select top (1) text from [changefeed].[procedure_text] where name = @name
            order by version desc);
        exec (@sql);
        set @name = (select min(name) from [changefeed].[procedure_text] where name > @name);
    end;
    delete from [changefeed].[compatibility] where version < @newest;
end;
go

if not exists (select 1 from [changefeed].[compatibility] where version = 8)
    insert into [changefeed].[compatibility] (version, compatible_from) values (8, 4);
if not exists (select 1 from [changefeed].[migration] where version = 8)
    insert into [changefeed].[migration] (version) values (8);
commit transaction;
go
