-- Returns each consumer's checkpoint, counts and backlog in each shard of a user's table, in the
-- same columns as sql/checkpoint_progress.sql. It holds no lock afterwards. Each count of the
-- backlog stops at 100,000, because with serialised writers it reads the user's own table.
select c.consumer, c.[partition], c.[position], c.published, c.dropped, 0 as ended,
    datediff_big(millisecond, convert(datetime2(3), '1970-01-01T00:00:00'), c.updated_at)
        as updated_ms,
    (select count_big(*) from {schema}.[dead_letter] as d
        where d.consumer = c.consumer and d.[partition] = c.[partition]) as parked,
    (select count_big(*) from (select top (100000) 1 as one from {feed} as f
            where f.shard_id = c.shard_id and f.ulid > c.[position]) as placed)
        + (select count_big(*) from (select top (100000) 1 as one from {waiting} as w
            where w.shard_id = c.shard_id) as unplaced) as pending,
    coalesce(
        (select top (1) convert(bigint, substring(f.ulid, 1, 6)) from {feed} as f
            where f.shard_id = c.shard_id and f.ulid > c.[position] order by f.ulid),
        (select top (1)
                datediff_big(millisecond, convert(datetime2(3), '1970-01-01T00:00:00'), w.time_hint)
            from {waiting} as w where w.shard_id = c.shard_id order by w.order_sequence))
        as oldest_ms
from (select k.*, try_convert(int, replace(k.[partition], N'{suffix}', N'')) as shard_id
    from {schema}.[checkpoint] as k) as c
where c.[position] is not null and c.shard_id is not null
order by c.consumer, c.shard_id;
