-- Ensures that an undelivered event is still delivered after an UPDATE changes its key.
--
-- Readers compute an event's feed partition from its key. A new key can move the event to a
-- partition whose checkpoint is already past it. So the consumer is rewound: all its checkpoints go
-- back to its lowest one, and some events are repeated. A trigger detects the change in an outbox.
-- For an adopted table, readers compare a digest of the keys in each tick (stored snapshot).
--
-- Invariant: the rewind is requested before any checkpoint can pass the changed row's tick.

-- Requests a rewind of each consumer that has not reached position `finish`, or of all consumers if
-- that is NULL. The target is the consumer's lowest checkpoint, or `start` if that is lower. It
-- only inserts requests, so it never waits for a relay.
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

-- Schedules new rewind requests, and carries out those that are due. A rewind is delayed by five
-- seconds, because relays cache rows with the old keys for up to four. Returns false if there was
-- nothing to do, or if another session has locked NAME_tick_lock.
CREATE OR REPLACE FUNCTION {schema}.apply_rewinds(outbox text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET lock_timeout = '500ms' AS $body$
DECLARE
    request         pg_catalog.record;
    oldest_position pg_catalog.bytea;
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
        ' ORDER BY t.stamp LIMIT 1', {schema_text}, outbox || '_tick') INTO oldest_position;
    FOR request IN DELETE FROM {schema}.rewind AS w
        WHERE w.outbox = apply_rewinds.outbox AND w.due_at <= clock_timestamp() RETURNING w.*
    LOOP
        -- Release the leases first, so that a running relay cannot overwrite the rewound
        -- checkpoints. It must acquire new leases, and then reads the checkpoints again.
        UPDATE {schema}.lease AS l SET released = true
            WHERE l.outbox = request.outbox AND l.partition <> 'wal' AND NOT l.released;
        UPDATE {schema}.checkpoint AS c SET ended = false, position = CASE
                WHEN request.position <= oldest_position THEN int8send(0) || int8send(0)
                ELSE request.position END
            WHERE c.outbox = request.outbox AND c.consumer = request.consumer
                AND c.partition <> 'wal'
                AND CASE WHEN c.ended THEN EXISTS (SELECT FROM {schema}.generation AS g
                        JOIN {schema}.generation AS n
                            ON n.outbox = g.outbox AND n.number = g.number + 1
                        WHERE g.outbox = c.outbox AND c.partition LIKE '%/' || g.partitions
                            AND int8send(n.after_stamp) >= substring(request.position FOR 8))
                    ELSE c.position > request.position END;
    END LOOP;
    RETURN true;
END
$body$;

-- Requests a rewind if an UPDATE of the outbox changed the key of an event that some consumer may
-- not have received yet.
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
