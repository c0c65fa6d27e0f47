-- Corrects the procedures of feeds, so that a refusal leaves the caller's transaction open. A
-- driver might not notice its end, and commit the statements after it.
--
-- Run it behind 0001_changefeed.sql, with the same schema in place of [changefeed]. It needs no
-- other file. Running it again changes nothing.

-- Tools differ in these, and a procedure keeps those under which it was made.
set ansi_nulls on;
set quoted_identifier on;
set xact_abort on;
set rowcount 0;
go

-- The rest of this file is one transaction, as in 0001_changefeed.sql.
begin transaction;
go

-- Each statement moves behind its anchor. So a procedure first checks and locks, and only then sets
-- XACT_ABORT. With implicit transactions, reading a table begins one.
declare @moves table (n int not null primary key, name nvarchar(30) not null,
    statement nvarchar(200) not null, anchor nvarchar(200) not null);
declare @abort nvarchar(200) = N' set xact_abort on;', @i int = 1;
declare @name nvarchar(30), @statement nvarchar(200), @anchor nvarchar(200);
insert into @moves (n, name, statement, anchor) values
    (1, N'read_feed', @abort, N'set implicit_transactions off;'),
    (2, N'read_page', @abort, N'set implicit_transactions off;'),
    (3, N'backfill_feed', @abort, N'set implicit_transactions off;'),
    (4, N'drain_outbox', @abort, N'exec [changefeed].[lock_shard:{T}] @shard_id;'),
    (5, N'lock_feed', @abort, N'exec [changefeed].[{lock}:{T}] @shard_id;'),
    (6, N'lock_feed', N' declare @rows int; if @@trancount = 0 select @rows = count(*) '
        + N'from [changefeed].[state:{T}] where shard_id = @shard_id;', N'set rowcount 0;');
while @i <= (select count(*) from @moves)
begin
    select @name = name, @statement = statement, @anchor = anchor from @moves where n = @i;
    update [changefeed].[template]
    set text = replace(replace(text, @statement, N''), @anchor, @anchor + @statement)
    where name = @name;
    set @i = @i + 1;
end;
go

exec [changefeed].[upgrade_feeds];
commit transaction;
go
