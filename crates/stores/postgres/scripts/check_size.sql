-- Refuses to mix outboxes installed with and without --outbox-only in one schema. The shared
-- functions assume that all outboxes of a schema have the same features.
DO $do$
DECLARE
    version integer := (SELECT max(m.version) FROM {schema}.migration AS m);
BEGIN
    IF version IS NULL THEN
        RETURN;
    ELSIF {is_full} AND NOT {schema}.has_all_features() AND (version > {version}
        OR EXISTS (SELECT FROM {schema}.feed WHERE outbox <> {outbox_text}))
    THEN
        RAISE EXCEPTION 'schema "%" was installed with --outbox-only, and has other outboxes or a'
            ' newer version; print this script with --outbox-only, or run `postrider init --full`',
            {schema_text} USING ERRCODE = 'PR007';
    ELSIF NOT {is_full} AND {schema}.has_all_features()
        AND NOT EXISTS (SELECT FROM {schema}.feed WHERE outbox = {outbox_text})
    THEN
        RAISE EXCEPTION 'schema "%" has all features; print this script without --outbox-only',
            {schema_text} USING ERRCODE = 'PR007';
    END IF;
END
$do$;
