-- Creates the schema and the inbox's role, for a database that receives events and has no outbox.

declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
declare @role nvarchar(300) = quotename(@schema + N'.inbox'), @sql nvarchar(max);
if schema_id(@schema) is null
    exec sp_executesql N'create schema [changefeed]';
set @sql = N'create role ' + @role;
if not exists (select 1 from sys.database_principals where name = @schema + N'.inbox')
    exec sp_executesql @sql;
go
