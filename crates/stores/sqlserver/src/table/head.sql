-- Returns the newest position in shard @P1 of a user's table, in the same columns as
-- sql/feed_position.sql. If the feed has an outbox, the loop first gives its committed events their
-- positions, a page at a time under the shard's lock.
set nocount on;
declare @cursor binary(16), @size int = 1000, @found int = 1000, @rounds int = 0;
{create_page}
{find_head}
while @found = @size and @rounds < 100
begin
    delete from #read;
    {fill_page}
    set @found = (select count(*) from #read);
    set @rounds = @rounds + 1;
    {find_head}
end;
drop table #read;
{check}
select @P1 as number, @cursor as position, @found as found;
