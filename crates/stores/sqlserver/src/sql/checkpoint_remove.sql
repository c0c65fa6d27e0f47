-- Deletes the dead letters, checkpoints and rate reservation of consumer @P1, and locks those rows
-- until the commit. If the consumer's relay group still holds a lease on one of its partitions, and
-- is not the group @P2, it deletes nothing and returns that partition.
set nocount on;
declare @now datetime2(3) = sysutcdatetime();
declare @busy nvarchar(32), @deleted int = 0;
begin transaction;
select top (1) @busy = c.[partition]
from [changefeed].[checkpoint] as c
join [changefeed].[lease] as l on l.group_name = c.lease_group and l.[partition] = c.[partition]
where c.consumer = @P1 and l.group_name <> @P2 and l.released = 0 and l.expires_at > @now
order by c.[partition];
if @busy is null
begin
    delete from [changefeed].[dead_letter] where consumer = @P1;
    set @deleted = @deleted + @@rowcount;
    delete from [changefeed].[checkpoint] where consumer = @P1;
    set @deleted = @deleted + @@rowcount;
    delete from [changefeed].[sink_rate] where consumer = @P1;
end;
commit transaction;
select @busy as busy, @deleted as gone;
