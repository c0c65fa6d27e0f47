-- Returns each number of partitions that the outbox has had, oldest first, as the first partition
-- of each set. It holds no lock afterwards.
select index_no, count_no from [changefeed].[partition] where index_no = 0 order by generation;
