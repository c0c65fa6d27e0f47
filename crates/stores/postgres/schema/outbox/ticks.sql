-- Creates the ticks of one outbox, or of an adopted table that stores transaction ids. A tick is a
-- stored snapshot. Its events are the rows that it sees and the previous tick does not see. It also
-- stores the sequence's value before and after the snapshot (seq_lo, seq_hi), and the id of the
-- transaction that created it (own).
--
-- With row_security off, PostgreSQL raises an error instead of letting a policy hide events. An
-- adopted table may have a policy that shows all rows, so there it is on, and NAME_check checks it.

-- Creates a tick if events may have been committed since the newest tick. It blocks writers only
-- for the first tick after a restore. `newest` is the stamp (key) of the newest tick. `outcome` is:
--
-- - 'made': a tick was created.
-- - 'quiet': nothing has changed, so no tick is needed.
-- - 'early': the newest tick is younger than min_interval_ms; call again after wait_ms.
-- - 'busy': another session is creating a tick, or this call had other work to do; call again.
CREATE OR REPLACE FUNCTION {schema}.{outbox_tick}(
    min_interval_ms integer DEFAULT 20,
    OUT newest bigint, OUT outcome text, OUT wait_ms integer
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = {row_security} AS $body$
DECLARE
    previous           {schema}.{outbox_tick}%ROWTYPE;
    seq_lo             bigint;
    seq_hi             bigint;
    snap               pg_catalog.pg_snapshot;
    system             bigint;
    timeline           integer;
    now_ms             bigint;
    current_generation integer;
    is_anchor          boolean := false;
    is_idle            boolean;
    is_restored        boolean;
    tick_xmin          pg_catalog.xid;
    writers            pg_catalog.text[];
    writer_pid         integer;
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
        RAISE EXCEPTION 'tick was called after a write in the same transaction'
            USING ERRCODE = 'invalid_transaction_state', HINT = 'Call tick in a separate'
                ' transaction.';
    END IF;
    {hook_before_tick}
    wait_ms := 0;
    IF EXISTS (SELECT FROM {schema}.rewind AS w WHERE w.outbox = {outbox_text}) THEN
        IF {schema}.apply_rewinds({outbox_text}) THEN
            -- apply_rewinds has written, so this transaction may already have an id. A tick must
            -- get its id after its snapshot, so the caller has to try again.
            SELECT 'busy', max(t.stamp) INTO outcome, newest FROM {schema}.{outbox_tick} AS t;
            RETURN;
        END IF;
    END IF;
    SELECT * INTO STRICT previous FROM {schema}.{outbox_tick} ORDER BY stamp DESC LIMIT 1;
    newest := previous.stamp;
    IF coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0) < previous.seq_hi
        AND NOT {schema}.{outbox_copied}(previous, false)
    THEN
        PERFORM {schema}.{outbox_audit}(previous);
    END IF;
    IF NOT {schema}.{outbox_due}(previous) AND NOT {schema}.{outbox_copied}(previous, false) THEN
        {hook_when_quiet}
        outcome := 'quiet';
        RETURN;
    END IF;
    IF NOT {schema}.try_lock({outbox_text} || '_tick_lock') THEN
        outcome := 'busy';
        RETURN;
    END IF;
    -- Read the newest tick again: another session may have added one before we got the lock.
    SELECT * INTO STRICT previous FROM {schema}.{outbox_tick} ORDER BY stamp DESC LIMIT 1;
    newest := previous.stamp;
    now_ms := floor(extract(epoch FROM clock_timestamp()) * 1000);
    IF now_ms >= previous.stamp >> 16 AND now_ms < (previous.stamp >> 16) + min_interval_ms THEN
        outcome := 'early';
        wait_ms := (previous.stamp >> 16) + min_interval_ms - now_ms;
        RETURN;
    END IF;
    -- Checking the rows for reused sequence values opens every table partition, so skip it if the
    -- previous tick is recent. Even at 1,000 values a millisecond, a sequence restarted since then
    -- would still be below seq_hi, which was checked above.
    is_idle := now_ms - (previous.stamp >> 16)
        NOT BETWEEN 0 AND least(1000, previous.seq_hi / 1000 - 1);
    is_restored := {schema}.{outbox_copied}(previous, is_idle);
    IF is_restored THEN
        PERFORM {schema}.prepare_copy({outbox_text});
    END IF;
    IF is_idle OR is_restored THEN
        PERFORM {schema}.{outbox_audit}(previous);
    END IF;
    IF current_setting('synchronous_commit') = 'off' THEN
        -- The tick must be durable before readers see it. Otherwise a crash could undo it after its
        -- events were delivered, and their positions would be invalid.
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    SELECT max(number) INTO current_generation FROM {schema}.generation
        WHERE outbox = {outbox_text};
    system := {schema}.read_system_id();
    timeline := concat('x', {schema}.read_timeline())::bit(32)::integer;
    IF is_restored OR system <> previous.system THEN
        -- After a restore, the rows' transaction ids cannot be compared with this cluster's
        -- snapshots. So this tick becomes an anchor: it is created with writers locked out, and
        -- includes every row that no earlier tick included.
        --
        -- New writers would queue behind a waiting LOCK TABLE. To spare them, first poll for about
        -- 500 ms until the current writers have ended. A writer shows in pg_locks with a
        -- transaction id and a lock on the sequence. Correctness depends only on the table lock.
        FOR attempt IN REVERSE 20..0 LOOP
            SELECT array_agg(w.name), min(w.pid) INTO writers, writer_pid FROM (
                SELECT l.virtualtransaction AS name, min(l.pid) AS pid FROM pg_locks AS l
                LEFT JOIN pg_database AS d ON d.oid = l.database
                WHERE l.granted AND (writers IS NULL OR l.virtualtransaction = ANY (writers))
                GROUP BY l.virtualtransaction
                HAVING bool_or(l.locktype = 'transactionid') AND bool_or(
                    d.datname = current_database() AND l.relation = {outbox_seq_text}::regclass
                        AND l.mode = 'RowExclusiveLock')) AS w;
            EXIT WHEN writers IS NULL;
            IF attempt = 0 THEN
                RAISE EXCEPTION 'the first tick after a restore is blocked by an open'
                    ' transaction: %',
                    {schema}.describe_holder(writer_pid) USING ERRCODE = 'lock_not_available';
            END IF;
            PERFORM pg_sleep(0.025);
        END LOOP;
        -- SHARE mode waits for all open writers, and does not assign us a transaction id.
        PERFORM set_config('lock_timeout', '500ms', true);
        LOCK TABLE {schema}.{outbox} IN SHARE MODE;
        PERFORM {schema}.{outbox_audit}(previous);
        is_anchor := true;
    END IF;
    -- Invariant: these three values are read in this order, before this transaction gets its id. So
    -- the snapshot sees no row above seq_hi, and every row up to seq_hi has a transaction id below
    -- `own`. Readers rely on both bounds to find all events.
    seq_lo := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    snap := pg_current_snapshot();
    seq_hi := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
        RAISE EXCEPTION 'internal error: tick got a transaction id before its snapshot'
            USING ERRCODE = 'internal_error';
    END IF;
    -- A stamp is the time in milliseconds followed by a 16-bit counter. It must increase even if
    -- the clock was set back.
    newest := greatest(previous.stamp + 1, now_ms << 16);
    INSERT INTO {schema}.{outbox_tick} AS t
        (stamp, seq_lo, seq_hi, floor, system, timeline, generation, anchor, snap, own)
    VALUES (newest, seq_lo, seq_hi, CASE WHEN is_anchor THEN seq_hi ELSE previous.floor END, system,
        timeline, current_generation, is_anchor, snap, pg_current_xact_id())
    RETURNING t.xmin INTO tick_xmin;
    IF tick_xmin <> pg_current_xact_id()::xid THEN
        -- Inside a savepoint, the row's xmin is a subtransaction's id. Store that id, because a
        -- tick whose `own` differs from its xmin would be mistaken for a restored tick.
        UPDATE {schema}.{outbox_tick} AS t SET own = {schema}.widen_xid(tick_xmin)
            WHERE t.stamp = newest;
    END IF;
    {hook_after_tick}
    outcome := 'made';
