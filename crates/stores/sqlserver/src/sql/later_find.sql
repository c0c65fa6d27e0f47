-- Returns the delayed event with id @P1, if it is still waiting. It holds no lock afterwards.
select datediff_big(millisecond, convert(datetime2(3), '1970-01-01T00:00:00'), w.not_before)
    as not_before_ms, w.[key], w.topic, w.[type]
from [changefeed].[later] as w
where w.id = @P1;
