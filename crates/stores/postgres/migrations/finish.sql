-- Ends an upgrade: records the new routines as ours, and extends all grants to the new objects.
DO $do$
DECLARE
    before   oid[] := current_setting('postrider.routines_before');
    replaced regprocedure;
BEGIN
    -- A replaced function keeps its owner, who could then change what our roles run.
    SELECT p.oid INTO replaced FROM pg_proc AS p
        WHERE p.oid = ANY (before) AND age(p.xmin) <= 0
            AND p.ctid <> ALL (current_setting('postrider.rows_before')::tid[])
            AND p.oid NOT IN (SELECT o.oid FROM {schema}.own_routines() AS o);
    IF FOUND THEN
        RAISE EXCEPTION 'function % already exists', replaced USING ERRCODE = 'duplicate_function';
    END IF;
    PERFORM {schema}.note_routines(before);
    PERFORM {schema}.apply_grants();
END
$do$;
