-- Ends an installation or upgrade: records the new functions as Postrider's, extends the recorded
-- grants to the new objects, and saves a copy of the configuration.
DO $do$
DECLARE
    existing_oids oid[] := current_setting('postrider.routines_before');
    replaced      regprocedure;
BEGIN
    -- Fail if CREATE OR REPLACE has overwritten a function that was not Postrider's. The function
    -- keeps its owner, who could later change the code that Postrider's roles run.
    SELECT p.oid INTO replaced FROM pg_proc AS p
        WHERE p.oid = ANY (existing_oids) AND {schema}.is_own_version(p.xmin)
            AND p.ctid <> ALL (current_setting('postrider.rows_before')::tid[])
            AND p.oid NOT IN (SELECT o.oid FROM {schema}.own_routines() AS o);
    IF FOUND THEN
        RAISE EXCEPTION 'function % already exists', replaced USING ERRCODE = 'duplicate_function';
    END IF;
    PERFORM {schema}.note_routines(existing_oids);
    PERFORM {schema}.apply_grants();
    PERFORM {schema}.save_setup();
    -- This comes last, because writers of an adopted table wait from here until the commit.
    IF {schema}.has_all_features() THEN
        PERFORM {schema}.hook_add_triggers();
    END IF;
END
$do$;
