-- Moves scheduled events from the table NAME_later into the outbox when their time has come. Like
-- any writer, a move must first lock each event's key.
--
-- Invariants:
--
-- - One statement deletes and appends the events, so none is lost or repeated.
-- - If a move skips an event, it skips all later events of the same key, so they stay in order.
-- - A move never waits while it holds a key's lock, so it cannot deadlock with a writer.

-- Locks up to `most` due events and their keys, and returns the events' ids. It skips keys that
-- writers have locked. `busy_key` is one such key whose event is more than a second overdue.
CREATE OR REPLACE FUNCTION {schema}.{outbox_lock_due}(
    most integer, only_key text, OUT ids uuid[], OUT busy_key text
) LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
SET enable_sort = off SET jit = off SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    started_at   pg_catalog.timestamptz := clock_timestamp();
    deadline     pg_catalog.timestamptz;
    -- The skipped keys, as a hash set with 4,096 buckets. Each bucket is a string of keys between
    -- line breaks, which no key can contain.
    skipped_keys pg_catalog.text[] := array_fill(chr(10), ARRAY[4096], ARRAY[0]);
    scanned      bigint := 0;
    busy_count   integer := 0;
    bytes        bigint := 0;
    event        pg_catalog.record;
BEGIN
    ids := '{}';
    FOR event IN SELECT l.ctid AS row_ctid, l.id, l.key, l.not_before,
            hashtext(l.key) & 4095 AS slot,
            pg_column_size(l.payload) + coalesce(pg_column_size(l.headers), 0) AS bytes
        FROM {schema}.{outbox_later} AS l
        WHERE l.not_before <= started_at AND (only_key IS NULL OR l.key = only_key COLLATE "C")
        ORDER BY l.not_before, l.number
    LOOP
        -- Limit the batch's size and duration, because writers wait for the keys locked so far.
        EXIT WHEN cardinality(ids) >= most OR bytes >= 8388608
            OR scanned > 100 AND clock_timestamp() > deadline;
        scanned := scanned + 1;
        CONTINUE WHEN strpos(skipped_keys[event.slot], chr(10) || event.key || chr(10)) > 0;
        -- Lock by ctid, not by id. The event may have been cancelled meanwhile, and its id reused
        -- for an event that is not due yet.
        PERFORM FROM {schema}.{outbox_later} AS l
            WHERE l.ctid = event.row_ctid FOR UPDATE SKIP LOCKED;
        IF FOUND THEN
            IF {schema}.lock_key_within({lock_class}, event.key, 0) THEN
                ids := array_append(ids, event.id);
                bytes := bytes + event.bytes;
                deadline := coalesce(deadline, clock_timestamp() + interval '250 milliseconds');
                CONTINUE;
            ELSIF event.not_before < started_at - interval '1 second' THEN
                -- Choose among the busy keys at random (reservoir sampling), so that a key that
                -- stays locked does not starve the others.
                busy_count := busy_count + 1;
                busy_key := CASE WHEN random() * busy_count < 1 THEN event.key ELSE busy_key END;
            END IF;
        END IF;
        skipped_keys[event.slot] := skipped_keys[event.slot] || event.key || chr(10);
        -- Limit the time spent on skipping too. A large transaction locks its keys through rows,
        -- and each attempt on such a key waits for a lock timeout of one millisecond.
        EXIT WHEN clock_timestamp() > started_at + interval '5 seconds';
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
    awaited_key pg_catalog.text := busy_key;
    due_ids     pg_catalog.uuid[];
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'moving due events needs a READ COMMITTED transaction'
            USING ERRCODE = 'invalid_transaction_state';
    END IF;
    moved := 0;
    busy_key := NULL;
    SELECT ceil(extract(epoch FROM l.not_before - clock_timestamp()) * 1000)
        INTO wait_ms FROM {schema}.{outbox_later} AS l ORDER BY l.not_before LIMIT 1;
    -- Stop if nothing is due, on a standby, or during a restore. A missing index reveals a running
    -- restore, which creates indexes only after it has loaded the rows and set the sequences.
    IF wait_ms IS NULL OR wait_ms > 0 OR to_regclass({outbox_later_by_time_text}) IS NULL
        OR pg_is_in_recovery()
    THEN
        RETURN;
    END IF;
    IF pg_sequence_last_value({outbox_seq_text}::regclass) IS NULL THEN
        PERFORM {schema}.resume_sequences({outbox_text});
    END IF;
    -- A key that always has writers queuing for it is never free, so join the queue for 250 ms.
    -- This cannot deadlock, because no other key is locked yet.
    PERFORM {schema}.lock_key_within({lock_class}, awaited_key, 250) WHERE awaited_key IS NOT NULL;
    BEGIN
        LOCK TABLE ONLY {schema}.{outbox} IN ROW EXCLUSIVE MODE NOWAIT;
    EXCEPTION WHEN lock_not_available THEN
        RETURN;
    END;
    IF NOT {schema}.try_lock({schema}.find_own_relation({outbox_text} || '_later_lock')) THEN
        RETURN;
    END IF;
    -- Move at most 1,000 events, because each key takes an entry in the server's shared lock table.
    SELECT d.* INTO due_ids, busy_key
        FROM {schema}.{outbox_lock_due}(least(most, 1000), awaited_key) AS d;
    WITH gone AS (
        DELETE FROM {schema}.{outbox_later} AS l WHERE l.id = ANY (due_ids) RETURNING l.*
    ), claimed AS (
        UPDATE {schema}.{outbox_given} AS g SET created_at = clock_timestamp()
        WHERE g.id = ANY (due_ids))
    INSERT INTO {schema}.{outbox} (id, key, topic, type, content_type, headers, payload)
    SELECT l.id, l.key, l.topic, l.type, l.content_type, l.headers, l.payload
    FROM gone AS l ORDER BY l.not_before, l.number;
    GET DIAGNOSTICS moved = ROW_COUNT;
    SELECT ceil(extract(epoch FROM l.not_before - clock_timestamp()) * 1000)
        INTO wait_ms FROM {schema}.{outbox_later} AS l ORDER BY l.not_before LIMIT 1;
END
$body$;
