-- Returns the partitions that took over the keys of partition @P1 of @P2, in generation @P3, when
-- the number of partitions was raised. It holds no lock afterwards.
select index_no, count_no
from [changefeed].[partition]
where generation = @P3 + 1 and index_no % @P2 = @P1
order by number;
