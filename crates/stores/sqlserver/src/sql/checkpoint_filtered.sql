-- Returns how many events each consumer's filter has left out. It holds no lock afterwards.
select c.consumer, sum(c.filtered) as filtered
from [changefeed].[checkpoint] as c where c.filtered > 0 group by c.consumer;
