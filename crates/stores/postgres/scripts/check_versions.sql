-- Refuses to run if the installed versions or the outbox's payload type differ from those that this
-- script was printed for.
DO $do$
DECLARE
    shared_version integer := (SELECT coalesce(max(version), 0) FROM {schema}.migration
        WHERE part = '');
    outbox_version integer := (SELECT coalesce(max(version), 0) FROM {schema}.migration
        WHERE part = {outbox_text});
    other_outbox   text;
BEGIN
    -- Schema version 12 recorded 9 for the shared objects, and 3 for each outbox.
    shared_version := CASE shared_version WHEN 9 THEN 12 ELSE shared_version END;
    outbox_version := CASE outbox_version WHEN 3 THEN 12 ELSE outbox_version END;
    IF shared_version <> {from} AND shared_version < {version} THEN
        RAISE EXCEPTION 'schema "%" has version %, but this script starts at {from}; print it with'
            ' --from-version %', {schema_text}, shared_version, shared_version
            USING ERRCODE = 'PR007';
    ELSIF shared_version = 0 THEN
        RETURN;
    END IF;
    FOR other_outbox IN SELECT part FROM {schema}.migration WHERE part NOT IN ('', {outbox_text})
        GROUP BY part HAVING max(version) < {version}
    LOOP
        RAISE WARNING 'outbox "%" needs this upgrade too; print a script with its configuration'
            ' file, and run it in the same migration', other_outbox;
    END LOOP;
    -- No more checks are needed if the outbox is up to date or is an adopted table. An adopted
    -- table has no version of its own, because it is upgraded with the shared objects.
    IF outbox_version >= {version}
        OR outbox_version = 0 AND EXISTS (SELECT FROM {schema}.feed WHERE outbox = {outbox_text})
    THEN
        RETURN;
    ELSIF outbox_version <> {from} OR shared_version > {version} THEN
        RAISE EXCEPTION 'outbox "%" has version % in a schema of version %, but this script leads'
            ' from {from} to {version}; print it with the outbox''s configuration file and'
            ' version',
            {outbox_text}, outbox_version, shared_version USING ERRCODE = 'PR007';
    ELSIF EXISTS (SELECT FROM {schema}.feed
        WHERE outbox = {outbox_text} AND payload <> {payload_type_text})
    THEN
        RAISE EXCEPTION 'outbox "%" has another payload type than this script; set payload in the'
            ' configuration file, and print it again', {outbox_text} USING ERRCODE = 'PR007';
    END IF;
END
$do$;
