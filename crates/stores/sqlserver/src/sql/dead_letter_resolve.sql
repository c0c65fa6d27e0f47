-- Deletes the dead letters of consumer @P5 that its sink has now confirmed, and counts them as
-- published unless @P7 is 0. @P6 lists their numbers as JSON. @P1 to @P4 identify the caller's
-- lease, which [fence] checks and keeps locked until the commit.
set nocount on;
declare @now datetime2(3) = sysutcdatetime();
declare @deleted bigint;
begin transaction;
exec [changefeed].[fence] @P1, @P2, @P3, @P4;
delete from [changefeed].[dead_letter]
where consumer = @P5 and [partition] = @P2
    and number in (select i from openjson(@P6) with (i bigint '$.i'));
set @deleted = @@rowcount;
if @P7 = 0 set @deleted = 0;
update [changefeed].[checkpoint] set published = published + @deleted
where consumer = @P5 and [partition] = @P2;
if @@rowcount = 0
    insert into [changefeed].[checkpoint]
        (consumer, [partition], [position], published, dropped, ended, lease_group, updated_at)
    values (@P5, @P2, null, @deleted, 0, 0, null, @now);
commit transaction;
