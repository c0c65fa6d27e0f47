-- The last step of an upgrade from schema version 19 or older. It is separate because it has to
-- lock the outbox table. That table has 16 partitions, called segments, and the value of the
-- sequence NAME_segment says which one receives new rows.

-- Makes new rows go to segment 15 while NAME_segment has no value, as in a copy made without
-- sequence values. Such a row may also repeat a low `seq`, and the last segment is the least likely
-- to hold that value already. Locks the outbox.
CREATE OR REPLACE FUNCTION {schema}.set_default_segment(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    EXECUTE format('ALTER TABLE ONLY %I.%I ALTER segment'
        ' SET DEFAULT coalesce(pg_sequence_last_value(%L::regclass), 15)', {schema_text}, outbox,
        format('%I.%I', {schema_text}, outbox || '_segment'));
END
$body$;

-- Creates the trigger that detects an UPDATE of an event's key, which could make readers skip the
-- event (see outbox/shared/moved_keys.sql). Locks the outbox.
CREATE OR REPLACE FUNCTION {schema}.watch_keys(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    EXECUTE format('CREATE OR REPLACE TRIGGER note_moved_keys AFTER UPDATE ON %1$I.%2$I'
        ' REFERENCING OLD TABLE AS old_rows NEW TABLE AS new_rows'
        ' EXECUTE FUNCTION %1$I.note_moved_keys()', {schema_text}, outbox);
END
$body$;

-- Calls set_default_segment and watch_keys for each outbox that still has the old default. It waits
-- at most 25 ms for each lock, because writers queue behind it. After a timeout, a relay or the
-- next `postrider init` tries again.
CREATE OR REPLACE FUNCTION {schema}.renew_default_segments() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET lock_timeout = '25ms' AS $body$
DECLARE
    name pg_catalog.text;
BEGIN
    FOR name IN SELECT f.outbox FROM {schema}.feed AS f
        JOIN pg_class AS c ON c.oid = to_regclass(format('%I.%I', {schema_text}, f.outbox))
        JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attname = 'segment'
        JOIN pg_attrdef AS d ON d.adrelid = c.oid AND d.adnum = a.attnum
        WHERE c.relkind = 'p' AND pg_has_role(c.relowner, 'USAGE')
            AND d.adbin::text NOT LIKE '%COALESCE%'
    LOOP
        BEGIN
            PERFORM {schema}.set_default_segment(name);
            PERFORM {schema}.watch_keys(name);
        EXCEPTION WHEN lock_not_available THEN
            NULL;
        END;
    END LOOP;
END
$body$;

-- Lets a relay run renew_default_segments with the owner's rights, after a migration tool has
-- upgraded the schema. In the tool's own transaction, the lock would block appends until commit.
CREATE OR REPLACE FUNCTION {schema}.finish_upgrade() RETURNS void
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT {schema}.limit_idle_time(interval '5 seconds');
    SELECT {schema}.renew_default_segments()
$body$;
