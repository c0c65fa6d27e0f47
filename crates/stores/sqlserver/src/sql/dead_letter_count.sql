-- Counts the dead letters that match a filter. It holds no lock afterwards. The filter is @P1 (a
-- JSON list of numbers), @P2 (consumer), @P3 and @P4 (the key's hash and the key) and @P5 (state).
-- An empty value, or null for @P3, matches everything.
select count_big(*) as letters
from [changefeed].[dead_letter] as d
where (@P1 = N'[]' or d.number in (select i from openjson(@P1) with (i bigint '$.i')))
    and (@P2 = N'' or d.consumer = @P2)
    and (@P3 is null or (d.key_hash = @P3 and d.[key] = @P4))
    and (@P5 = N'' or d.state = @P5)
option (recompile);
