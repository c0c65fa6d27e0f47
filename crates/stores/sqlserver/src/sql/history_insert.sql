-- Writes entry @P2 under number @P1 unless that is taken, and deletes the entries up to @P3. Locks
-- those rows. Of two writers at once one fails at the primary key; the client sends its batch
-- again, which then finds the row.
set nocount on;
declare @inserted int;
begin transaction;
insert into [changefeed].[history] (number, entry)
select @P1, @P2
where not exists (select 1 from [changefeed].[history] where number = @P1);
set @inserted = @@rowcount;
delete from [changefeed].[history] where number <= @P3;
commit transaction;
select @inserted as inserted;
