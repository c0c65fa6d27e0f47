-- Ends an upgrade: records the new routines as ours, and extends all grants to the new objects.
DO $do$
BEGIN
    PERFORM {schema}.note_routines(current_setting('postrider.routines_before')::oid[]);
    PERFORM {schema}.apply_grants();
END
$do$;
