-- Runs before remove.sql, in its transaction, and drops what that file does not know of.
DO $do$
DECLARE
    form regprocedure;
BEGIN
    IF (SELECT count(*) FROM pg_class WHERE relnamespace = to_regnamespace({schema_ident_text})
        AND relname IN ('migration', 'feed', 'routine', 'allowance')) = 4
    THEN
        -- Keeps out a new outbox.
        LOCK TABLE {schema}.migration IN SHARE UPDATE EXCLUSIVE MODE;
        IF NOT EXISTS (SELECT FROM {schema}.routine) THEN
            RAISE EXCEPTION 'Postrider''s tables are empty; run `postrider init` first'
                USING ERRCODE = 'PR007';
        END IF;
        IF EXISTS (SELECT FROM {schema}.feed WHERE outbox = {outbox_text}) THEN
            DROP FUNCTION IF EXISTS {schema}.{outbox_copied}({schema}.{outbox_tick}, boolean);
            FOR form IN SELECT p.oid FROM {schema}.own_routines() AS p,
                    unnest(ARRAY['append_json', 'append_many', 'appended', 'append_at',
                        'append_json_at', 'append_all_at', 'append_later', 'resume_later', 'cancel',
                        'lock_due', 'move_due']) AS suffix
                WHERE p.name = {outbox_text} || '_' || suffix
                    OR p.name = suffix AND {outbox_text} = 'outbox'
            LOOP
                EXECUTE format('DROP FUNCTION %s', form);
            END LOOP;
        END IF;
        IF to_regclass({outbox_later_by_time_text}) IS NOT NULL THEN
            LOCK TABLE {schema}.{outbox_later} IN ACCESS EXCLUSIVE MODE;
            IF current_setting('postrider.counted', true) <> ''
                AND EXISTS (SELECT FROM {schema}.{outbox_later})
            THEN
                RAISE EXCEPTION 'events are waiting for later; cancel them, or pass --force to lose'
                    ' them' USING ERRCODE = 'PR007';
            END IF;
            DROP TABLE {schema}.{outbox_later}, {schema}.{outbox_later_lock};
        END IF;
        IF EXISTS (SELECT FROM {schema}.adopted WHERE outbox = {outbox_text}) THEN
            DROP FUNCTION IF EXISTS {schema}.{outbox_ids}(bigint, boolean),
                {schema}.{outbox_note}(bigint), {schema}.{outbox_digest}(bigint, bigint),
                {schema}.{outbox_keys}(bigint, bigint);
            BEGIN
                DROP VIEW IF EXISTS {schema}.{outbox};
                DROP FUNCTION IF EXISTS {schema}.{outbox_row}(anyelement);
            EXCEPTION WHEN dependent_objects_still_exist THEN
                -- remove.sql fails at the same view, and names the object.
                NULL;
            END;
        END IF;
        IF to_regclass({schema_ident_text} || '.change_setup') IS NOT NULL THEN
            DELETE FROM {schema}.change_setup WHERE outbox = {outbox_text};
            DELETE FROM {schema}.sink_rate WHERE outbox = {outbox_text};
        END IF;
        IF NOT EXISTS (SELECT FROM {schema}.feed WHERE outbox <> {outbox_text}) THEN
            DROP TABLE {schema}.allowance;
            DROP TABLE IF EXISTS {schema}.key_lock;
            DROP TABLE IF EXISTS {schema}.log_origin, {schema}.change_setup, {schema}.sink_rate;
            DROP FUNCTION IF EXISTS {schema}.write_id_mark;
            DROP TABLE IF EXISTS {schema}.id_mark, {schema}.key_digest, {schema}.rewind;
        END IF;
    END IF;
END
$do$;
