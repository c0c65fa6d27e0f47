-- Returns up to @P7 dead letters after number @P6 that match a filter, without headers and
-- payloads. It holds no lock afterwards. The filter is @P1 (a JSON list of numbers), @P2
-- (consumer), @P3 and @P4 (the key's hash and the key) and @P5 (state). An empty value, or null for
-- @P3, matches everything.
select top (@P7) d.number, d.consumer, d.state, d.reason, d.attempts,
    datediff_big(millisecond, convert(datetime2(3), '1970-01-01T00:00:00'), d.parked_at)
        as parked_ms,
    datediff_big(millisecond, convert(datetime2(3), '1970-01-01T00:00:00'), d.updated_at)
        as updated_ms,
    d.id, d.[key], d.[type]
from [changefeed].[dead_letter] as d
where (@P1 = N'[]' or d.number in (select i from openjson(@P1) with (i bigint '$.i')))
    and (@P2 = N'' or d.consumer = @P2)
    and (@P3 is null or (d.key_hash = @P3 and d.[key] = @P4))
    and (@P5 = N'' or d.state = @P5)
    and d.number > @P6
order by d.number
option (recompile);
