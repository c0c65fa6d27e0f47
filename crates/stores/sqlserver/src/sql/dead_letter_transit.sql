-- Changes the dead letters that match a filter from state @P6 or @P7 to state @P8. One UPDATE
-- checks and locks each row, so a concurrent change is not overwritten. The filter is @P1 (a JSON
-- list of numbers), @P2 (consumer), @P3 and @P4 (the key's hash and the key) and @P5 (state). An
-- empty value, or null for @P3, matches everything.
set nocount on;
declare @now datetime2(3) = sysutcdatetime();
update d set state = convert(varchar(8), @P8), updated_at = @now
from [changefeed].[dead_letter] as d
where (@P1 = N'[]' or d.number in (select i from openjson(@P1) with (i bigint '$.i')))
    and (@P2 = N'' or d.consumer = @P2)
    and (@P3 is null or (d.key_hash = @P3 and d.[key] = @P4))
    and (@P5 = N'' or d.state = @P5)
    and d.state in (@P6, @P7)
    -- A requeue spares malformed dead letters, or the later events of their keys would pass them.
    and (@P8 <> N'requeued' or d.malformed is null)
option (recompile);
select convert(bigint, @@rowcount) as changed;
