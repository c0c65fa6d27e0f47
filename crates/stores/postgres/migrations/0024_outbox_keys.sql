-- Gives an outbox of version 19 or older the default of `segment` and the trigger that
-- schema/outbox/tables.sql describes. An outbox of versions 20 to 23 lacks them too if a migration
-- tool upgraded it, and no relay has served it since. Any other outbox is not locked.
DO $do$
DECLARE
    before text := current_setting('lock_timeout');
BEGIN
    IF EXISTS (SELECT FROM pg_attribute AS a
        JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
        WHERE a.attrelid = to_regclass({outbox_table_text}) AND a.attname = 'segment'
            AND d.adbin::text LIKE '%COALESCE%')
    THEN
        RETURN;
    END IF;
    -- Appends queue behind this lock, so it must not wait for a long transaction.
    PERFORM set_config('lock_timeout', '500ms', true);
    ALTER TABLE ONLY {schema}.{outbox} ALTER segment
        SET DEFAULT coalesce(pg_sequence_last_value({outbox_segment_text}::regclass), 15);
    CREATE OR REPLACE TRIGGER note_moved_keys AFTER UPDATE ON {schema}.{outbox}
        REFERENCING OLD TABLE AS old_rows NEW TABLE AS new_rows
        EXECUTE FUNCTION {schema}.note_moved_keys();
    PERFORM set_config('lock_timeout', before, true);
EXCEPTION WHEN lock_not_available THEN
    RAISE EXCEPTION 'this upgrade must lock outbox "%", but an open transaction uses it; stop its'
        ' writers, relays and dumps, and run the upgrade again', {outbox_text}
        USING ERRCODE = 'PR007';
END
$do$;
