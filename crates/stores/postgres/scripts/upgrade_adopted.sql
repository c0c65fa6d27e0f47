-- Recreates the functions that Postrider generates for each application table adopted as an outbox.
DO $do$
DECLARE
    unused regprocedure;
BEGIN
    PERFORM {schema}.renew_adopted();
    -- Up to schema version 21, an adopted table without a transaction id column also got the
    -- functions NAME_due and NAME_copied. Nothing calls them for such a table, so drop them.
    FOR unused IN SELECT p.oid FROM {schema}.adopted AS a
        JOIN pg_proc AS p
            ON p.proname IN ((a.outbox || '_due')::name, (a.outbox || '_copied')::name)
            AND p.proargtypes[0] = to_regtype(format('%I.%I', {schema_text}, a.outbox || '_tick'))
        WHERE NOT a.columns AND pg_has_role(p.proowner, 'USAGE')
            AND p.pronamespace = to_regnamespace({schema_ident_text})
    LOOP
        EXECUTE format('DROP FUNCTION %s', unused);
    END LOOP;
END
$do$;
