-- Counts the delayed events, and returns when the next is due. Above 10,000 it uses the approximate
-- count in sys.partitions, to avoid a long scan. READPAST skips the rows of open transactions
-- instead of waiting for them.
set nocount on;
declare @waiting bigint, @next datetime2(7);
select @waiting = count_big(*), @next = min(q.not_before)
from (select top (10001) not_before from [changefeed].[later] with (readpast, readcommittedlock)
    order by not_before) as q;
if @waiting > 10000
    select @waiting = p.[rows] from sys.partitions as p
    where p.object_id = object_id(N'[changefeed].[later]') and p.index_id = 1 and p.[rows] > 10000;
select @waiting as waiting,
    datediff_big(millisecond, convert(datetime2(3), '1970-01-01T00:00:00'), @next) as next_ms,
    datediff_big(millisecond, @next, sysutcdatetime()) as overdue_ms;
