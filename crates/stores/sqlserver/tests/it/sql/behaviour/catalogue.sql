-- Describes the schema on SQL Server, without the names that the server generates.
declare @schema int = schema_id(parsename(N'[changefeed]', 1));
select concat(t.name, N' ', t.lock_escalation, N' ', c.column_id, N' ', c.name, N' ',
    c.user_type_id, N' ', c.max_length, N' ', c.scale, N' ', c.collation_name, N' ', c.is_nullable,
    c.is_identity, object_definition(c.default_object_id) collate database_default)
from sys.tables as t join sys.columns as c on c.object_id = t.object_id where t.schema_id = @schema;
select concat(t.name, N' ', i.index_id, N' ', i.is_unique, N' ', k.key_ordinal, N' ', k.column_id)
from sys.tables as t join sys.indexes as i on i.object_id = t.object_id
join sys.index_columns as k on k.object_id = i.object_id and k.index_id = i.index_id
where t.schema_id = @schema;
select definition from sys.check_constraints where schema_id = @schema;
-- An upgrade keeps the ULID functions that users' tables may refer to, so their text is left out.
-- It also keeps the two routines that protect_locks alters.
select concat(o.name collate database_default, N' ', case when o.name not like N'ulid%'
    and o.name not in (N'take_lock', N'has_public_locks') then m.definition end)
from sys.objects as o join sys.sql_modules as m on m.object_id = o.object_id
where o.schema_id = @schema;
select concat(o.name collate database_default, N' ', p.state, N' ', p.permission_name, N' ',
    user_name(p.grantee_principal_id))
from sys.objects as o join sys.database_permissions as p on p.class = 1 and p.major_id = o.object_id
where o.schema_id = @schema;
