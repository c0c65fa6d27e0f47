-- Creates the ticks of a table that was adopted without add_columns. Its rows have a value from a
-- sequence, but no transaction id, so the snapshots of outbox/ticks.sql cannot be used.
--
-- Here a tick is a row that allows readers to read up to a sequence value, `seq_hi`. Transactions
-- commit out of sequence order, and readers never go back.
--
-- Invariant: a tick is created only when every row up to its `seq_hi` is committed or never will
-- be. This relies on nextval, which locks the sequence until the calling transaction ends:
--
-- 1. Read the sequence's last value. This is the "candidate" for the next tick.
-- 2. Then list the transactions that hold a lock on the sequence. Only they can still commit a row
--    with a value up to the candidate.
-- 3. When all of them have ended, create the tick. Until then, each call returns without a tick.
--
-- So an open writer delays all later events. A row can be missed if one transaction fetches its
-- sequence value and a later transaction inserts it, because no lock is held in between.

-- Keeps the candidate (`seq`) between calls, with the virtual ids of the transactions that it waits
-- for (`waits`). The table is unlogged, because after a crash the next call can start again.
CREATE UNLOGGED TABLE IF NOT EXISTS {schema}.{outbox_candidate} (
    only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    seq      bigint  NOT NULL,
    waits    text[]  NOT NULL,
    -- True once the original transactions are gone, and `waits` lists only prepared transactions.
    prepared boolean NOT NULL
);

-- Each tick also records what NAME_audit needs to detect a reset of the sequence. `top_seq` and
-- `top_id` are the sequence value and the hashed id of the last row up to the tick. The other two
-- columns are a hash of the sequence's definition, and its file node.
--
-- Every upgrade runs this file. ALTER TABLE would wait for a dump even if it had nothing to add.
DO $do$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_attribute AS a WHERE a.attname = 'sequence_file'
        AND a.attrelid = format('%I.%I', {schema_text}, {outbox_text} || '_tick')::regclass)
    THEN
        ALTER TABLE {schema}.{outbox_tick}
            ADD IF NOT EXISTS top_seq bigint, ADD IF NOT EXISTS top_id uuid,
            ADD IF NOT EXISTS sequence_hash integer, ADD IF NOT EXISTS sequence_file oid;
    END IF;
END
$do$;

-- Raises PR006 if readers that have passed the given tick would skip rows. There are two signs:
--
-- - The last row up to the tick's `seq_hi` was written after the tick. A harmless UPDATE looks the
--   same, so this counts only if the tick recorded another row, or the sequence was restarted.
-- - The sequence's value is below the tick's `seq_hi`.
CREATE OR REPLACE FUNCTION {schema}.{outbox_audit}(p {schema}.{outbox_tick}) RETURNS void
LANGUAGE plpgsql VOLATILE SET jit = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    tick         ALIAS FOR $1;
    row_sequence pg_catalog.regclass := {outbox_seq_text};
    last_row     pg_catalog.record;
    remedy       pg_catalog.text;
    is_restarted boolean := pg_relation_filenode(row_sequence) <> tick.sequence_file
        AND {schema}.hash_sequence(row_sequence) = tick.sequence_hash;
