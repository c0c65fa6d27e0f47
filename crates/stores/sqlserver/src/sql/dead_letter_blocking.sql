-- Counts the dead letters of consumer @P1 in partition @P2 that block later events of their keys.
-- It holds no lock afterwards.
select count_big(*) as letters
from [changefeed].[dead_letter]
where consumer = @P1 and [partition] = @P2 and state in ('parked', 'waiting', 'requeued');
