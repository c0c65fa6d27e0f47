-- Reads the events of one outbox or adopted table, ordered by tick and then by sequence value
-- (seq).
--
-- A tick is a stored snapshot. Its events are the rows that it sees and the previous tick does not
-- see. It also stores the sequence's value before and after the snapshot (seq_lo, seq_hi). A
-- position is a pair of a tick's stamp (its key, based on time) and a seq. Stored snapshots never
-- change, so no event can appear before a position that a reader has passed.

-- Returns the ids of the transactions that were open at tick `p` and have ended in snapshot
-- `later`, or NULL if there are none. A snapshot lists only the open transactions below its xmax.
-- So the ids from xmax up to the tick's own transaction id are checked too, or their events would
-- be lost.
CREATE OR REPLACE FUNCTION {schema}.{outbox_ended}(p {schema}.{outbox_tick}, later pg_snapshot)
RETURNS xid8[]
LANGUAGE plpgsql STABLE SET plan_cache_mode = force_generic_plan
SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    previous ALIAS FOR $1;
BEGIN
    RETURN (SELECT array_agg(e.x) FROM (
        SELECT x FROM pg_snapshot_xip(previous.snap) AS x
        UNION ALL
        SELECT x::text::xid8 FROM generate_series(pg_snapshot_xmax(previous.snap)::text::bigint,
            previous.own::text::bigint - 1) AS x
    ) AS e (x) WHERE pg_visible_in_snapshot(e.x, later));
END
$body$;

