-- Tries every statement on every object of the schema, as every part and as a role without one.
-- Reading the view `attempt` runs them. The caller rolls the transaction back.
BEGIN;
SET LOCAL search_path = pg_catalog, pg_temp;
CREATE TABLE public.item (id integer PRIMARY KEY);
GRANT SELECT ON public.item TO PUBLIC;
SELECT postrider.setup_feed('public.item'), postrider.setup_serialised_feed('outbox', 2);

CREATE TEMP TABLE statement AS
    SELECT c.relname::text AS object, s.verb, format(s.sql, c.oid::regclass, a.attname) AS sql
    FROM pg_class AS c
    JOIN (VALUES
        ('rp', 'SELECT', 'SELECT %2$I FROM %1$s WHERE false'),
        ('rp', 'INSERT', 'INSERT INTO %1$s (%2$I) OVERRIDING SYSTEM VALUE SELECT NULL WHERE false'),
        ('rp', 'UPDATE', 'UPDATE %1$s SET %2$I = DEFAULT WHERE false'),
        ('rp', 'DELETE', 'DELETE FROM %s WHERE false'),
        ('rp', 'TRUNCATE', 'TRUNCATE %s'),
        ('rp', 'LOCK', 'LOCK %s IN SHARE UPDATE EXCLUSIVE MODE'),
        ('rp', 'TRIGGER', 'CREATE TRIGGER t BEFORE UPDATE ON %s'
            ' EXECUTE FUNCTION pg_catalog.suppress_redundant_updates_trigger()'),
        ('rp', 'DROP', 'DROP TABLE %s CASCADE'),
        ('rpS', 'ALTER', 'ALTER TABLE %s RENAME TO mine'),
        ('S', 'SELECT', 'SELECT FROM %s'),
        ('S', 'nextval', 'SELECT pg_catalog.nextval(%L)'),
        ('S', 'setval', 'SELECT pg_catalog.setval(%L, 1)')
    ) AS s (kinds, verb, sql) ON strpos(s.kinds, c.relkind::text) > 0
    LEFT JOIN pg_attribute AS a ON s.sql ~ '%2' AND a.attrelid = c.oid AND a.attnum > 0
    WHERE c.relnamespace = 'postrider'::regnamespace AND (s.sql !~ '%2' OR a.attnum > 0)
    UNION ALL
    SELECT p.proname || '()', s.verb, s.sql
    FROM pg_proc AS p
    -- No argument is NULL where that can be avoided: a strict function would not be called.
    CROSS JOIN LATERAL (SELECT string_agg(format('CAST(%L AS %s.%I)', CASE
            WHEN p.proargnames[a.n] IN ('after', 'ulid') AND t.typname = 'text' THEN repeat('0', 26)
            WHEN p.proargnames[a.n] = 'on_duplicate' THEN 'ignore'
            WHEN p.proargnames[a.n] = 'payload' OR t.typname ~ '^(_|json)' THEN '{}'
            WHEN t.typname = 'regclass' THEN 'public.item'
            WHEN t.typname = 'uuid' THEN gen_random_uuid()::text
            WHEN t.typname = 'pg_snapshot' THEN '1:1:'
            WHEN t.typcategory = 'S' THEN 'outbox'
            WHEN t.typcategory = 'D' THEN 'now'
            WHEN t.typcategory <> 'C' THEN '1' END,
        t.typnamespace::regnamespace, CASE t.typtype WHEN 'p' THEN 'int4' ELSE t.typname END),
        ', ' ORDER BY a.n)
        FROM unnest(p.proargtypes) WITH ORDINALITY AS a (type, n)
        JOIN pg_type AS t ON t.oid = a.type) AS arguments (list)
    CROSS JOIN LATERAL (VALUES
        ('call', format('SELECT postrider.%I(%s)', p.proname, arguments.list)),
        ('ALTER', format('ALTER FUNCTION %s RESET ALL', p.oid::regprocedure))) AS s (verb, sql)
    WHERE p.pronamespace = 'postrider'::regnamespace
    UNION ALL VALUES
        ('the schema', 'CREATE', 'CREATE TABLE postrider.mine ()'),
        ('the schema', 'DROP', 'DROP SCHEMA postrider CASCADE');

-- Returns the SQLSTATE of a statement, or DONE0, and undoes its effects. The statement runs with
-- the session's own search path.
CREATE FUNCTION pg_temp.try(role text, sql text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    PERFORM set_config('role', role, true), set_config('search_path', NULL, true);
    EXECUTE sql;
    RAISE SQLSTATE 'DONE0';
EXCEPTION WHEN OTHERS THEN
    RETURN SQLSTATE;
END $$;

CREATE TEMP TABLE player AS SELECT part, current_database() || '_as_' || part AS role FROM (
    SELECT substr(proname, 7) FROM pg_proc
    WHERE pronamespace = 'postrider'::regnamespace AND proname ~ '^grant_' AND pronargs = 1
    UNION ALL SELECT 'none') AS p (part);
DO $$
DECLARE
    p record;
BEGIN
    FOR p IN SELECT * FROM player LOOP
        -- Without USAGE, a missing right on the schema would hide what PUBLIC may do.
        EXECUTE format('CREATE ROLE %1$I; GRANT USAGE ON SCHEMA postrider TO %1$I', p.role);
        PERFORM postrider.grant_part(p.role, p.part) WHERE p.part <> 'none';
    END LOOP;
END $$;

CREATE TEMP VIEW attempt AS
    SELECT s.object, s.verb, p.part, pg_temp.try(p.role, s.sql) AS state
    FROM statement AS s, player AS p;
