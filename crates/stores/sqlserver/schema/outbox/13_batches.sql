-- Creates the procedures that append many events in one call, and the functions that parse their
-- JSON.

drop function if exists [changefeed].[parse_time];
drop function if exists [changefeed].[parse_events];
drop procedure if exists [changefeed].[append_many];
drop procedure if exists [changefeed].[append_batch];
go

-- Parses a time with a zone offset, and returns it in UTC. Returns null if the text is not a time.
if serverproperty(N'BabelfishVersion') is null
    exec (N'create function [changefeed].[parse_time](@text nvarchar(100)) returns datetime2(7)
as
begin
    return convert(datetime2(7), switchoffset(try_convert(datetimeoffset(7), @text), ''+00:00''));
end');
go

-- This is parse_time for Babelfish. It returns the time in UTC, or null if the text is not a time.
if serverproperty(N'BabelfishVersion') is not null
    exec (N'create function [changefeed].[parse_time](@text nvarchar(100)) returns datetime2(7)
as
begin
    declare @time datetimeoffset = try_cast(@text as datetimeoffset);
    if @time is null
        return null;
    return convert(datetime2(7), switchoffset(@time, ''+00:00''));
end');
go

-- Returns one row for each event in a JSON array. Unknown members are ignored, but the column
-- "other" names one that looks like a misspelt optional member. Apart from case and separators,
-- such a name equals id, or differs from content_type, headers or not_before in at most two
-- adjacent letters.
if serverproperty(N'BabelfishVersion') is null
    exec (N'create function [changefeed].[parse_events](@events nvarchar(max)) returns table
as
return select convert(int, j.[key]) + 1 as n, e.[key], e.topic, e.type, e.content_type, e.id,
    isnull(e.headers, e.headers_text) as headers, isnull(e.time_json, e.not_before) as not_before,
    case when e.base64 = N'''' then 0x else e.payload end as payload,
    (select top (1) s.member from (select left(m.[key], 32) as member,
            replace(replace(replace(lower(m.[key]), N''_'', N''''), N''-'', N''''), N'' '', N'''')
                collate database_default as name
        from openjson(j.value) as m
        where m.[key] not in (N''content_type'', N''headers'', N''id'', N''not_before'')) as s
        cross join (values (N''contenttype''), (N''headers''), (N''notbefore'')) as o (ours)
        cross join (values (0), (1), (2), (3), (4), (5), (6), (7), (8), (9)) as p (i)
        where s.name = N''id'' or abs(len(s.name) - len(o.ours)) < 2
            and left(s.name, p.i) = left(o.ours, p.i)
            and right(s.name, len(substring(o.ours, p.i + 3, 9))) = substring(o.ours, p.i + 3, 9)
    ) as other
from openjson(@events) as j
cross apply openjson(j.value) with (
    [key] nvarchar(max), topic nvarchar(max), type nvarchar(max), id nvarchar(100),
    content_type nvarchar(max), headers nvarchar(max) as json,
    headers_text nvarchar(max) ''$.headers'', base64 nvarchar(max),
    not_before nvarchar(max), time_json nvarchar(max) ''$.not_before'' as json,
    payload varbinary(max) ''$.base64'') as e');
go

-- On Babelfish, parse_events uses PostgreSQL's JSON functions, because OPENJSON there neither
-- unescapes strings nor decodes base64.
if serverproperty(N'BabelfishVersion') is not null
begin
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
    (select top (1) s.member from (select cast(m as nvarchar(32)) as member,
            replace(replace(replace(lower(cast(m as nvarchar(32))), N''_'', N''''), N''-'', N''''),
                N'' '', N'''') as name
        from json_object_keys(e) as m
        where m not in (''content_type'', ''headers'', ''id'', ''not_before'')) as s
        cross join (values (N''contenttype''), (N''headers''), (N''notbefore'')) as o (ours)
        cross join (values (0), (1), (2), (3), (4), (5), (6), (7), (8), (9)) as p (i)
        where s.name = N''id'' or abs(len(s.name) - len(o.ours)) < 2
            and left(s.name, p.i) = left(o.ours, p.i)
            and right(s.name, len(substring(o.ours, p.i + 3, 9))) = substring(o.ours, p.i + 3, 9)
    ) as other
from json_array_elements(cast(cast(@events as pg_catalog.text) as json)) as e');
end;
go

-- Appends up to 100,000 events in the caller's transaction, all or none, and returns their ids in
-- order, separated by commas. @events is a JSON array of objects with key, topic, type and base64
-- (the payload), and optionally content_type, headers, id and not_before. It locks all keys and
-- then all given ids in sorted order, so that two batches do not deadlock.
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
    declare @what nvarchar(20), @name nvarchar(1024), @row_number int = 1, @first int, @count int;
    declare @ids nvarchar(max) = N'', @part nvarchar(4000) = N'', @due datetime2(7);
    declare @message nvarchar(400), @is_known bit, @time nvarchar(100);
    begin try
        exec [changefeed].[begin_append] @first output, @count output;
        if isnull(@on_duplicate, N'') not in (N'fail', N'ignore')
            throw 77102, N'changefeed: @on_duplicate must be fail or ignore', 1;
        -- The text is checked before OPENJSON sees it, because an error in OPENJSON could roll back
        -- the caller's transaction. OPENJSON would also accept an object in place of the array.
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
        -- A misspelt member is refused. If a misspelt not_before were ignored, its event would be
        -- delivered at once.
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
        while exists (select 1 from @locks where n = @row_number)
        begin
            select @what = what, @name = name from @locks where n = @row_number;
            exec [changefeed].[lock_name] @what, @name, 'Exclusive';
            set @row_number = @row_number + 1;
        end;

        insert into @repeats (n)
        select r.n from (select n, row_number() over (
                partition by convert(uniqueidentifier, id) order by n) as place
            from @rows where id is not null) as r
        where r.place > 1;
        set @row_number = 1;
        while exists (select 1 from @rows where n = @row_number)
        begin
            select @key = [key], @topic = topic, @type = type, @content_type = content_type,
                @headers = headers, @id = convert(uniqueidentifier, id), @payload = payload,
                @time = not_before, @due = null
            from @rows where n = @row_number;
            if @time is not null
                set @due = [changefeed].[parse_time](@time);
            exec [changefeed].[prepare_event] @key, @topic, @type, @payload, @content_type,
                @headers, @id, @due, @is_known output;
            if @is_known = 1
                insert into @repeats (n)
                select @row_number where not exists (select 1 from @repeats where n = @row_number);
            set @row_number = @row_number + 1;
        end;
        if @on_duplicate = N'fail' and exists (select 1 from @repeats)
            throw 77201, N'changefeed: an event with this id was already appended', 1;
    end try
    begin catch
        exec [changefeed].[rethrow_with_code];
        throw;
    end catch;

    set xact_abort on;
    set @row_number = 1;
    while exists (select 1 from @rows where n = @row_number)
    begin
        select @key = [key], @topic = topic, @type = type, @content_type = content_type,
            @headers = headers, @id = convert(uniqueidentifier, id), @payload = payload,
            @time = not_before, @due = null
        from @rows where n = @row_number;
        if @time is not null
            set @due = [changefeed].[parse_time](@time);
        if not exists (select 1 from @repeats where n = @row_number)
            exec [changefeed].[write_event] @key, @topic, @type, @payload, @content_type, @headers,
                @id output, @due, @first, @count, 0;
        set @part = @part + N',' + lower(convert(nvarchar(36), @id));
        -- Each concatenation copies all of @ids, so ids are collected in @part and added 100 at a
        -- time.
        if len(@part) >= 3700
        begin
            set @ids = @ids + @part;
            set @part = N'';
        end;
        set @row_number = @row_number + 1;
    end;
    select substring(@ids + @part, 2, 37 * @row_number) as result;
end;
go

-- Appends a batch from the Rust library in the caller's transaction. @keys_json lists the keys in
-- the order in which to lock them. Each event in @events_json refers to its key by index, and to
-- its payload by offset and length in @payloads. @ignore = 1 skips events whose ids were appended
-- before. The library has validated the texts. If another caller passes an invalid event, the relay
-- makes it a dead letter.
create procedure [changefeed].[append_batch]
    @events_json nvarchar(max), @payloads varbinary(max), @ignore int, @keys_json nvarchar(max)
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @keys table (
        n int not null primary key,
        [key] nvarchar(1024) collate Latin1_General_BIN2 not null,
        key_hash bigint not null);
    declare @events table (
        n int not null primary key,
        id uniqueidentifier not null,
        given bit not null,
        key_no int not null,
        topic nvarchar(255) collate Latin1_General_BIN2 not null,
        [type] nvarchar(255) collate Latin1_General_BIN2 not null,
        content_type nvarchar(255) collate Latin1_General_BIN2 not null,
        headers nvarchar(max) null,
        payload_at int not null,
        payload_bytes int not null);
    insert into @keys (n, [key], key_hash)
    select n, k, [changefeed].[key_hash](k)
    from openjson(@keys_json) with (n int '$.n', k nvarchar(1024) '$.k');
    insert into @events (n, id, given, key_no, topic, [type], content_type, headers, payload_at,
        payload_bytes)
    select n, convert(uniqueidentifier, i), g, k, t, e, c, d, o, l
    from openjson(@events_json) with (
        n int '$.n',
        i nvarchar(36) '$.i',
        g bit '$.g',
        k int '$.k',
        t nvarchar(255) '$.t',
        e nvarchar(255) '$.e',
        c nvarchar(255) '$.c',
        d nvarchar(max) '$.d',
        o int '$.o',
        l int '$.l');
    declare @key_count int, @event_count int, @first int, @count int, @index int = 0;
    declare @key nvarchar(1024), @now datetime2(3);
    set @key_count = (select count(*) from @keys);
    set @event_count = (select count(*) from @events);
    if exists (select 1 from @keys where n not between 0 and @key_count - 1)
        or exists (select 1 from @events where n not between 0 and @event_count - 1
            or key_no not between 0 and @key_count - 1)
        throw 77102, N'changefeed: a number is out of range; count keys and events from 0', 1;
    if exists (select 1 from @events
        where payload_bytes not between 0 and 16777216 or datalength(headers) > 8388608)
        throw 77102, N'changefeed: a payload or its headers are too large; send a reference', 1;

    exec [changefeed].[begin_append] @first output, @count output;
    while @index < @key_count
    begin
        select @key = [key] from @keys where n = @index;
        exec [changefeed].[lock_key] @key;
        set @index = @index + 1;
    end;
    set @now = sysutcdatetime();
    if @ignore = 1
        delete from @events
        where given = 1 and id in (select known.id from [changefeed].[event_id] as known);
    set @index = 0;
    while @index < @event_count
    begin
        insert into [changefeed].[outbox] (shard_id, time_hint, id, [key], topic, [type],
            content_type, headers, payload, appended_at)
        select @first + convert(int, y.key_hash % @count), @now, x.id, y.[key], x.topic, x.[type],
            x.content_type, x.headers, substring(@payloads, x.payload_at + 1, x.payload_bytes), @now
        from @events as x
        inner join @keys as y on y.n = x.key_no
        where x.n = @index;
        set @index = @index + 1;
    end;
    insert into [changefeed].[event_id] (id, appended_at)
    select id, @now from @events where given = 1;
end;
go
