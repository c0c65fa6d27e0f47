-- Records each relay's time to live and each reader's cursor. Run it behind 0003_applications.sql,
-- with the same schema in place of [changefeed]; running it again keeps all data.

-- Tools differ in these, and a procedure keeps those under which it was made.
set ansi_nulls on;
set quoted_identifier on;
set xact_abort on;
set rowcount 0;
go

-- An expiry that lies further ahead than this shows that the clock was set back. Only relays use
-- the table, so no application waits for this change.
if col_length(N'[changefeed].[relay]', N'ttl_ms') is null
    exec sp_executesql N'alter table [changefeed].[relay] add ttl_ms int null';
go

-- Where each consumer is in the HTTP feed that it reads.
if col_length(N'[changefeed].[inbox_cursor]', N'feed_cursor') is null
    exec sp_executesql N'create table [changefeed].[inbox_cursor] (
        consumer    nvarchar(255) collate Latin1_General_BIN2 not null primary key,
        feed_cursor nvarchar(max) collate Latin1_General_BIN2 not null)';
go

-- The rest of this file is one transaction, as in 0001_changefeed.sql.
begin transaction;
drop procedure if exists [changefeed].[read_inbox_cursor];
drop procedure if exists [changefeed].[save_inbox_cursor];
go

-- Returns the cursor that a consumer has saved, or an empty text.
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

-- Saves a consumer's cursor, unless another reader has moved it from @previous. Returns whether it
-- did. Other readers wait until the caller's transaction ends.
create procedure [changefeed].[save_inbox_cursor]
    @consumer nvarchar(max), @next nvarchar(max), @previous nvarchar(max),
    @is_saved bit = null output
as
begin
    set nocount on;
    set rowcount 0;
    -- Comparisons ignore a space at the end, so two consumers would share their cursor.
    if isnull(len(@consumer), 0) not between 1 and 255 or unicode(right(@consumer, 1)) = 32
        or datalength(@consumer) > 510 or @next is null
        throw 77102, N'changefeed: pass a valid consumer and its next cursor [inbox.invalid]', 1;
    set @previous = isnull(@previous, N'');
    declare @count int, @granted int, @hash varbinary(32) = hashbytes('SHA2_256', @consumer);
    declare @name nvarchar(32) = convert(nvarchar(20), convert(bigint, substring(@hash, 1, 8)));
    -- With implicit transactions, reading a table begins one.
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

-- The script for the inbox alone ends here.
drop procedure if exists [changefeed].[reset_for_tests];
go

-- Deletes the ready-made outbox's events, given ids, dead letters and inbox entries, and returns
-- the number of events. No role gets it.
create procedure [changefeed].[reset_for_tests]
as
begin
    set nocount on;
    set rowcount 0;
    declare @count bigint;
    if not exists (
        select 1 from (values (N'test'), (N'tests'), (N'testing'), (N'testdb')) as w (word)
        where N'.' + lower(db_name() collate Latin1_General_BIN2) + N'.'
            like N'%[-_. 0-9]' + w.word + N'[-_. 0-9]%')
        throw 77102, N'changefeed: reset only a database named like shop_test [reset.refused]', 1;
    set xact_abort on;
    delete from [changefeed].[later];
    set @count = @@rowcount;
    delete from [changefeed].[outbox];
    set @count = @count + @@rowcount;
    delete from [changefeed].[feed:outbox];
    set @count = @count + @@rowcount;
    delete from [changefeed].[event_id];
    delete from [changefeed].[dead_letter];
    delete from [changefeed].[inbox];
    delete from [changefeed].[inbox_cursor];
    -- A position must name an event. A running relay loses its leases, and reads these again.
    update [changefeed].[lease] set epoch = epoch + 1;
    update [changefeed].[checkpoint] set position = 0x00 where position is not null;
    select convert(nvarchar(20), @count) as result;
end;
go

if not exists (select 1 from [changefeed].[compatibility] where version = 7)
    insert into [changefeed].[compatibility] (version, compatible_from) values (7, 4);
if not exists (select 1 from [changefeed].[migration] where version = 7)
    insert into [changefeed].[migration] (version) values (7);
commit transaction;
go