END
$body$;

-- Returns whether a new tick is needed after tick `p`. It is needed if the sequence has advanced,
-- if feed partitions were added, if the cluster has changed, or if a transaction that was open at
-- `p` has since committed events.
CREATE OR REPLACE FUNCTION {schema}.{outbox_due}(p {schema}.{outbox_tick}) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET jit = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    previous   ALIAS FOR $1;
    ended_xids pg_catalog.xid8[];
BEGIN
    -- This cheap test comes first, because it is the only one that a busy outbox needs.
    IF coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0) > previous.seq_hi THEN
        RETURN true;
    END IF;
    IF (SELECT max(number) FROM {schema}.generation WHERE outbox = {outbox_text})
        > previous.generation
        OR {schema}.read_system_id() <> previous.system
    THEN
        RETURN true;
    END IF;
    ended_xids := {schema}.{outbox_ended}(previous, pg_current_snapshot());
    -- Skip the query below, which would open every table partition even with no id to look up.
    IF ended_xids IS NULL THEN
        RETURN false;
    END IF;
    -- The sub-select hides the array's length, so that PostgreSQL does not plan each call anew. The
    -- row comparisons force the index on (xid, seq). With `xid =`, the planner could choose a full
    -- scan after a bulk load, when its statistics show only one transaction id.
    RETURN EXISTS (SELECT FROM unnest((SELECT ended_xids)) AS e (x)
        JOIN LATERAL (SELECT FROM {schema}.{outbox} o
            WHERE (o.xid, o.seq) > (e.x, previous.floor)
                AND (o.xid, o.seq) <= (e.x, 9223372036854775807)
            ORDER BY o.xid, o.seq LIMIT 1) AS o ON true);
