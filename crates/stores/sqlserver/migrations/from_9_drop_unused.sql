-- Drops the objects of schema versions 2 to 9 that later versions lack. It changes no procedure,
-- and no table that an append uses.

-- The trigger restores the procedures that are saved in [procedure_text], so it must be gone before
-- any procedure changes. Only versions 8 and 9 have both. Elsewhere, objects with these names are
-- the application's.
declare @versions int = 0;
if object_id(N'[changefeed].[migration]', N'U') is not null
    select @versions = count(*) from [changefeed].[migration] where version in (8, 9);
if @versions > 0 and object_id(N'[changefeed].[keep_procedures]', N'TR') is not null
begin
    drop trigger if exists [changefeed].[keep_procedures];
    drop table if exists [changefeed].[procedure_text];
end;
go

-- The role 'inserters' may insert into the outbox directly. A role that has members stays, because
-- nothing shows whether they use that permission.
declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
declare @role nvarchar(128) = @schema + N'.inserters';
declare @sql nvarchar(max) = N'drop role ' + quotename(@role);
if exists (select 1 from sys.database_principals as p where p.name = @role and not exists (
        select 1 from sys.database_role_members as r where r.role_principal_id = p.principal_id))
    exec sp_executesql @sql;
go
