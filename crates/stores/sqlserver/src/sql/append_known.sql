-- Returns those ids in the JSON array @P1 that were appended before. It takes no application lock.
select known.id
from [changefeed].[event_id] as known
where known.id in (
    select convert(uniqueidentifier, i) from openjson(@P1) with (i nvarchar(36) '$.i'));
