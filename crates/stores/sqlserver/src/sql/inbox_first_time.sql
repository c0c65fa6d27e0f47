-- Records in the caller's transaction that consumer @P1 handles event @P2. Returns 1 the first
-- time, 0 for a duplicate, and -1 if the application lock @P3 is not granted within @P4 ms. That
-- lock makes a concurrent handler of the same event wait until this transaction ends.
-- READCOMMITTEDLOCK keeps a SERIALIZABLE caller from locking a range of other ids.
set nocount on;
declare @lock int, @first int = -1;
-- Under IMPLICIT_TRANSACTIONS, the caller's transaction begins only when a table is accessed. This
-- read begins it.
if @@trancount = 0
    select @lock = count(*) from [changefeed].[store];
if @@trancount = 0
    throw 77101, N'changefeed: first_time was called outside a transaction; begin one', 1;
exec @lock = [changefeed].[lock_inbox] @P3, @P4;
if @lock >= 0
begin
    insert into [changefeed].[inbox] (consumer, id, seen_at)
    select @P1, @P2, sysutcdatetime()
    where not exists (select 1 from [changefeed].[inbox] with (readcommittedlock)
        where consumer = @P1 and id = @P2);
    set @first = @@rowcount;
end;
select @first as first_time;
