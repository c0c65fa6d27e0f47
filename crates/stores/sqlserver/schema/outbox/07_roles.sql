-- Registers the built-in outbox as a feed, and creates the roles for relays, for applications that
-- store documents, and for receivers that use the inbox.

if not exists (select 1 from [changefeed].[feed] where name = N'outbox')
    insert into [changefeed].[feed] (name, table_name, outbox, shard_key_type, max_ahead_ms)
    values (N'outbox', N'[changefeed].[outbox]', 1, N'int', 60000);
go

declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
declare @role nvarchar(20), @sql nvarchar(max), @role_number int = 1;
while @role_number <= 3
begin
    set @role = case @role_number when 1 then N'relay' when 2 then N'documents' else N'inbox' end;
    set @sql = N'create role ' + quotename(@schema + N'.' + @role);
    if not exists (select 1 from sys.database_principals where name = @schema + N'.' + @role)
        exec sp_executesql @sql;
    set @role_number = @role_number + 1;
end;
go

-- This creates the procedures that read and prune the built-in outbox's feed, and its roles for
-- writers and readers.
exec [changefeed].[upgrade_feeds];
go
