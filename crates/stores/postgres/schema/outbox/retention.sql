-- Retention removes the events that all consumers have received and that are old enough. The outbox
-- has 16 table partitions, called segments, which are filled in turn. Each event belongs to the
-- first tick (stored snapshot) that sees it. Retention has two steps:
--
-- - NAME_prune deletes old ticks. The oldest remaining tick is called the horizon. Its events, and
--   those of earlier ticks, can no longer be read.
-- - NAME_empty truncates a segment.
--
-- Invariant: a segment is truncated only if, under an exclusive lock, the horizon sees all its
-- rows. So a slow writer that inserts into an old segment loses nothing. Its open transaction
-- prevents the lock, and after its commit the segment has a row that the horizon does not see.

-- Returns the quoted, schema-qualified name of a segment's table.
CREATE OR REPLACE FUNCTION {schema}.{outbox_leaf}(segment integer) RETURNS text
LANGUAGE sql IMMUTABLE
RETURN format('%s.%I', {schema_ident_text}::text, {outbox_text}::text || '_s' || segment);

-- Returns whether a segment contains any row.
CREATE OR REPLACE FUNCTION {schema}.{outbox_occupied}(segment integer) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    occupied boolean;
BEGIN
    EXECUTE format('SELECT EXISTS (SELECT FROM ONLY %s)', {schema}.{outbox_leaf}(segment))
        INTO occupied;
    RETURN occupied;
END
$body$;

-- Returns whether every committed row of a segment belongs to tick `t` or an earlier tick. It
-- cannot see uncommitted rows, so the answer is final only if the caller has locked writers out.
CREATE OR REPLACE FUNCTION {schema}.{outbox_settled}(segment integer, t {schema}.{outbox_tick})
RETURNS boolean LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $body$
DECLARE
    tick          ALIAS FOR $2;
    segment_table pg_catalog.text := {schema}.{outbox_leaf}(segment);
    min_seq       bigint;
    max_seq       bigint;
    max_xid       pg_catalog.xid8;
    sees_all      boolean;
BEGIN
    EXECUTE format('SELECT min(seq), max(seq) FROM ONLY %s', segment_table) INTO min_seq, max_seq;
    IF max_seq IS NULL THEN
        RETURN true;
    END IF;
    IF max_seq > tick.seq_hi THEN
        -- A row got its sequence value after the tick, so it belongs to a later tick. Comparing
        -- transaction ids would not show this if the tick was restored from another cluster.
        RETURN false;
    END IF;
    -- `floor` is the sequence's value at the first tick after a restore. All rows up to it belong
    -- to that tick or an earlier one.
    IF max_seq <= tick.floor THEN
        RETURN true;
    END IF;
    IF min_seq <= tick.floor THEN
        -- The segment has both restored rows (seq up to `floor`) and newer rows. Only the newer
        -- rows' transaction ids can be compared with the snapshot.
        EXECUTE format('SELECT NOT EXISTS (SELECT FROM ONLY %s WHERE seq > $1
            AND NOT pg_visible_in_snapshot(xid, $2))', segment_table)
        INTO sees_all USING tick.floor, tick.snap;
        RETURN sees_all;
    END IF;
    -- The snapshot sees all rows if every transaction id is below its xmax, and none is in its list
    -- of open transactions. Both tests use the index instead of reading every row.
    EXECUTE format('SELECT xid FROM ONLY %s ORDER BY xid DESC, seq DESC LIMIT 1', segment_table)
        INTO max_xid;
    IF max_xid >= pg_snapshot_xmax(tick.snap) THEN
        RETURN false;
    END IF;
    EXECUTE format('SELECT NOT EXISTS (SELECT FROM pg_snapshot_xip($1) AS e (x)
        CROSS JOIN LATERAL (SELECT FROM ONLY %s AS l WHERE (l.xid, l.seq) > (e.x, 0)
            AND (l.xid, l.seq) <= (e.x, $2) ORDER BY l.xid, l.seq LIMIT 1) AS l)', segment_table)
        INTO sees_all USING tick.snap, max_seq;
    RETURN sees_all;
END
$body$;

-- Returns the number of events in a segment. Above 100,000 it is an estimate, from the planner's
-- statistics or, without statistics, from the range of sequence values.
CREATE OR REPLACE FUNCTION {schema}.{outbox_count}(segment integer) RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    segment_table pg_catalog.text := {schema}.{outbox_leaf}(segment);
    events        bigint;
    seq_range     bigint;
