-- Removes one outbox. If no other outbox remains in the schema, it also removes the shared objects.
-- It fails if an object of the application depends on a removed object.
--
-- Unless forced, the program first checks that all events were delivered. It then passes the
-- outbox's row count in the setting postrider.counted.
DO $do$
DECLARE
    schema_oid   oid := to_regnamespace({schema_ident_text});
    is_full      boolean;
    is_adopted   boolean := false;
    tables       text;
    functions    text;
    shared_table text;
    installed    text;
    obstacle     text;
BEGIN
    IF (SELECT count(*) FROM pg_class
        WHERE relnamespace = schema_oid AND relname IN ('migration', 'feed', 'routine')) < 3
    THEN
        RETURN;
    END IF;
    -- These locks keep upgrades, new outboxes and starting relays out until the removal ends.
    LOCK TABLE {schema}.migration IN SHARE UPDATE EXCLUSIVE MODE;
    LOCK TABLE {schema}.feed, {schema}.relay IN EXCLUSIVE MODE;
    IF NOT EXISTS (SELECT FROM {schema}.routine) THEN
        RAISE EXCEPTION 'Postrider''s tables are empty; run `postrider init` first'
            USING ERRCODE = 'PR007';
    END IF;
    installed := (SELECT max(version) FROM {schema}.migration);
    IF installed::integer <> {version} THEN
        RAISE EXCEPTION 'Postrider''s tables have version %, and this removal is for version %; %',
            installed, {version},
            CASE WHEN installed::integer < {version} THEN 'run postrider init first'
                ELSE 'install the newer program' END USING ERRCODE = 'PR007';
    END IF;
    SELECT string_agg(r.relay, ', ') INTO obstacle FROM {schema}.relay AS r
        WHERE r.outbox = {outbox_text} AND r.expires_at > clock_timestamp();
    IF obstacle IS NOT NULL THEN
        RAISE EXCEPTION 'relays are running: %; stop them first', obstacle USING ERRCODE = 'PR007';
    END IF;

    is_full := {schema}.has_all_features();
    IF EXISTS (SELECT FROM {schema}.feed WHERE outbox = {outbox_text}) THEN
        IF is_full THEN
            is_adopted := EXISTS (SELECT FROM {schema}.adopted WHERE outbox = {outbox_text});
            PERFORM {schema}.forget_dropped_feeds();
            PERFORM {schema}.teardown_feed(t.source) FROM {schema}.table_feed AS t
                WHERE t.outbox = {outbox_text};
        END IF;
        IF is_adopted THEN
            -- Drop only Postrider's views of the adopted table. They are already gone if the
            -- application has dropped that table.
            DROP VIEW IF EXISTS {schema}.{outbox}, {schema}.{outbox_rows};
            -- Only triggers can depend on this function.
            DROP FUNCTION {schema}.{outbox_keep}() CASCADE;
            IF current_setting('postrider.counted', true) <> '' THEN
                IF (SELECT count(*) FROM {schema}.{outbox_kept})
                    <> current_setting('postrider.counted')::bigint
                THEN
                    RAISE EXCEPTION 'rows were deleted from the table during the removal; stop its'
                        ' writers, and let a relay deliver them' USING ERRCODE = 'PR007';
                END IF;
            END IF;
            DROP TABLE {schema}.{outbox_kept};
        ELSIF is_full THEN
            LOCK TABLE {schema}.{outbox_later} IN ACCESS EXCLUSIVE MODE;
            IF current_setting('postrider.counted', true) <> ''
                AND EXISTS (SELECT FROM {schema}.{outbox_later})
            THEN
                RAISE EXCEPTION 'events are waiting for later; cancel them, or pass --force to lose'
                    ' them' USING ERRCODE = 'PR007';
            END IF;
            DROP TABLE {schema}.{outbox_later}, {schema}.{outbox_later_lock};
        END IF;
        SELECT string_agg(p.oid::regprocedure::text, ', ') INTO functions
            FROM {schema}.own_routines() AS p
            WHERE {outbox_text} = 'outbox' AND p.name IN
                    ('append', 'append_at', 'append_json', 'append_json_at', 'appended', 'cancel')
                OR p.name IN (SELECT {outbox_text} || suffix FROM unnest(ARRAY['_audit', '_copied',
                    '_due', '_empty', '_ended', '_forgettable', '_passed', '_payload', '_place',
                    '_problem', '_prunable', '_prune', '_raise', '_read', '_tick', '_unaccounted']
                    || CASE WHEN is_adopted
                    THEN ARRAY['_check', '_check_kept', '_digest', '_drawing', '_ids', '_keys',
                        '_note', '_row', '_row_id', '_row_seq', '_row_xid', '_save', '_uuid']
                    ELSE ARRAY['_append', '_append_alike', '_append_all', '_append_all_at',
                        '_append_at', '_append_json', '_append_json_at', '_append_later',
                        '_append_many', '_append_one', '_appended', '_cancel', '_claim',
                        '_claim_one', '_count', '_hook_waiting', '_leaf', '_lock_all', '_lock_due',
                        '_lock_keys', '_move_due', '_next_segment', '_occupied', '_resume_later',
                        '_rotate', '_settled'] END) AS suffix);
        EXECUTE 'DROP FUNCTION ' || functions;
        DROP TABLE {schema}.{outbox_tick}, {schema}.{outbox_tick_lock},
            {schema}.{outbox_prune_lock};
        IF is_adopted THEN
            IF EXISTS (SELECT FROM pg_attribute
                WHERE attrelid = to_regclass({outbox_candidate_text}) AND attname = 'waits')
            THEN
                DROP TABLE {schema}.{outbox_candidate};
            END IF;
        ELSE
            -- The program's row count missed uncommitted appends. Wait for them and count again, so
            -- that no undelivered event is dropped.
            IF current_setting('postrider.counted', true) <> '' THEN
                LOCK TABLE {schema}.{outbox} IN ACCESS EXCLUSIVE MODE;
                IF (SELECT count(*) FROM {schema}.{outbox})
                    <> current_setting('postrider.counted')::bigint
                THEN
                    RAISE EXCEPTION 'events were appended during the removal; stop the appends,'
                        ' and let a relay deliver them' USING ERRCODE = 'PR007';
                END IF;
            END IF;
            DROP TABLE {schema}.{outbox}, {schema}.{outbox_ring}, {schema}.{outbox_given};
            DROP SEQUENCE {schema}.{outbox_segment};
        END IF;
        FOREACH shared_table IN ARRAY ARRAY['lease', 'relay', 'checkpoint', 'dead_letter',
            'history', 'relay_record', 'sink_rate', 'feed'] || CASE WHEN is_full THEN ARRAY[
            'wal_base', 'wal_after', 'wal_recovery', 'wal_seal', 'change_state', 'change_key',
            'change_setup', 'snapshot_request'] END
        LOOP
            EXECUTE format('DELETE FROM %I.%I WHERE outbox = $1', {schema_text}, shared_table)
                USING {outbox_text};
        END LOOP;
        DELETE FROM {schema}.migration WHERE part = {outbox_text};
        PERFORM {schema}.forget_routines();
    END IF;
    IF EXISTS (SELECT FROM {schema}.feed) THEN
        RETURN;
    END IF;

    IF is_full THEN
        LOCK TABLE {schema}.document, {schema}.inbox, {schema}.serialised IN EXCLUSIVE MODE;
        obstacle := CASE WHEN EXISTS (SELECT FROM {schema}.document) THEN 'document'
            WHEN EXISTS (SELECT FROM {schema}.inbox) THEN 'inbox'
            WHEN EXISTS (SELECT FROM {schema}.serialised) THEN 'serialised' END;
    END IF;
    IF obstacle IS NOT NULL THEN
        RAISE EXCEPTION 'table %.% holds data of the application; save what you need, then run'
            ' DELETE FROM %.%', {schema_ident_text}, obstacle, {schema_ident_text}, obstacle
            USING ERRCODE = 'PR007';
    END IF;
    SELECT string_agg(c.oid::regclass::text, ', ') INTO tables FROM pg_class AS c
        WHERE c.relnamespace = schema_oid AND c.relkind = 'r'
            AND c.relname IN (SELECT t.name FROM {schema}.list_own_tables() AS t);
    -- Drop the functions before the tables whose row types they use. headers_allowed must stay
    -- until the domain that calls it has been dropped.
    SELECT string_agg(p.oid::regprocedure::text, ', ') INTO functions
        FROM {schema}.own_routines() AS p
        WHERE p.name <> 'headers_allowed';
    EXECUTE 'DROP FUNCTION ' || functions;
    EXECUTE 'DROP TABLE ' || tables;
    IF is_full THEN
        DROP SEQUENCE {schema}.document_version;
    END IF;
    DROP TYPE {schema}.feed_row;
    DROP DOMAIN {schema}.event_bytea, {schema}.event_content_type, {schema}.event_headers,
        {schema}.event_json, {schema}.event_key, {schema}.event_topic, {schema}.event_type;
    DROP FUNCTION {schema}.headers_allowed(json);
    -- Drop the schema only if it has the default name. Any other may belong to the application.
    IF {schema_text} = 'postrider' THEN
        BEGIN
            DROP SCHEMA {schema};
        EXCEPTION WHEN dependent_objects_still_exist OR insufficient_privilege THEN
            NULL;
        END;
    END IF;
EXCEPTION WHEN dependent_objects_still_exist THEN
    GET STACKED DIAGNOSTICS obstacle = PG_EXCEPTION_DETAIL;
    RAISE EXCEPTION '%; drop or change that object first', split_part(obstacle, chr(10), 1)
        USING ERRCODE = 'PR007';
END
$do$;
