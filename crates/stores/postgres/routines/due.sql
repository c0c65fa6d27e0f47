-- Moves the events of later.sql into the outbox when they are due.
--
-- Invariant: one statement deletes and appends, under the locks of the keys. Once an event is
-- passed over, so is the rest of its key. A move never waits while it holds a key, so no writer
-- can be the victim of a deadlock with it.

-- Locks up to `most` due events and their keys. Returns their ids, and one key that writers have
-- kept from it for a second.
CREATE OR REPLACE FUNCTION {schema}.{outbox_lock_due}(
    most integer, only_key text, OUT ids uuid[], OUT busy_key text
) LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
SET enable_sort = off SET jit = off SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    began  pg_catalog.timestamptz := clock_timestamp();
    until  pg_catalog.timestamptz;
    -- A hash set of the keys that were passed over. No key has a line break.
    passed pg_catalog.text[] := array_fill(chr(10), ARRAY[4096], ARRAY[0]);
    seen   bigint := 0;
    busy   integer := 0;
    bytes  bigint := 0;
    e      pg_catalog.record;
BEGIN
    ids := '{}';
    FOR e IN SELECT l.ctid AS place, l.id, l.key, l.not_before, hashtext(l.key) & 4095 AS slot,
            pg_column_size(l.payload) + coalesce(pg_column_size(l.headers), 0) AS bytes
        FROM {schema}.{outbox_later} AS l
        WHERE l.not_before <= began AND (only_key IS NULL OR l.key = only_key COLLATE "C")
        ORDER BY l.not_before, l.number
    LOOP
        -- Writers wait for the keys that are locked, so a move stays short.
        EXIT WHEN cardinality(ids) >= most OR bytes >= 8388608
            OR seen > 100 AND clock_timestamp() > until;
        seen := seen + 1;
        CONTINUE WHEN strpos(passed[e.slot], chr(10) || e.key || chr(10)) > 0;
        -- By its place: after a cancel, the id may belong to an event with a later time.
        PERFORM FROM {schema}.{outbox_later} AS l WHERE l.ctid = e.place FOR UPDATE SKIP LOCKED;
        IF FOUND THEN
            IF {schema}.lock_key_within({lock_class}, e.key, 0) THEN
                ids := array_append(ids, e.id);
                bytes := bytes + e.bytes;
                until := coalesce(until, clock_timestamp() + interval '250 milliseconds');
                CONTINUE;
            ELSIF e.not_before < began - interval '1 second' THEN
                -- Each has the same chance, so a key that is stuck does not hide the others.
                busy := busy + 1;
                busy_key := CASE WHEN random() * busy < 1 THEN e.key ELSE busy_key END;
            END IF;
        END IF;
        passed[e.slot] := passed[e.slot] || e.key || chr(10);
        -- Each key of a transaction that has spilled its locks costs a millisecond.
        EXIT WHEN clock_timestamp() > began + interval '5 seconds';
    END LOOP;
END
$body$;

-- Moves up to `most` due events into the outbox. Relays and feed servers call it. Without those,
-- call it regularly in a transaction of its own. `wait_ms` tells when the next event is due. Pass a
-- returned `busy_key` to the next call, which queues 250 ms for that key and moves only its events.
--
-- Errors: invalid_transaction_state (25000) outside READ COMMITTED.
CREATE OR REPLACE FUNCTION {schema}.{outbox_move_due}(
    most integer DEFAULT 1000, INOUT busy_key text DEFAULT NULL,
    OUT moved integer, OUT wait_ms bigint
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off SET enable_seqscan = off SET enable_sort = off SET jit = off AS $body$
DECLARE
    awaited pg_catalog.text := busy_key;
    due     pg_catalog.uuid[];
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'moving due events needs a READ COMMITTED transaction'
            USING ERRCODE = 'invalid_transaction_state';
    END IF;
    moved := 0;
    busy_key := NULL;
    SELECT ceil(extract(epoch FROM l.not_before - clock_timestamp()) * 1000)
        INTO wait_ms FROM {schema}.{outbox_later} AS l ORDER BY l.not_before LIMIT 1;
    -- A restore creates the index after it has loaded all rows and set the sequences.
    IF wait_ms IS NULL OR wait_ms > 0 OR to_regclass({outbox_later_by_time_text}) IS NULL
        OR pg_is_in_recovery()
    THEN
        RETURN;
    END IF;
    IF pg_sequence_last_value({outbox_seq_text}::regclass) IS NULL THEN
        PERFORM {schema}.resume_sequences({outbox_text});
    END IF;
    -- A key that its writers hand to each other is never free. Only a place in their queue helps.
    PERFORM {schema}.lock_key_within({lock_class}, awaited, 250) WHERE awaited IS NOT NULL;
    BEGIN
        LOCK TABLE ONLY {schema}.{outbox} IN ROW EXCLUSIVE MODE NOWAIT;
    EXCEPTION WHEN lock_not_available THEN
        RETURN;
    END;
    IF NOT {schema}.try_lock({schema}.find_own_relation({outbox_text} || '_later_lock')) THEN
        RETURN;
    END IF;
    -- Each key takes an entry of the server's lock table, for a quarter of a second.
    SELECT d.* INTO due, busy_key FROM {schema}.{outbox_lock_due}(least(most, 1000), awaited) AS d;
    WITH gone AS (
        DELETE FROM {schema}.{outbox_later} AS l WHERE l.id = ANY (due) RETURNING l.*
    ), claimed AS (
        UPDATE {schema}.{outbox_given} AS g SET created_at = clock_timestamp()
        WHERE g.id = ANY (due))
    INSERT INTO {schema}.{outbox} (id, key, topic, type, content_type, headers, payload)
    SELECT l.id, l.key, l.topic, l.type, l.content_type, l.headers, l.payload
    FROM gone AS l ORDER BY l.not_before, l.number;
    GET DIAGNOSTICS moved = ROW_COUNT;
    SELECT ceil(extract(epoch FROM l.not_before - clock_timestamp()) * 1000)
        INTO wait_ms FROM {schema}.{outbox_later} AS l ORDER BY l.not_before LIMIT 1;
END
$body$;
