-- Refuses a first installation if an untrusted role owns the schema or its table "migration". That
-- role could have its code run with the installing role's privileges, for example by a trigger.
-- Members of the installing role, superusers and the database's owner are trusted.
DO $do$
DECLARE
    schema_oid      oid := to_regnamespace({schema_ident_text});
    untrusted_owner regrole;
BEGIN
    SELECT o.owner INTO untrusted_owner FROM (
        SELECT nspowner FROM pg_namespace WHERE oid = schema_oid
        UNION ALL
        SELECT relowner FROM pg_class WHERE relnamespace = schema_oid AND relname = 'migration'
    ) AS o (owner)
    WHERE NOT pg_has_role(o.owner, current_user, 'MEMBER')
        AND NOT pg_has_role(o.owner, 'pg_database_owner', 'MEMBER')
        AND NOT EXISTS (SELECT FROM pg_class WHERE relnamespace = schema_oid AND relname = 'feed');
    IF FOUND THEN
        RAISE EXCEPTION 'schema "%" or its table "migration" belongs to role %, which could run'
            ' code with your privileges; connect as that role, or choose another schema',
            {schema_text}, untrusted_owner USING ERRCODE = 'PR007';
    END IF;
END
$do$;