END
$body$;

-- Returns whether data was restored, so that transaction ids cannot be compared with the snapshot
-- of tick `p`. A restored tick has an xmin that differs from `own`. The tick before `p` is checked
-- too, because older ticks may have been loaded into a new outbox. With `by_rows`, it also detects
-- events loaded without ticks: their transaction ids are too old or too new for rows after `p`.
CREATE OR REPLACE FUNCTION {schema}.{outbox_copied}(p {schema}.{outbox_tick}, by_rows boolean)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET jit = off SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_sort = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    previous   ALIAS FOR $1;
    tick       pg_catalog.record;
    newer_xmin pg_catalog.xid;
    last_seq   bigint;
BEGIN
    FOR tick IN SELECT n.xmin AS version, n.own FROM {schema}.{outbox_tick} AS n
        WHERE n.stamp <= previous.stamp ORDER BY n.stamp DESC LIMIT 2
    LOOP
        IF tick.version <> tick.own::xid
            AND (newer_xmin IS NULL OR newer_xmin = tick.version OR NOT previous.anchor) THEN
            RETURN true;
        END IF;
        newer_xmin := tick.version;
    END LOOP;
    IF NOT by_rows THEN
        RETURN false;
    END IF;
    last_seq := pg_sequence_last_value({outbox_seq_text}::regclass);
    RETURN EXISTS (SELECT FROM (
            (SELECT l.xid FROM {schema}.{outbox} AS l
                WHERE l.seq > previous.seq_hi AND l.seq <= last_seq ORDER BY l.seq LIMIT 1000)
            UNION ALL
            (SELECT l.xid FROM {schema}.{outbox} AS l
                WHERE l.seq > previous.seq_hi AND l.seq <= last_seq
                ORDER BY l.seq DESC LIMIT 1)) AS l
        WHERE pg_visible_in_snapshot(l.xid, previous.snap)
            OR NOT pg_visible_in_snapshot(l.xid, pg_current_snapshot()));
END
$body$;

-- Raises PR006 if the sequence was set back, as by RESTART IDENTITY, because readers would skip
-- rows that reuse its values. The signs are a sequence below the seq_hi of tick `p`, or a last row
-- up to seq_hi that was written after `p`. Rows with a seq up to `floor` may carry transaction ids
-- from before a restore, so their xmin must confirm that they are new.
CREATE OR REPLACE FUNCTION {schema}.{outbox_audit}(p {schema}.{outbox_tick}) RETURNS void
LANGUAGE plpgsql VOLATILE SET jit = off SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_sort = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    previous  ALIAS FOR $1;
    last_row  pg_catalog.record;
    tick_xmin pg_catalog.xid := (SELECT t.xmin FROM {schema}.{outbox_tick} AS t
        WHERE t.stamp = previous.stamp);
BEGIN
    IF tick_xmin <> previous.own::xid THEN
        IF {schema}.is_copy_misnumbered({outbox_text}, previous.seq_hi, tick_xmin) THEN
            RAISE EXCEPTION USING ERRCODE = 'PR006', MESSAGE = format('the sequence of outbox'
                ' "%s" was reset below its rows when the database was copied, so the feed would'
                ' skip new rows; run `postrider init` as the outbox''s owner, then restart the'
                ' relay', {outbox_text});
        END IF;
        RETURN;
    END IF;
    SELECT l.seq, l.xid INTO last_row FROM {schema}.{outbox} AS l
        WHERE l.seq <= previous.seq_hi ORDER BY l.seq DESC LIMIT 1;
    IF coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0) < previous.seq_hi
        OR FOUND AND last_row.xid > previous.own
            AND NOT pg_visible_in_snapshot(last_row.xid, previous.snap)
            AND (last_row.seq > previous.floor
                OR pg_visible_in_snapshot(last_row.xid, pg_current_snapshot())
                    AND {schema}.is_written_after({outbox_text}, last_row.seq,
                        previous.system, previous.own))
    THEN
        RAISE EXCEPTION USING ERRCODE = 'PR006', MESSAGE = format('the sequence of outbox "%1$s"'
            ' was reset below %2$s, so the feed would skip new rows; as its owner, run `postrider'
            ' init`, then restart the relay.'
            ' Without the program, run SELECT %3$I.renumber(%1$L)',
            {outbox_text}, previous.seq_hi, {schema_text});
    END IF;
END
$body$;
