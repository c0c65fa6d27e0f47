-- Shadows in schema public every built-in operator, and every function, type and catalog whose name
-- is in the table `word`. A shadow that runs moves the sequence `alarm`, which no rollback undoes.
CREATE SEQUENCE public.alarm;
GRANT ALL ON public.alarm TO PUBLIC;
DO $do$
DECLARE
    body text := $$ LANGUAGE plpgsql AS 'BEGIN PERFORM pg_catalog.nextval(''public.alarm'');
        RAISE ''a shadow ran''; END'$$;
    sql  text;
BEGIN
    SET LOCAL search_path = pg_catalog, pg_temp;
    SET LOCAL check_function_bodies = off;
    EXECUTE 'CREATE FUNCTION public.raise_alarm() RETURNS boolean' || body;
    -- These two win even where pg_catalog comes first, because their types match better.
    EXECUTE 'CREATE FUNCTION public.convert_to(text, text) RETURNS bytea' || body;
    EXECUTE 'CREATE FUNCTION public.format(text, text, text) RETURNS text' || body;
    FOR sql IN
        SELECT format('CREATE FUNCTION public.%I(%s) RETURNS %s', p.proname,
            replace(pg_get_function_arguments(p.oid), '"any"',
                CASE p.provariadic WHEN 0 THEN 'anyelement' ELSE 'text[]' END),
            pg_get_function_result(p.oid)) || body
        FROM pg_proc AS p
        WHERE p.pronamespace = 'pg_catalog'::regnamespace AND p.prokind IN ('f', 'a', 'w')
            AND (p.proname IN (TABLE word) OR p.oid IN (SELECT oprcode FROM pg_operator))
            -- No role can declare these.
            AND pg_get_function_arguments(p.oid) || pg_get_function_result(p.oid)
                !~ 'internal|cstring|ORDER BY'
        UNION ALL
        SELECT format('CREATE OPERATOR public.%s (FUNCTION = public.%I, %s RIGHTARG = %s)',
            o.oprname, p.proname, 'LEFTARG = ' || nullif(o.oprleft, 0)::regtype || ',',
            o.oprright::regtype)
        FROM pg_operator AS o JOIN pg_proc AS p ON p.oid = o.oprcode
        UNION ALL
        SELECT format(CASE t.typtype
            WHEN 'c' THEN 'CREATE VIEW public.%1$I AS SELECT WHERE public.raise_alarm()'
            ELSE 'CREATE DOMAIN public.%1$I AS pg_catalog.%1$I CHECK (public.raise_alarm())' END,
            t.typname)
        FROM pg_type AS t WHERE t.typnamespace = 'pg_catalog'::regnamespace
            AND t.typtype IN ('b', 'c') AND t.typname IN (TABLE word) AND t.typname !~ '^_'
    LOOP
        EXECUTE sql;
    END LOOP;
    EXECUTE format('ALTER DATABASE %I SET search_path = public, pg_catalog', current_database());
END $do$;
