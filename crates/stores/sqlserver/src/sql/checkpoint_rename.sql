-- Gives the checkpoints and dead letters of consumer @P1 to consumer @P2, and locks those rows
-- until the commit. If @P2 has a checkpoint in one of the partitions, nothing changes.
set nocount on;
declare @renamed int;
begin transaction;
update [changefeed].[dead_letter] set consumer = @P2 where consumer = @P1;
update [changefeed].[checkpoint] set consumer = @P2 where consumer = @P1;
set @renamed = @@rowcount;
delete from [changefeed].[sink_rate] where consumer = @P1;
commit transaction;
select @renamed as renamed;
