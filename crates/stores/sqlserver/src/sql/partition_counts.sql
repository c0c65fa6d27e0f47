-- Lists the first partition of each generation, oldest first. Takes no lock.
select index_no, count_no from [changefeed].[partition] where index_no = 0 order by generation;
