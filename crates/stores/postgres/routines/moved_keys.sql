-- Delivers the pending events whose key has changed.
--
-- A reader computes an event's partition from its key. A new key can move the event to a partition
-- that has passed it. So the consumer's partitions all go back to its slowest one, and repeat some
-- events. An outbox notices the change by a trigger. An adopted table gets no trigger: each tick
-- keeps a digest of its keys, and each read that finishes the tick compares it.
--
-- Invariant: a rewind is stored before a checkpoint can pass the end of the changed row's tick.

-- Asks to rewind the consumers that have not reached position `finish`, at least to `start`. NULL
-- means all consumers, and their slowest partition. It only inserts, so it waits for no relay.
CREATE OR REPLACE FUNCTION {schema}.request_rewind(outbox text, start bytea, finish bytea)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    INSERT INTO {schema}.rewind (outbox, consumer, position)
    SELECT request_rewind.outbox, k.consumer, least(slowest.position, start)
    FROM (SELECT DISTINCT c.consumer FROM {schema}.checkpoint AS c
        WHERE c.outbox = request_rewind.outbox AND c.partition <> 'wal') AS k
    CROSS JOIN LATERAL (SELECT coalesce(c.position, int8send(0) || int8send(0)) AS position
        FROM {schema}.generation AS g CROSS JOIN LATERAL generate_series(0, g.partitions - 1) AS i
        LEFT JOIN {schema}.checkpoint AS c ON c.outbox = g.outbox AND c.consumer = k.consumer
            AND c.partition = i || '/' || g.partitions
        WHERE g.outbox = request_rewind.outbox AND c.ended IS NOT TRUE
            AND (g.number = 0 OR c.position IS NOT NULL)
        ORDER BY 1 LIMIT 1) AS slowest
    WHERE finish IS NULL OR slowest.position < finish;
END
$body$;

-- Carries out the rewinds that are due, and returns whether it wrote. A rewind waits five seconds,
-- because relays cache rows with the old keys for up to four. Takes the tick lock.
CREATE OR REPLACE FUNCTION {schema}.apply_rewinds(outbox text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET lock_timeout = '500ms' AS $body$
DECLARE
    r      pg_catalog.record;
    oldest pg_catalog.bytea;
BEGIN
    IF NOT EXISTS (SELECT FROM {schema}.rewind AS w WHERE w.outbox = apply_rewinds.outbox
            AND (w.due_at > clock_timestamp()) IS NOT TRUE)
        OR NOT {schema}.try_lock(outbox || '_tick_lock')
    THEN
        RETURN false;
    END IF;
    UPDATE {schema}.rewind AS w SET due_at = clock_timestamp() + interval '5 seconds'
        WHERE w.outbox = apply_rewinds.outbox AND w.due_at IS NULL;
    EXECUTE format('SELECT int8send(t.stamp) || int8send(t.seq_hi) FROM %I.%I AS t'
        ' ORDER BY t.stamp LIMIT 1', {schema_text}, outbox || '_tick') INTO oldest;
    FOR r IN DELETE FROM {schema}.rewind AS w
        WHERE w.outbox = apply_rewinds.outbox AND w.due_at <= clock_timestamp() RETURNING w.*
    LOOP
        -- First, so that a running relay can write no checkpoint before it has read them again.
        UPDATE {schema}.lease AS l SET released = true
            WHERE l.outbox = r.outbox AND l.partition <> 'wal' AND NOT l.released;
        UPDATE {schema}.checkpoint AS c SET ended = false, position = CASE
                WHEN r.position <= oldest THEN int8send(0) || int8send(0) ELSE r.position END
            WHERE c.outbox = r.outbox AND c.consumer = r.consumer AND c.partition <> 'wal'
                AND CASE WHEN c.ended THEN EXISTS (SELECT FROM {schema}.generation AS g
                        JOIN {schema}.generation AS n
                            ON n.outbox = g.outbox AND n.number = g.number + 1
                        WHERE g.outbox = c.outbox AND c.partition LIKE '%/' || g.partitions
                            AND int8send(n.after_stamp) >= substring(r.position FOR 8))
                    ELSE c.position > r.position END;
    END LOOP;
    RETURN true;
END
$body$;

-- The trigger of an outbox. It ignores rows that all consumers have passed.
CREATE OR REPLACE FUNCTION {schema}.note_moved_keys() RETURNS trigger
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    is_pending boolean;
BEGIN
    EXECUTE format('SELECT EXISTS (SELECT FROM old_rows AS o JOIN new_rows AS n USING (seq),'
        ' %1$I.%2$I AS t WHERE t.stamp = (SELECT %1$I.%3$I()) AND n.key <> o.key'
        ' AND n.seq > t.floor AND (n.seq > t.seq_hi OR NOT pg_visible_in_snapshot(n.xid, t.snap)))',
        {schema_text}, TG_TABLE_NAME || '_tick', TG_TABLE_NAME || '_passed') INTO is_pending;
    IF is_pending THEN
        PERFORM {schema}.request_rewind(TG_TABLE_NAME, NULL, NULL);
    END IF;
    RETURN NULL;
END
$body$;

-- Gives an outbox that trigger. Locks the outbox.
CREATE OR REPLACE FUNCTION {schema}.watch_keys(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    EXECUTE format('CREATE OR REPLACE TRIGGER note_moved_keys AFTER UPDATE ON %1$I.%2$I'
        ' REFERENCING OLD TABLE AS old_rows NEW TABLE AS new_rows'
        ' EXECUTE FUNCTION %1$I.note_moved_keys()', {schema_text}, outbox);
END
$body$;
