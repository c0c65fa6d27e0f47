-- Returns the records of kind @P1. It holds no lock afterwards.
select name, record_version, content,
    abs(datediff_big(millisecond, written_at, sysutcdatetime())) as age_ms
from [changefeed].[relay_record]
where kind = @P1;
