-- Removes one outbox, and the shared objects if it is the schema's last. Nothing is dropped with
-- CASCADE, so an object of the application that depends on one of these stops the removal.
DO $do$
DECLARE
    home       oid := to_regnamespace({schema_ident_text});
    is_adopted boolean;
    names      text;
    obstacle   text;
BEGIN
    IF (SELECT count(*) FROM pg_class
        WHERE relnamespace = home AND relname IN ('migration', 'feed', 'routine')) < 3
    THEN
        RETURN;
    END IF;
    -- Keeps out an upgrade, a new outbox, and a relay that starts.
    LOCK TABLE {schema}.migration IN SHARE UPDATE EXCLUSIVE MODE;
    LOCK TABLE {schema}.feed, {schema}.relay IN EXCLUSIVE MODE;
    names := (SELECT max(version) FROM {schema}.migration);
    IF names::integer <> {version} THEN
        RAISE EXCEPTION 'Postrider''s tables have version %, and this removal is for version %; %',
            names, {version}, CASE WHEN names::integer < {version} THEN 'run postrider init first'
                ELSE 'install the newer program' END USING ERRCODE = 'PR007';
    END IF;
    -- Postings are texts that relays share, and they outlast a relay that has crashed.
    SELECT string_agg(r.relay, ', ') INTO obstacle FROM {schema}.relay AS r
        WHERE r.outbox = {outbox_text} AND r.expires_at > clock_timestamp()
            AND NOT starts_with(r.group_name, 'postrider/postings/');
    IF obstacle IS NOT NULL THEN
        RAISE EXCEPTION 'relays are running: %; stop them first', obstacle USING ERRCODE = 'PR007';
    END IF;

    IF EXISTS (SELECT FROM {schema}.feed WHERE outbox = {outbox_text}) THEN
        is_adopted := EXISTS (SELECT FROM {schema}.adopted WHERE outbox = {outbox_text});
        PERFORM {schema}.forget_dropped_feeds();
        PERFORM {schema}.teardown_feed(t.source) FROM {schema}.table_feed AS t
            WHERE t.outbox = {outbox_text};
        SELECT string_agg(p.oid::regprocedure::text, ', ') INTO names
            FROM {schema}.own_routines() AS p
            WHERE p.name = 'append' AND {outbox_text} = 'outbox'
                OR p.name IN (SELECT {outbox_text} || '_' || suffix FROM unnest(ARRAY['append',
                    'append_all', 'append_one', 'audit', 'check', 'claim', 'claim_one', 'count',
                    'drawing', 'due', 'empty', 'ended', 'forgettable', 'leaf', 'lock_all',
                    'lock_keys', 'next_segment', 'occupied', 'passed', 'payload', 'place',
                    'problem', 'prunable', 'prune', 'raise', 'read', 'rotate', 'settled', 'tick',
                    'unaccounted']) AS suffix)
                -- 0020_remove.sql misses these where their short form has a substitute name.
                OR p.name IN (SELECT {outbox_text} || ending FROM unnest(ARRAY['_append_at',
                    '_append_json', '_append_json_at', '_appended', '_cancel']) AS ending);
        EXECUTE 'DROP FUNCTION ' || names;
        DROP TABLE {schema}.{outbox_tick}, {schema}.{outbox_tick_lock},
            {schema}.{outbox_prune_lock};
        IF is_adopted THEN
            -- The application's table stays. The view is gone if that table was dropped.
            DROP VIEW IF EXISTS {schema}.{outbox};
            IF EXISTS (SELECT FROM pg_attribute
                WHERE attrelid = to_regclass({outbox_candidate_text}) AND attname = 'waits')
            THEN
                DROP TABLE {schema}.{outbox_candidate};
            END IF;
        ELSE
            -- The lock waits for open appends, which the caller's count could not see.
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
        FOREACH names IN ARRAY ARRAY['lease', 'relay', 'checkpoint', 'dead_letter', 'history',
            'wal_base', 'wal_after', 'wal_recovery', 'wal_seal', 'change_state', 'change_key',
            'snapshot_request', 'feed']
        LOOP
            EXECUTE format('DELETE FROM %I.%I WHERE outbox = $1', {schema_text}, names)
                USING {outbox_text};
        END LOOP;
        DELETE FROM {schema}.migration WHERE part = {outbox_text};
        PERFORM {schema}.forget_routines();
    END IF;
    IF EXISTS (SELECT FROM {schema}.feed) THEN
        RETURN;
    END IF;

    LOCK TABLE {schema}.document, {schema}.inbox, {schema}.serialised IN EXCLUSIVE MODE;
    obstacle := CASE WHEN EXISTS (SELECT FROM {schema}.document) THEN 'document'
        WHEN EXISTS (SELECT FROM {schema}.inbox) THEN 'inbox'
        WHEN EXISTS (SELECT FROM {schema}.serialised) THEN 'serialised' END;
    IF obstacle IS NOT NULL THEN
        RAISE EXCEPTION 'table %.% holds data of the application; save what you need, then run'
            ' DELETE FROM %.%', {schema_ident_text}, obstacle, {schema_ident_text}, obstacle
            USING ERRCODE = 'PR007';
    END IF;
    -- Functions use the tables' row types, and one domain uses headers_allowed.
    SELECT string_agg(p.oid::regprocedure::text, ', ') INTO names FROM {schema}.own_routines() AS p
        WHERE p.name <> 'headers_allowed';
    EXECUTE 'DROP FUNCTION ' || names;
    DROP TABLE {schema}.adopted, {schema}.checkpoint, {schema}.compatibility, {schema}.dead_letter,
        {schema}.document, {schema}.feed, {schema}.generation, {schema}.history, {schema}.inbox,
        {schema}.lease, {schema}.migration, {schema}.relay, {schema}.role_grant, {schema}.routine,
        {schema}.serialised, {schema}.table_feed, {schema}.wal_after, {schema}.wal_base,
        {schema}.wal_recovery, {schema}.wal_seal, {schema}.change_state, {schema}.change_key,
        {schema}.snapshot_request;
    IF to_regclass({schema_ident_text} || '.inbox_cursor_of_a_consumer') IS NOT NULL THEN
        DROP TABLE {schema}.inbox_cursor;
    END IF;
    DROP SEQUENCE {schema}.document_version;
    DROP TYPE {schema}.feed_row;
    DROP DOMAIN {schema}.event_bytea, {schema}.event_content_type, {schema}.event_headers,
        {schema}.event_json, {schema}.event_key, {schema}.event_topic, {schema}.event_type;
    DROP FUNCTION {schema}.headers_allowed(json);
    -- A schema of another name may be the application's own.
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