BEGIN
    EXECUTE format('SELECT count(*) FROM (SELECT FROM ONLY %s LIMIT 100001) AS l', segment_table)
        INTO events;
    IF events <= 100000 THEN
        RETURN events;
    END IF;
    EXECUTE format('SELECT max(seq) - min(seq) + 1 FROM ONLY %s', segment_table) INTO seq_range;
    SELECT least(seq_range, greatest(events, CASE WHEN c.reltuples > 0 AND c.relpages > 0
            THEN (c.reltuples / c.relpages * (pg_relation_size(c.oid)
                / current_setting('block_size')::integer))::bigint
            ELSE seq_range END))
        INTO events FROM pg_class AS c WHERE c.oid = segment_table::regclass;
    RETURN events;
END
$body$;

-- Returns the next empty segment if it is time for writers to switch to it. That is when the
-- current segment's first row is old enough, or was restored from a dump. Returns NULL if it is too
-- early or no segment is empty; writers then keep using the current segment.
CREATE OR REPLACE FUNCTION {schema}.{outbox_next_segment}(keep_ms bigint) RETURNS integer
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    current_segment integer := pg_sequence_last_value({outbox_segment_text}::regclass);
    is_due          boolean;
BEGIN
    -- Switching after an eighth of the retention period keeps about 8 of the 16 segments free.
    EXECUTE format('SELECT created_at <= clock_timestamp() - $1 * interval ''1 millisecond''
            OR seq <= $2 FROM ONLY %s ORDER BY seq LIMIT 1',
        {schema}.{outbox_leaf}(current_segment))
        INTO is_due USING least(keep_ms / 8, 1000000000000),
            (SELECT t.floor FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1);
    IF NOT coalesce(is_due, false) THEN
        RETURN NULL;
    END IF;
    FOR step IN 1..15 LOOP
        IF NOT {schema}.{outbox_occupied}((current_segment + step) % 16) THEN
            RETURN (current_segment + step) % 16;
        END IF;
    END LOOP;
    RETURN NULL;
END
$body$;

-- Directs new events to the next segment if a switch is due, and returns whether it did. It does
-- not wait for writers: an insert that has already chosen the old segment finishes there.
CREATE OR REPLACE FUNCTION {schema}.{outbox_rotate}(keep_ms bigint) RETURNS boolean
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
DECLARE
    next_segment integer;
    last_seq     bigint;
BEGIN
    IF NOT {schema}.try_lock({outbox_text} || '_prune_lock') THEN
        RETURN false;
    END IF;
    next_segment := {schema}.{outbox_next_segment}(keep_ms);
    IF next_segment IS NULL THEN
        RETURN false;
    END IF;
    last_seq := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    INSERT INTO {schema}.{outbox_ring} AS r (segment, after_seq, opened_at)
        VALUES (next_segment, last_seq, clock_timestamp())
        ON CONFLICT (segment) DO UPDATE
            SET after_seq = excluded.after_seq, opened_at = excluded.opened_at;
    PERFORM setval({outbox_segment_text}::regclass, next_segment, true);
    RETURN true;
END
$body$;

