-- Refuses an upgrade that adds a function with the same name as a function of the application.
-- PostgreSQL could resolve the application's calls with untyped arguments to the new function.
--
-- A function in another schema is at risk only if both schemas are on one search_path. If no
-- configured search_path has both, this only warns, because a session can still set its own path.
DO $do$
DECLARE
    existing_oids oid[] := current_setting('postrider.routines_before');
    schema_oid    oid := to_regnamespace({schema_ident_text});
    paths         text[] := ARRAY(SELECT s.reset_val FROM pg_settings AS s
            WHERE s.name = 'search_path'
        UNION ALL SELECT c FROM pg_db_role_setting AS r, unnest(r.setconfig) AS c
        WHERE c LIKE 'search_path=%' AND r.setdatabase IN (0,
            (SELECT d.oid FROM pg_database AS d WHERE d.datname = current_database())));
    clash         record;
    risky         text[];
BEGIN
    FOR clash IN SELECT p.oid::regprocedure AS name, p.pronamespace = schema_oid OR EXISTS (
            SELECT FROM unnest(paths) AS path
            WHERE strpos(path, {schema_text}) > 0 AND strpos(path, s.nspname) > 0) AS is_reachable
        FROM pg_proc AS p JOIN pg_namespace AS s ON s.oid = p.pronamespace
        WHERE p.proname IN (SELECT n.proname FROM pg_proc AS n
                WHERE n.pronamespace = schema_oid AND n.oid <> ALL (existing_oids))
            AND p.proname NOT IN (SELECT o.name FROM {schema}.own_routines() AS o)
            AND (p.oid = ANY (existing_oids) OR p.pronamespace NOT IN (
                SELECT i.pronamespace FROM pg_proc AS i WHERE i.proname = 'own_routines'))
    LOOP
        IF clash.is_reachable THEN
            RAISE EXCEPTION 'the upgrade would add a function with the name of your function %,'
                ' and could take over its calls; run `postrider init` instead of a script, and if'
                ' that fails too, rename your function', clash.name USING ERRCODE = 'PR007';
        END IF;
        risky := risky || clash.name::text;
    END LOOP;
    IF risky IS NOT NULL THEN
        -- `postrider init` prints the message from this setting. Migration tools show the warning.
        PERFORM set_config('postrider.overloads', format('schema "%1$s" now has functions with the'
            ' names of yours: %2$s; keep "%1$s" off the search_path of sessions that call yours',
            {schema_text}, array_to_string(risky, ', ')), true);
        RAISE WARNING '%', current_setting('postrider.overloads');
    END IF;
END
$do$;
