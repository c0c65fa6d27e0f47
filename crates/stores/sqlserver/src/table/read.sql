-- Returns up to @P4 events after position @P3 in shard @P1 of a user's table. @P5 limits the bytes
-- of the page, and @P6 those of one event. If the feed has an outbox, read_feed may take the
-- shard's lock. The outer join reports an event even if the user has since deleted its row.
set nocount on;
declare @cursor binary(16) = convert(binary(16), @P3), @size int = @P4;
select @P1 as number, 0 as generation, 0 as ended;
{create_page}
{fill_page}
select t.ulid, t.is_deleted, t.id, t.[key], t.topic, t.[type], {content_type} as content_type,
    convert(nvarchar(max), case when t.oversize is null then t.headers end) as headers,
    convert({payload_type}, substring(t.payload, 1,
        case when t.oversize is null then 16777216 else 4096 end)) as payload,
    t.oversize, t.found
from (
    select s.*, count(*) over () as found,
        case when datalength(s.payload) > 16777216 or datalength(s.headers) > 8388608
            or s.bytes > @P6 then s.bytes end as oversize,
        sum(s.bytes + 2048) over (order by s.ulid
            rows between unbounded preceding and current row) as total
    from (
        select m.*, convert(bigint, isnull(datalength(m.payload), 0))
            + isnull(datalength(m.headers), 0) as bytes
        from (
            select r.ulid, case when {join} then 0 else 1 end as is_deleted, {event}
            from #read as r
            left join {table} as e on {join}) as m) as s) as t
where t.total <= @P5 or t.total = t.bytes + 2048
order by t.ulid;
drop table #read;
{check}