-- Switches segments if that is due, and deletes up to `most` expired ticks and `most` expired event
-- ids. Returns the horizon's position (`stamp`, `seq`), whether there is `more` to delete, and the
-- `segments` that can be truncated. The oldest segment comes first, so that a caller that truncates
-- only one at a time eventually reaches them all.
CREATE OR REPLACE FUNCTION {schema}.{outbox_prune}(
    keep_ms bigint, most integer,
    OUT stamp bigint, OUT seq bigint, OUT more boolean, OUT segments integer[]
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
DECLARE
    target       {schema}.{outbox_tick}%ROWTYPE;
    horizon      {schema}.{outbox_tick}%ROWTYPE;
    horizon_time pg_catalog.timestamptz;
    deleted_rows integer := 0;
BEGIN
    more := false;
    segments := '{}';
    IF {schema}.try_lock({outbox_text} || '_prune_lock') THEN
        PERFORM {schema}.{outbox_rotate}(keep_ms);
        target := {schema}.{outbox_forgettable}(keep_ms);
        -- Delete the oldest ticks first. Readers compare consecutive ticks, so there must be no
        -- gap.
        DELETE FROM {schema}.{outbox_tick} AS t WHERE t.stamp IN (
            SELECT n.stamp FROM {schema}.{outbox_tick} AS n
            WHERE n.stamp < target.stamp ORDER BY n.stamp LIMIT most);
        SELECT * INTO STRICT horizon FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
        more := horizon.stamp < target.stamp;
        -- The ids that are kept to detect duplicate appends expire when the horizon passes them.
        horizon_time := to_timestamp((horizon.stamp >> 16) / 1000.0);
        IF horizon.seq_hi > 0 THEN
            DELETE FROM {schema}.{outbox_given} AS g WHERE g.id IN (
                SELECT n.id FROM {schema}.{outbox_given} AS n
                WHERE n.created_at < horizon_time ORDER BY n.created_at LIMIT most);
            GET DIAGNOSTICS deleted_rows = ROW_COUNT;
            more := more OR deleted_rows >= most;
        END IF;
        segments := ARRAY(SELECT i FROM generate_series(0, 15) AS i
            LEFT JOIN {schema}.{outbox_ring} AS r ON r.segment = i
            WHERE i <> pg_sequence_last_value({outbox_segment_text}::regclass)
                AND {schema}.{outbox_occupied}(i) AND {schema}.{outbox_settled}(i, horizon)
            ORDER BY r.after_seq NULLS FIRST, i);
    ELSE
        SELECT * INTO STRICT horizon FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    END IF;
    stamp := horizon.stamp;
    seq := horizon.seq_hi;
END
$body$;

-- Truncates a segment if the horizon sees all its rows. Returns the number of events removed, 0 if
-- the segment must be kept, or NULL if another session holds a conflicting lock.
--
-- It takes ACCESS EXCLUSIVE on this segment only, and waits at most 25 ms, because other queries
-- queue behind the request. With the lock held, no writer of the segment is open or prepared, so
-- the repeated check sees every row.
CREATE OR REPLACE FUNCTION {schema}.{outbox_empty}(segment integer) RETURNS bigint
LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET lock_timeout = '25ms' SET row_security = off AS $body$
DECLARE
    segment_table pg_catalog.text := {schema}.{outbox_leaf}(segment);
    horizon       {schema}.{outbox_tick}%ROWTYPE;
    events        bigint;
BEGIN
    IF NOT {schema}.try_lock({outbox_text} || '_prune_lock') THEN
        RETURN NULL;
    END IF;
    -- Never truncate the segment that receives new events, because the lock would block writers.
    IF segment = pg_sequence_last_value({outbox_segment_text}::regclass) THEN
        RETURN 0;
    END IF;
    SELECT * INTO STRICT horizon FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    IF NOT {schema}.{outbox_settled}(segment, horizon) THEN
        RETURN 0;
    END IF;
    -- Count before locking, to hold the lock briefly. If another row is committed meanwhile, the
    -- second check below fails, so a stale count is never returned.
    events := {schema}.{outbox_count}(segment);
    BEGIN
        EXECUTE format('LOCK TABLE ONLY %s IN ACCESS EXCLUSIVE MODE', segment_table);
    EXCEPTION WHEN lock_not_available THEN
        RETURN NULL;
    END;
    IF NOT {schema}.{outbox_settled}(segment, horizon) THEN
        RETURN 0;
    END IF;
    EXECUTE format('TRUNCATE ONLY %s', segment_table);
    RETURN events;
END
$body$;

-- Returns how many events retention could remove now, and where the horizon would then be. It
-- changes nothing.
CREATE OR REPLACE FUNCTION {schema}.{outbox_prunable}(
    keep_ms bigint, OUT events bigint, OUT stamp bigint, OUT seq bigint
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
DECLARE
    target          {schema}.{outbox_tick}%ROWTYPE := {schema}.{outbox_forgettable}(keep_ms);
    current_segment integer := pg_sequence_last_value({outbox_segment_text}::regclass);
BEGIN
    events := 0;
    FOR segment IN 0..15 LOOP
        IF (segment <> current_segment OR {schema}.{outbox_next_segment}(keep_ms) IS NOT NULL)
            AND {schema}.{outbox_settled}(segment, target)
        THEN
            events := events + {schema}.{outbox_count}(segment);
        END IF;
    END LOOP;
    stamp := target.stamp;
    seq := target.seq_hi;
END
$body$;
