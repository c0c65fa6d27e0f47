-- Inserts history entry @P2 with number @P1 unless that number is taken, and deletes the entries up
-- to number @P3. It locks only those rows. If two callers insert the same number at once, one
-- violates the primary key, retries, and then finds the number taken.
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