BEGIN
    last_row := {schema}.find_last_row({outbox_text},
        CASE WHEN is_restarted THEN 0 ELSE tick.top_seq END, tick.seq_hi);
    IF last_row.id IS NOT NULL AND tick.top_seq IS NOT NULL
        AND (is_restarted OR last_row.seq > tick.top_seq
            OR last_row.id IS DISTINCT FROM tick.top_id)
        AND (is_restarted OR NOT {schema}.is_log_only({outbox_text}))
        AND ({schema}.is_written_after({outbox_text}, last_row.seq, tick.system, tick.own)
            -- If the tick was loaded from a dump, its transaction id (`own`) cannot be compared
            -- with the row's. It is then enough that the tick recorded a different last row.
            OR NOT is_restarted AND EXISTS (SELECT FROM {schema}.{outbox_tick} AS t
                WHERE t.stamp = tick.stamp AND t.xmin <> t.own::xid))
    THEN
        remedy := format('UPDATE %I.%I SET top_seq = NULL WHERE stamp = %s', {schema_text},
            {outbox_text} || '_tick', tick.stamp);
    ELSIF coalesce(pg_sequence_last_value(row_sequence), 0) < tick.seq_hi THEN
        remedy := format('SELECT setval(%L, %s)', row_sequence, tick.seq_hi);
    ELSE
        RETURN;
    END IF;
    RAISE EXCEPTION 'outbox "%" would skip rows numbered up to %: its sequence was reset, or a'
        ' row committed late; after a copy or TRUNCATE, run `postrider init`. To deliver the whole'
        ' table again, stop the relay and call release_table and adopt_table. To skip these rows,'
        ' run %', {outbox_text}, tick.seq_hi, remedy USING ERRCODE = 'PR006';
END
$body$;

-- Returns the virtual ids of the other open transactions that have used the table's sequence.
CREATE OR REPLACE FUNCTION {schema}.{outbox_drawing}() RETURNS text[]
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce(array_agg(l.virtualtransaction), '{}') FROM pg_locks AS l
    WHERE l.locktype = 'relation' AND l.relation = {outbox_seq_text}::regclass
        AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND l.mode = 'RowExclusiveLock' AND l.granted AND l.pid IS DISTINCT FROM pg_backend_pid()
$body$;

