-- Since version 13 append runs as the owner, so writers lose the rights that it needed before.
DO $do$
DECLARE
    writer text;
    claim  regprocedure;
BEGIN
    FOR writer IN SELECT g.role FROM {schema}.role_grant AS g
        JOIN pg_roles AS r ON r.rolname = g.role WHERE g.part = 'writer'
    LOOP
        EXECUTE format('REVOKE INSERT (id, key, topic, type, content_type, headers, payload)'
            ' ON %s FROM %I', {outbox_table_text}, writer);
        EXECUTE format('REVOKE SELECT ON %s FROM %I', {outbox_segment_text}, writer);
        FOR claim IN SELECT p.oid FROM {schema}.own_routines() AS p
            WHERE p.name IN ({outbox_text} || '_claim', {outbox_text} || '_claim_one')
        LOOP
            EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %I', claim, writer);
        END LOOP;
    END LOOP;
END
$do$;
