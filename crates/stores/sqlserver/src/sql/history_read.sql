-- Returns up to @P2 history entries with numbers below @P1, newest first. It holds no lock
-- afterwards.
select top (@P2) number,
    datediff_big(millisecond, convert(datetime2(3), '1970-01-01T00:00:00'), written_at) as at_ms,
    entry
from [changefeed].[history]
where number < @P1
order by number desc;
