-- Takes back what version 13 no longer needs. Grants of a role's other parts are applied again.
DO $do$
DECLARE
    name text;
BEGIN
    FOR name IN SELECT g.role FROM {schema}.role_grant AS g
        JOIN pg_roles AS r ON r.rolname = g.role WHERE g.part = 'relay'
    LOOP
        EXECUTE format('REVOKE ALL ON %I.document FROM %I', {schema_text}, name);
    END LOOP;
    FOR name IN SELECT r.signature FROM {schema}.routine AS r
        WHERE r.signature = format('%I.lock_class(text)', {schema_text})
    LOOP
        EXECUTE 'DROP FUNCTION IF EXISTS ' || name;
    END LOOP;
END
$do$;
