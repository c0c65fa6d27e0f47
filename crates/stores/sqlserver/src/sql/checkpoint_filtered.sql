-- Takes no lock that lasts.
select c.consumer, sum(c.filtered) as filtered
from [changefeed].[checkpoint] as c where c.filtered > 0 group by c.consumer;
