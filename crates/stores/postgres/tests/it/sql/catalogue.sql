-- Describes the schema postrider. It leaves out the bodies of saved_setup, NAME_row and the like,
-- which are generated from the setup of one database.
SET search_path = pg_catalog;
WITH relation AS (
    SELECT * FROM pg_class WHERE relnamespace = 'postrider'::regnamespace
), routine AS (
    SELECT * FROM pg_proc WHERE pronamespace = 'postrider'::regnamespace
), granted (name, acl) AS (
    SELECT oid::regprocedure::text, coalesce(proacl, acldefault('f', proowner)) FROM routine
    UNION ALL SELECT relname, relacl FROM relation
    UNION ALL SELECT relname || '.' || attname, attacl
    FROM relation JOIN pg_attribute ON attrelid = oid
)
SELECT concat_ws(' ', 'relation', relname, relkind, relpersistence, relreplident, reloptions,
    relowner::regrole, pg_get_indexdef(oid), pg_get_expr(relpartbound, oid),
    md5(pg_get_viewdef(oid))) COLLATE "C" FROM relation
UNION ALL
SELECT concat_ws(' ', 'column', relname, attnum, attname, format_type(atttypid, atttypmod),
    attcollation::regcollation, attnotnull, attidentity, pg_get_expr(adbin, adrelid))
FROM relation JOIN pg_attribute ON attrelid = relation.oid AND attnum > 0
LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
UNION ALL
SELECT concat_ws(' ', 'sequence', relname, seqtypid, seqstart, seqincrement, seqmin, seqmax,
    seqcache, seqcycle) FROM relation JOIN pg_sequence ON seqrelid = oid
UNION ALL
SELECT concat_ws(' ', 'constraint', conrelid::regclass, contypid::regtype, conname,
    pg_get_constraintdef(oid, true))
FROM pg_constraint WHERE connamespace = 'postrider'::regnamespace
UNION ALL
SELECT pg_get_triggerdef(t.oid) FROM relation JOIN pg_trigger AS t ON tgrelid = relation.oid
WHERE NOT tgisinternal
UNION ALL
SELECT concat_ws(' ', 'routine', proname, pg_get_function_arguments(oid), proowner::regrole,
    pg_get_function_result(oid), prosecdef, provolatile, proisstrict, proparallel,
    CASE WHEN proname <> 'saved_setup'
            AND oid::regprocedure::text !~ '(row(_xid|_seq|_id)?\(anyelement|_uuid\(bigint)\)'
        THEN md5(concat(prosrc, pg_get_function_sqlbody(oid))) END) FROM routine
UNION ALL
SELECT concat_ws(' ', CASE WHEN setting !~ '^(search_path|row_sec|jit|plan|enable|lock)'
    THEN 'text' END, 'settings', oid::regprocedure, setting)
FROM routine, unnest(proconfig) AS setting
UNION ALL
SELECT concat_ws(' ', 'right', name, grantee::regrole, privilege_type)
FROM granted, aclexplode(acl) WHERE grantee <> grantor
UNION ALL
SELECT 'recorded ' || signature FROM postrider.routine
ORDER BY 1;
