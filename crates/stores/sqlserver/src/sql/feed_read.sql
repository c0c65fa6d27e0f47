-- Returns the events after position @P3 in partition @P1 of @P2: at most @P4, and about @P5 bytes
-- unless the first is larger. For an event over the size limits or over @P6 bytes, it returns only
-- the start of the payload, and the size in the column oversize. read_feed takes the partition's
-- lock if it has to move events from the outbox.
--
-- The partition's state must be read before the page. Only then does an empty page prove that a
-- closed partition has no more events, and that no event older than state_ms can still appear.
--
-- In an idle partition, @P3 may be a time beyond the newest event (see feed_quiet.sql). read_feed
-- would refuse that cursor, so the newest position is passed instead.
set nocount on;
declare @number int, @ended int, @generation int, @state_ms bigint, @head binary(16);
declare @cursor binary(16) = convert(binary(16), @P3);
select @number = p.number, @generation = p.generation,
    @ended = case when p.generation < s.generation then 1 else 0 end
from [changefeed].[partition] as p
cross join [changefeed].[store] as s
where p.index_no = @P1 and p.count_no = @P2;
select @state_ms = ulid_high / 65536, @head = horizon
from [changefeed].[state:outbox] where shard_id = @number;
select @number as number, @generation as generation, @ended as ended, @state_ms as state_ms,
    datediff_big(millisecond, convert(datetime2(3), '1970-01-01T00:00:00'),
        sysutcdatetime()) as now_ms;
create table #read (
    ulid binary(16) not null,
    id uniqueidentifier not null,
    [key] nvarchar(1024) collate Latin1_General_BIN2 not null,
    topic nvarchar(255) collate Latin1_General_BIN2 not null,
    [type] nvarchar(255) collate Latin1_General_BIN2 not null,
    content_type nvarchar(255) collate Latin1_General_BIN2 not null,
    headers nvarchar(max) collate Latin1_General_BIN2 null,
    payload varbinary(max) not null,
    appended_at datetime2(3) not null);
if @number is not null
begin
    if substring(@cursor, 7, 10) = 0x00000000000000000000
        and convert(bigint, substring(@cursor, 1, 6)) <= @state_ms
    begin
        set @head = isnull((select top (1) ulid from [changefeed].[feed:outbox]
            where shard_id = @number order by ulid desc),
            isnull(@head, 0x00000000000000000000000000000000));
        if @cursor > @head
            set @cursor = @head;
    end;
    exec [changefeed].[read_feed:outbox] @number, @cursor, @P4;
end;
-- A row-level security filter could hide events. This check follows the read, so that it also finds
-- a policy that was enabled during the read. Babelfish has no security policies.
if serverproperty(N'BabelfishVersion') is null
begin
    if exists (select 1 from sys.security_predicates as sp
        join sys.security_policies as po on po.object_id = sp.object_id
        where po.is_enabled = 1 and sp.predicate_type = 0
            and quotename(object_schema_name(sp.target_object_id)) = N'[changefeed]')
    begin
        declare @message nvarchar(2048) = N'changefeed: a security policy filters a table of '
            + N'[changefeed], so events could be skipped; drop its filter predicate on that table';
        throw 77205, @message, 1;
    end;
end;
select t.ulid,
    datediff_big(millisecond, convert(datetime2(3), '1970-01-01T00:00:00'), t.appended_at)
        as appended_ms,
    t.id, t.[key], t.topic, t.[type], t.content_type,
    convert(nvarchar(max), case when t.oversize is null then t.headers end) as headers,
    convert(varbinary(max), substring(t.payload, 1,
        case when t.oversize is null then 16777216 else 4096 end)) as payload,
    t.oversize, t.found
from (
    select r.ulid, r.appended_at, r.id, r.[key], r.topic, r.[type], r.content_type, r.headers,
        r.payload, r.bytes, count(*) over () as found,
        case when datalength(r.payload) > 16777216 or datalength(r.headers) > 8388608
            or r.bytes > @P6 then r.bytes end as oversize,
        sum(r.bytes + 2048) over (order by r.ulid
            rows between unbounded preceding and current row) as total
    from (
        select ulid, appended_at, id, [key], topic, [type], content_type, headers, payload,
            convert(bigint, datalength(payload)) + isnull(datalength(headers), 0) as bytes
        from #read) as r) as t
where t.total <= @P5 or t.total = t.bytes + 2048
order by t.ulid;
drop table #read;