-- Creates the next tick if the sequence has advanced or the feed has got more partitions. It takes
-- no lock that blocks a writer. `newest` is the newest tick's stamp, and `outcome` is one of:
--
-- - 'made': a tick was created.
-- - 'quiet': nothing is new, or the candidate still waits for open transactions.
-- - 'early': the previous tick is too recent; call again in `wait_ms`.
-- - 'busy': another session is creating a tick, or this call had other work to do; call again.
CREATE OR REPLACE FUNCTION {schema}.{outbox_tick}(
    min_interval_ms integer DEFAULT 20,
    OUT newest bigint, OUT outcome text, OUT wait_ms integer
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET jit = off SET row_security = on AS $body$
DECLARE
    previous          {schema}.{outbox_tick}%ROWTYPE;
    candidate         {schema}.{outbox_candidate}%ROWTYPE;
    now_ms            bigint;
    open_writers      pg_catalog.text[];
    newest_generation integer;
    needs_candidate   boolean;
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE EXCEPTION 'tick cannot run on a standby'
            USING ERRCODE = 'read_only_sql_transaction', HINT = 'Call tick on the primary.';
    END IF;
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'tick needs a READ COMMITTED transaction, but this one is %',
            upper(current_setting('transaction_isolation'))
            USING ERRCODE = 'invalid_transaction_state', HINT = 'Call tick in a separate'
                ' transaction.';
    END IF;
    IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
        -- A tick waits only for other transactions, so it would include this transaction's rows
        -- before they are committed.
        RAISE EXCEPTION 'tick was called after a write in the same transaction'
            USING ERRCODE = 'invalid_transaction_state', HINT = 'Call tick in a separate'
                ' transaction.';
    END IF;
    {hook_before_tick}
    wait_ms := 0;
    IF EXISTS (SELECT FROM {schema}.rewind AS w WHERE w.outbox = {outbox_text}) THEN
        IF {schema}.apply_rewinds({outbox_text}) THEN
            -- apply_rewinds has written to the database, so the tick needs a new transaction.
            SELECT 'busy', max(t.stamp) INTO outcome, newest FROM {schema}.{outbox_tick} AS t;
            RETURN;
        END IF;
    END IF;
    IF NOT {schema}.try_lock({outbox_text} || '_tick_lock') THEN
        SELECT t.stamp INTO STRICT newest FROM {schema}.{outbox_tick} AS t
            ORDER BY t.stamp DESC LIMIT 1;
        outcome := 'busy';
        RETURN;
    END IF;
    SELECT * INTO STRICT previous FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    newest := previous.stamp;
    IF coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0) < previous.seq_hi THEN
        PERFORM {schema}.{outbox_audit}(previous);
    END IF;
    now_ms := floor(extract(epoch FROM clock_timestamp()) * 1000);
    SELECT max(g.number) INTO newest_generation FROM {schema}.generation AS g
        WHERE g.outbox = {outbox_text};
    SELECT * INTO candidate FROM {schema}.{outbox_candidate};
    -- Keep a candidate until it becomes a tick. On a busy table, a new candidate in each call would
    -- always have new transactions to wait for.
    needs_candidate := candidate.seq IS NULL OR candidate.seq <= previous.seq_hi;
    IF needs_candidate THEN
        candidate.seq := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
        IF candidate.seq <= previous.seq_hi AND newest_generation <= previous.generation THEN
            {hook_when_quiet}
            outcome := 'quiet';
            RETURN;
        END IF;
        candidate.seq := greatest(candidate.seq, previous.seq_hi);
    END IF;
    IF now_ms >= previous.stamp >> 16 AND now_ms < (previous.stamp >> 16) + min_interval_ms THEN
        outcome := 'early';
        wait_ms := (previous.stamp >> 16) + min_interval_ms - now_ms;
        RETURN;
    END IF;
    -- Read the locks only after the sequence. Every transaction that got a value up to the
    -- candidate is then either in this list or has ended.
    open_writers := {schema}.{outbox_drawing}();
    IF needs_candidate THEN
        candidate := ROW(true, candidate.seq, open_writers, false);
    ELSE
        candidate.waits :=
            ARRAY(SELECT unnest(candidate.waits) INTERSECT SELECT unnest(open_writers));
        -- A transaction that ran PREPARE TRANSACTION can reappear under a virtual id that begins
        -- with -1, and can still commit. So when the list is empty, wait once more for those ids.
        IF candidate.waits = '{}' AND NOT candidate.prepared THEN
            candidate.waits := ARRAY(SELECT x FROM unnest(open_writers) AS x WHERE x LIKE '-1/%');
            candidate.prepared := true;
        END IF;
    END IF;
    IF candidate.waits <> '{}' THEN
        INSERT INTO {schema}.{outbox_candidate} VALUES (candidate.*)
            ON CONFLICT (only_row) DO UPDATE
            SET seq = excluded.seq, waits = excluded.waits, prepared = excluded.prepared;
        -- A wait above zero tells the caller that events may be pending, so it calls again soon.
        wait_ms := greatest(min_interval_ms, 1);
        outcome := 'quiet';
        RETURN;
    END IF;
    -- Skip the check for a reset if the previous tick is very recent. A sequence yields fewer than
    -- 1,000 values a millisecond, so after a reset it would still be below `seq_hi`, which was
    -- tested above.
    IF now_ms - (previous.stamp >> 16) NOT BETWEEN 0 AND least(1000, previous.seq_hi / 1000 - 1)
    THEN
        PERFORM {schema}.{outbox_audit}(previous);
    END IF;
    IF current_setting('synchronous_commit') = 'off' THEN
        -- Readers store positions that refer to this tick, so a crash must not undo it.
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    -- A stamp is the time in milliseconds, followed by a 16-bit counter. It rises even if the clock
    -- goes back.
    newest := greatest(previous.stamp + 1, now_ms << 16);
    INSERT INTO {schema}.{outbox_tick} AS t
        (stamp, seq_lo, seq_hi, floor, system, timeline, generation, anchor, snap, own,
            top_seq, top_id, sequence_hash, sequence_file)
    SELECT newest, candidate.seq, candidate.seq, candidate.seq, {schema}.read_system_id(),
        previous.timeline, newest_generation, false,
        pg_current_snapshot(), pg_current_xact_id(), top.seq, top.id,
        {schema}.hash_sequence({outbox_seq_text}), pg_relation_filenode({outbox_seq_text})
    FROM {schema}.find_last_row({outbox_text}, coalesce(previous.top_seq, 0), candidate.seq) AS top;
    {hook_after_tick}
    outcome := 'made';
END
$body$;
