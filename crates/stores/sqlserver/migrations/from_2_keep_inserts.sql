-- Applications built for schema version 2 insert into the outbox directly, and the upgrade revokes
-- that permission from the writers' role. To keep them working, this gives the role's current
-- members the same permissions through a new role, 'inserters'.

declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
declare @role nvarchar(128) = @schema + N'.inserters';
declare @sql nvarchar(max) = N'create role ' + quotename(@role);
if not exists (select 1 from sys.database_principals where name = @role)
    exec sp_executesql @sql;
set @sql = N'grant insert on [changefeed].[outbox] to ' + quotename(@role);
exec sp_executesql @sql;
set @sql = N'grant insert on [changefeed].[event_id] to ' + quotename(@role);
exec sp_executesql @sql;
set @sql = N'grant execute on [changefeed].[begin_append] to ' + quotename(@role);
exec sp_executesql @sql;
declare @members table (name nvarchar(128) not null);
declare @member nvarchar(128);
insert into @members (name)
select m.name from sys.database_role_members as r
inner join sys.database_principals as p on p.principal_id = r.role_principal_id
inner join sys.database_principals as m on m.principal_id = r.member_principal_id
where p.name = @schema + N'.writers:outbox';
while exists (select 1 from @members)
begin
    set @member = (select top (1) name from @members);
    set @sql = N'alter role ' + quotename(@role) + N' add member ' + quotename(@member);
    exec sp_executesql @sql;
    delete from @members where name = @member;
end;
go
