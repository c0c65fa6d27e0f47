-- Hides each built-in type behind a shell type, and each catalog behind a sequence.
-- A function that declares a variable of such a type fails to compile.
CREATE SCHEMA shell;
DO $do$
DECLARE
    t record;
BEGIN
    FOR t IN SELECT * FROM pg_type WHERE typnamespace = 'pg_catalog'::regnamespace LOOP
        EXECUTE format('CREATE %s shell.%I',
            CASE t.typtype WHEN 'c' THEN 'SEQUENCE' ELSE 'TYPE' END, t.typname);
    END LOOP;
END
$do$;
SET search_path = shell, pg_catalog;