-- Returns the events after a position, until max_rows or max_bytes is reached. It blocks neither
-- writers nor readers. Position (0, 0) means the oldest retained event, and (milliseconds << 16, 0)
-- means a time. The result has three kinds of rows:
--
-- - A row with a generation begins a tick. Its seq is the tick's seq_hi.
-- - A row with an id is an event. If an adopted table has no time for it, it gets the tick's time.
-- - The last row has neither, and holds the position from which the next call continues.
--
-- The queries use generic plans, because planning for 16 table partitions costs as much as reading
-- a tick. They may only use index scans, so that a plan made for empty partitions stays fast. Their
-- casts match feed_row exactly, which saves converting each row.
CREATE OR REPLACE FUNCTION {schema}.{outbox_read}(
    after_stamp bigint, after_seq bigint, max_rows integer, max_bytes bigint
) RETURNS SETOF {schema}.feed_row LANGUAGE plpgsql VOLATILE SET jit = off
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off
{text_settings}
SET search_path = pg_catalog, pg_temp SET row_security = {row_security} AS $body$
DECLARE
    result        {schema}.feed_row;
    previous      {schema}.{outbox_tick}%ROWTYPE;
    tick          {schema}.{outbox_tick}%ROWTYPE;
    ended_xids    pg_catalog.xid8[];
    tick_count    integer := 0;
    row_total     integer := 0;
    byte_total    bigint := 0;
    start_seq     bigint;
    first_stamp   bigint;
    late_after    bigint;
    reached_stamp bigint;
    reached_seq   bigint;
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'reading the feed needs a READ COMMITTED transaction, but this one is %',
            upper(current_setting('transaction_isolation'))
            USING ERRCODE = 'invalid_transaction_state',
                HINT = 'Use READ COMMITTED. The feed does not need a stricter isolation level.';
    END IF;
    {hook_before_read}
    IF row_security_active(format('%I.%I', {schema_text}, {outbox_text})) THEN
        RAISE EXCEPTION USING ERRCODE = 'PR010', MESSAGE = format('row security on one of'
            ' Postrider''s tables can hide rows from role %1$I; give that role BYPASSRLS, or run'
            ' ALTER TABLE %2$I.%3$I DISABLE ROW LEVEL SECURITY', current_user, {schema_text},
            {outbox_text});
    END IF;
    previous := {schema}.{outbox_place}(after_stamp, after_seq);
    first_stamp := previous.stamp;
    start_seq := after_seq;
    IF after_seq = 0 OR after_seq >= previous.seq_hi AND after_stamp = previous.stamp THEN
        -- The position lies between two ticks, so read the next tick from its first event.
        start_seq := 0;
    END IF;
    LOOP
        SELECT * INTO tick FROM {schema}.{outbox_tick} AS n
            WHERE n.stamp > previous.stamp ORDER BY n.stamp LIMIT 1;
        EXIT WHEN NOT FOUND;
        reached_stamp := tick.stamp;
        reached_seq := tick.seq_hi;
        result := ROW(reached_stamp, reached_seq, tick.generation,
            NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL);
        RETURN NEXT result;
        -- First read the late rows: those that got their seq before the previous tick, but were
        -- committed after it. They are found by transaction id, and sort before the other rows.
        -- Rows up to `floor` were covered by an anchor, the first tick after a restore. If this
        -- tick is itself an anchor, an artificial snapshot counts all transactions as ended.
        late_after :=
            greatest(start_seq, CASE WHEN tick.anchor THEN previous.floor ELSE tick.floor END);
        ended_xids := CASE WHEN late_after < previous.seq_lo THEN {schema}.{outbox_ended}(previous,
            CASE WHEN tick.anchor THEN '9223372036854775807:9223372036854775807:'
                ELSE tick.snap END) END;
        IF ended_xids IS NOT NULL THEN
            FOR result IN
                SELECT tick.stamp, l.seq, NULL::integer,
                    coalesce((date_part('epoch', l.created_at) * 1000000)::bigint / 1000,
                        tick.stamp >> 16),
                    l.id, l.key::text, l.topic::text, l.type::text, l.content_type::text,
                    l.headers::text, {payload_out}::bytea
                FROM unnest(ended_xids) AS e (x)
                CROSS JOIN LATERAL (SELECT * FROM {schema}.{outbox} o
                    WHERE (o.xid, o.seq) > (e.x, late_after)
                        AND (o.xid, o.seq) <= (e.x, previous.seq_lo)
                    ORDER BY o.xid, o.seq LIMIT max_rows - row_total) AS l
                ORDER BY l.seq LIMIT max_rows - row_total
            LOOP
                RETURN NEXT result;
                row_total := row_total + 1;
                byte_total := byte_total + {record_bytes}
                    + coalesce(octet_length(result.payload), 0)
                    + coalesce(octet_length(result.headers), 0);
                EXIT WHEN byte_total >= max_bytes;
            END LOOP;
            IF FOUND THEN reached_seq := result.seq; END IF;
        END IF;
        IF row_total >= max_rows OR byte_total >= max_bytes THEN EXIT; END IF;
        -- Then read the rows that got their seq since the previous tick. The first tick after a
        -- restore (anchor) cannot test restored ids against its snapshot, so it takes all rows that
        -- the previous tick left. xid is NULL in an adopted table without transaction ids.
        FOR result IN
            SELECT tick.stamp, l.seq, NULL::integer,
                coalesce((date_part('epoch', l.created_at) * 1000000)::bigint / 1000,
                    tick.stamp >> 16),
                l.id, l.key::text, l.topic::text, l.type::text, l.content_type::text,
                l.headers::text, {payload_out}::bytea
            FROM {schema}.{outbox} AS l
            WHERE l.seq > greatest(start_seq, previous.seq_lo) AND l.seq <= tick.seq_hi
                AND CASE WHEN l.xid IS NULL THEN true
                    WHEN tick.anchor THEN l.seq > previous.seq_hi
                        OR NOT pg_visible_in_snapshot(l.xid, previous.snap)
                    ELSE pg_visible_in_snapshot(l.xid, tick.snap)
                        AND NOT pg_visible_in_snapshot(l.xid, previous.snap) END
            ORDER BY l.seq LIMIT max_rows - row_total
        LOOP
            RETURN NEXT result;
            row_total := row_total + 1;
            byte_total := byte_total + {record_bytes} + coalesce(octet_length(result.payload), 0)
                + coalesce(octet_length(result.headers), 0);
            EXIT WHEN byte_total >= max_bytes;
        END LOOP;
        IF FOUND THEN reached_seq := result.seq; END IF;
        IF row_total >= max_rows OR byte_total >= max_bytes THEN EXIT; END IF;
        -- The tick has been read completely. Continue with the next, but stop after 1,000 ticks: a
        -- long transaction can leave thousands of ticks without events, and each costs queries.
        reached_seq := tick.seq_hi;
        start_seq := 0;
        previous := tick;
        tick_count := tick_count + 1;
        EXIT WHEN tick_count >= 1000;
    END LOOP;
    -- Retention deletes ticks, oldest first, before it truncates their events. So if the starting
    -- tick still exists, no event was removed during this read. The check needs a fresh snapshot,
    -- and thus READ COMMITTED, because TRUNCATE also hides rows from older snapshots.
    IF NOT EXISTS (SELECT FROM {schema}.{outbox_tick} AS b WHERE b.stamp = first_stamp) THEN
        -- A caller that asked for the oldest retained event, (0, 0), gets an error it can retry.
        RAISE EXCEPTION 'position % is now below the retention horizon: its events were deleted'
            ' during the read',
            {schema}.position_text(after_stamp, after_seq)
            USING ERRCODE = CASE WHEN after_stamp = 0 AND after_seq = 0
                THEN 'serialization_failure' ELSE 'PR003' END;
    END IF;
    {hook_after_read}
    IF reached_stamp IS NULL THEN
        reached_stamp := previous.stamp;
        reached_seq := previous.seq_hi;
    END IF;
    result := ROW(reached_stamp, reached_seq, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL);
    RETURN NEXT result;
