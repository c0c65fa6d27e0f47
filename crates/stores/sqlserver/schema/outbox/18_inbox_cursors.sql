-- Creates the procedures with which a receiver keeps its position in a relay's HTTP feed.

drop procedure if exists [changefeed].[read_inbox_cursor];
drop procedure if exists [changefeed].[save_inbox_cursor];
go

-- Returns the cursor that a consumer has saved, or an empty string if it has saved none.
create procedure [changefeed].[read_inbox_cursor]
    @consumer nvarchar(max), @cursor nvarchar(max) = null output
as
begin
    set nocount on;
    set @cursor = isnull((select feed_cursor from [changefeed].[inbox_cursor]
        where consumer = @consumer), N'');
    select @cursor as result;
end;
go

-- Saves @next as a consumer's cursor if the stored cursor is still @previous, and returns whether
-- it did. Other calls for the same consumer wait until the caller's transaction ends.
create procedure [changefeed].[save_inbox_cursor]
    @consumer nvarchar(max), @next nvarchar(max), @previous nvarchar(max),
    @is_saved bit = null output
as
begin
    set nocount on;
    set rowcount 0;
    -- A trailing space is refused because SQL Server ignores it in comparisons, so two consumers
    -- would share one cursor.
    if isnull(len(@consumer), 0) not between 1 and 255 or unicode(right(@consumer, 1)) = 32
        or datalength(@consumer) > 510 or @next is null
        throw 77102, N'changefeed: pass a valid consumer and its next cursor [inbox.invalid]', 1;
    set @previous = isnull(@previous, N'');
    declare @count int, @granted int, @hash varbinary(32) = hashbytes('SHA2_256', @consumer);
    declare @name nvarchar(32) = convert(nvarchar(20), convert(bigint, substring(@hash, 1, 8)));
    -- Under IMPLICIT_TRANSACTIONS, which ODBC and JDBC use, the caller's transaction begins only
    -- when a table is accessed. This read begins it.
    if @@trancount = 0
        select @count = count(*) from [changefeed].[inbox_cursor] where consumer = @consumer;
    if @@trancount = 0
        throw 77101, N'changefeed: saving a cursor needs a transaction [inbox.transaction]', 1;
    exec @granted = [changefeed].[lock_inbox] @name, null;
    if @granted < 0
        throw 77103, N'changefeed: another reader has this cursor; try again [inbox.locked]', 1;
    set xact_abort on;
    insert into [changefeed].[inbox_cursor] (consumer, feed_cursor)
    select @consumer, @previous
    where not exists (select 1 from [changefeed].[inbox_cursor] with (readcommittedlock)
        where consumer = @consumer);
    update [changefeed].[inbox_cursor] set feed_cursor = @next
    where consumer = @consumer and feed_cursor = @previous;
    set @is_saved = @@rowcount;
    select case @is_saved when 1 then N'true' else N'false' end as result;
end;
go

declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
declare @role nvarchar(300) = quotename(@schema + N'.inbox');
declare @sql nvarchar(max) = N'grant execute on [changefeed].[read_inbox_cursor] to ' + @role
    + N'; grant execute on [changefeed].[save_inbox_cursor] to ' + @role;
if serverproperty(N'BabelfishVersion') is null
    exec sp_executesql @sql;
go
