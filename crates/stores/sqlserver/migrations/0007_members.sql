-- Lets the events of a batch have extra members. Run it behind 0006_transactions.sql, with the same
-- schema in place of [changefeed]. Running it again keeps all data.

-- Tools differ in these, and a function keeps those under which it was made.
set ansi_nulls on;
set quoted_identifier on;
set xact_abort on;
set rowcount 0;
go

-- The rest of this file is one transaction, as in 0001_changefeed.sql.
begin transaction;
drop function if exists [changefeed].[parse_events];
go

-- The members of a JSON array of objects. other names one that looks like a misspelling of ours.
-- A misspelling differs in case and separators, and in at most two adjacent letters.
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

-- Babelfish's openjson keeps escapes and decodes no base64, so this calls PostgreSQL's functions.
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

if not exists (select 1 from [changefeed].[compatibility] where version = 9)
    insert into [changefeed].[compatibility] (version, compatible_from) values (9, 4);
if not exists (select 1 from [changefeed].[migration] where version = 9)
    insert into [changefeed].[migration] (version) values (9);
commit transaction;
go
