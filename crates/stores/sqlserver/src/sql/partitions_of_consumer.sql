-- Returns the partitions that consumer @P1 must read: the outbox's original partitions and any
-- later ones in which it has a checkpoint, except those that it has finished. It holds no lock
-- afterwards.
declare @problem nvarchar(2048) = N'changefeed: this schema has the checkpoints of a feed on your '
    + N'own table; set outbox to that table, or give this source a schema of its own';
if exists (select 1 from [changefeed].[checkpoint] where [partition] like N'%@%')
    and not exists (select 1 from [changefeed].[checkpoint] where [partition] like N'%/%')
    throw 77206, @problem, 1;
select p.index_no, p.count_no
from [changefeed].[partition] as p
left join [changefeed].[checkpoint] as c
    on c.consumer = @P1
    and c.[partition] = convert(nvarchar(16), p.index_no) + N'/' + convert(nvarchar(15), p.count_no)
where isnull(c.ended, 0) = 0 and (p.generation = 0 or c.[position] is not null)
order by p.number;