END
$body$;

-- Returns one event's payload, with the same bytes as NAME_read returns. The relay uses it to fetch
-- a large payload in pieces.
CREATE OR REPLACE FUNCTION {schema}.{outbox_payload}(seq bigint, id uuid) RETURNS bytea
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp {text_settings}
SET row_security = {row_security} AS $body$
    SELECT {payload_out}::bytea FROM {schema}.{outbox} AS l
    WHERE l.seq = $1 AND l.id IS NOT DISTINCT FROM $2
$body$;

-- Returns the last tick that a reader at the given position has finished. Raises PR001 if the
-- position is beyond the newest tick, PR002 if it is neither within a tick nor a time, and PR003 if
-- retention has deleted its events.
CREATE OR REPLACE FUNCTION {schema}.{outbox_place}(after_stamp bigint, after_seq bigint)
RETURNS {schema}.{outbox_tick} LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    tick   {schema}.{outbox_tick}%ROWTYPE;
    oldest {schema}.{outbox_tick}%ROWTYPE;
    newest {schema}.{outbox_tick}%ROWTYPE;
    now_ms bigint := floor(extract(epoch FROM clock_timestamp()) * 1000);
BEGIN
    IF after_seq <> 0 THEN
        SELECT * INTO tick FROM {schema}.{outbox_tick} AS t WHERE t.stamp = after_stamp;
        IF FOUND AND after_seq = tick.seq_hi THEN
            RETURN tick;
        END IF;
        IF FOUND AND after_seq < tick.seq_hi THEN
            SELECT * INTO oldest FROM {schema}.{outbox_tick} AS t
                WHERE t.stamp < after_stamp ORDER BY t.stamp DESC LIMIT 1;
            IF FOUND THEN
                RETURN oldest;
            END IF;
        END IF;
    END IF;
    SELECT * INTO STRICT oldest FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    IF after_stamp = 0 AND after_seq = 0 THEN
        RETURN oldest;
    END IF;
    SELECT * INTO STRICT newest FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    IF after_stamp > (CASE WHEN after_seq = 0 THEN greatest(newest.stamp, now_ms << 16)
            ELSE newest.stamp END)
    THEN
        RAISE EXCEPTION 'position % is beyond the head of the feed, which is at %',
            {schema}.position_text(after_stamp, after_seq),
            {schema}.position_text(newest.stamp, newest.seq_hi)
            USING ERRCODE = 'PR001', HINT = 'The position comes from another database, or this'
                ' database was restored to an earlier state.';
    END IF;
    -- The oldest tick's own events can no longer be read, so an equal stamp is too old as well.
    IF after_stamp <= oldest.stamp THEN
        IF after_seq = 0 AND oldest.seq_hi = 0 THEN
            -- No event has ever been deleted, so an earlier time just means the first event.
            RETURN oldest;
        END IF;
        RAISE EXCEPTION 'position % lies below the retention horizon %',
            {schema}.position_text(after_stamp, after_seq),
            {schema}.position_text(oldest.stamp, oldest.seq_hi)
            USING ERRCODE = 'PR003', HINT = 'The events at this position were deleted. Start at'
                ' the oldest event.';
    END IF;
    IF after_seq <> 0 AND (tick.stamp IS NULL OR after_seq > tick.seq_hi) THEN
        RAISE EXCEPTION 'position % does not match an event of this outbox, and is not a time',
            {schema}.position_text(after_stamp, after_seq)
            USING ERRCODE = 'PR002', HINT = 'Pass a position that was read from this outbox, or a'
                ' time.';
    END IF;
    SELECT * INTO tick FROM {schema}.{outbox_tick} AS t
        WHERE t.stamp < after_stamp ORDER BY t.stamp DESC LIMIT 1;
    IF NOT FOUND THEN
        RETURN oldest;
    END IF;
    RETURN tick;
END
$body$;
