-- Revokes the direct access to tables that schema version 2 granted, and that procedures now
-- provide through ownership chaining. Babelfish has no ownership chaining, so its roles keep the
-- access.

declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
declare @writers nvarchar(300) = quotename(@schema + N'.writers:outbox');
declare @relay nvarchar(300) = quotename(@schema + N'.relay');
declare @sql nvarchar(max) =
    N'revoke insert on [changefeed].[outbox] from ' + @writers + N';'
    + N'revoke insert on [changefeed].[event_id] from ' + @writers + N';'
    + N'revoke select, delete on [changefeed].[event_id] from ' + @relay + N';'
    + N'revoke insert, delete on [changefeed].[lease] from ' + @relay + N';'
    + N'revoke select, delete on [changefeed].[document] from ' + @relay + N';'
    + N'revoke select, delete on [changefeed].[inbox] from ' + @relay + N';';
if serverproperty(N'BabelfishVersion') is null
    exec sp_executesql @sql;
go
