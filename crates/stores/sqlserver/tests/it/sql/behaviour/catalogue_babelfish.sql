-- Describes the schema from PostgreSQL's catalogs, because Babelfish's own views omit permissions.
declare @schema int = schema_id(parsename(N'[changefeed]', 1));
select cast(pg_catalog.concat_ws(' ', c.relname, a.attnum, a.attname, a.atttypid, a.atttypmod,
    a.attcollation, a.attnotnull, a.attidentity, pg_get_expr(d.adbin, d.adrelid)) as nvarchar(max))
from pg_catalog.pg_class as c join pg_catalog.pg_attribute as a on a.attrelid = c.oid
left join pg_catalog.pg_attrdef as d on d.adrelid = c.oid and d.adnum = a.attnum
where c.relnamespace = @schema and c.relkind = 'r' and a.attnum > 0;
select cast(pg_get_indexdef(oid) as nvarchar(max))
from pg_catalog.pg_class where relnamespace = @schema and relkind = 'i';
select cast(pg_catalog.concat_ws(' ', conname, pg_get_constraintdef(oid)) as nvarchar(max))
from pg_catalog.pg_constraint where connamespace = @schema;
-- An upgrade keeps the ULID functions that users' tables may refer to, so their text is left out.
select cast(pg_catalog.concat_ws(' ', proname, proargnames, proargtypes, prorettype,
    case when left(cast(proname as nvarchar(128)), 4) <> N'ulid' then prosrc end) as nvarchar(max))
from pg_catalog.pg_proc where pronamespace = @schema;
select cast(pg_catalog.concat_ws(' ', relname, unnest(relacl)) as nvarchar(max))
from pg_catalog.pg_class where relnamespace = @schema;
select cast(pg_catalog.concat_ws(' ', proname, unnest(proacl)) as nvarchar(max))
from pg_catalog.pg_proc where pronamespace = @schema;
