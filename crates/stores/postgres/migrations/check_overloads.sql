-- Refuses an upgrade that has given one of the application's function names to a new function of
-- ours. An argument without a type could then reach ours instead. It runs before finish.sql.
--
-- A function of another schema is at risk only where both schemas are on one search_path. The
-- catalogue does not know the paths that sessions set, so the other functions get a warning.
DO $do$
DECLARE
    before oid[] := current_setting('postrider.routines_before');
    home   oid := to_regnamespace({schema_ident_text});
    paths  text[] := ARRAY(SELECT s.reset_val FROM pg_settings AS s WHERE s.name = 'search_path'
        UNION ALL SELECT c FROM pg_db_role_setting AS r, unnest(r.setconfig) AS c
        WHERE c LIKE 'search_path=%' AND r.setdatabase IN (0,
            (SELECT d.oid FROM pg_database AS d WHERE d.datname = current_database())));
    theirs record;
    risky  text[];
BEGIN
    FOR theirs IN SELECT p.oid::regprocedure AS name, p.pronamespace = home OR EXISTS (
            SELECT FROM unnest(paths) AS path
            WHERE strpos(path, {schema_text}) > 0 AND strpos(path, s.nspname) > 0) AS is_reachable
        FROM pg_proc AS p JOIN pg_namespace AS s ON s.oid = p.pronamespace
        WHERE p.proname IN (SELECT n.proname FROM pg_proc AS n
                WHERE n.pronamespace = home AND n.oid <> ALL (before))
            AND p.proname NOT IN (SELECT o.name FROM {schema}.own_routines() AS o)
            AND (p.oid = ANY (before) OR p.pronamespace NOT IN (
                SELECT i.pronamespace FROM pg_proc AS i WHERE i.proname = 'own_routines'))
    LOOP
        IF theirs.is_reachable THEN
            RAISE EXCEPTION 'the upgrade would add a function with the name of your function %,'
                ' and could take over its calls; run `postrider init` instead of a script, and if'
                ' that fails too, rename your function', theirs.name USING ERRCODE = 'PR007';
        END IF;
        risky := risky || theirs.name::text;
    END LOOP;
    IF risky IS NOT NULL THEN
        -- `init` prints the setting, and a migration tool the warning.
        PERFORM set_config('postrider.overloads', format('schema "%1$s" now has functions with the'
            ' names of yours: %2$s; keep "%1$s" off the search_path of sessions that call yours',
            {schema_text}, array_to_string(risky, ', ')), true);
        RAISE WARNING '%', current_setting('postrider.overloads');
    END IF;
END
$do$;
