-- Finds which events of one outbox or adopted table retention may delete. Events are grouped by
-- ticks: stored snapshots, ordered by their column `stamp`. Each consumer stores its progress as
-- one checkpoint for each feed partition, or under the partition 'wal' if it reads the WAL.

-- Returns the stamp of the newest tick whose events every consumer has received. Returns the oldest
-- tick's stamp if there is no such tick or a consumer must read again, and NULL without consumers.
CREATE OR REPLACE FUNCTION {schema}.{outbox_passed}() RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    slowest_stamp bigint;
    slowest_seq   bigint;
    passed        bigint;
    passed_in_wal bigint;
    oldest        bigint :=
        (SELECT t.stamp FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1);
BEGIN
    IF EXISTS (SELECT FROM {schema}.rewind AS w WHERE w.outbox = {outbox_text}) THEN
        RETURN oldest;
    END IF;
    -- Find the lowest checkpoint in any unfinished partition. A missing checkpoint counts as 0 and
    -- retains everything. The exception is a partition split from an older one (b) that is still
    -- being read: the older partition's checkpoint protects the events of both.
    SELECT p.stamp, p.seq INTO slowest_stamp, slowest_seq
    FROM (SELECT DISTINCT consumer FROM {schema}.checkpoint
        WHERE outbox = {outbox_text} AND partition <> 'wal') AS k
    CROSS JOIN (SELECT number, partitions,
            lag(partitions) OVER w AS before, lead(after_stamp) OVER w AS ends_at
        FROM {schema}.generation WHERE outbox = {outbox_text} WINDOW w AS (ORDER BY number)) AS g
    CROSS JOIN LATERAL generate_series(0, g.partitions - 1) AS i
    LEFT JOIN {schema}.checkpoint AS c ON c.outbox = {outbox_text} AND c.consumer = k.consumer
        AND c.partition = i || '/' || g.partitions
    LEFT JOIN {schema}.checkpoint AS b ON b.outbox = {outbox_text} AND b.consumer = k.consumer
        AND b.partition = i % g.before || '/' || g.before
    CROSS JOIN LATERAL (SELECT
        ('x' || encode(substring(c.position FROM 1 FOR 8), 'hex'))::bit(64)::bigint AS stamp,
        ('x' || encode(substring(c.position FROM 9 FOR 8), 'hex'))::bit(64)::bigint AS seq) AS at
    CROSS JOIN LATERAL (SELECT CASE WHEN at.stamp IS NULL THEN 0
            WHEN at.stamp > g.ends_at THEN g.ends_at + 1 ELSE at.stamp END AS stamp,
        CASE WHEN at.stamp IS NULL OR at.stamp > g.ends_at THEN 0 ELSE at.seq END AS seq) AS p
    WHERE NOT coalesce(c.ended, false)
        AND (c.position IS NOT NULL OR g.before IS NULL OR coalesce(b.ended, false))
    ORDER BY p.stamp, p.seq LIMIT 1;
    -- Round the lowest checkpoint down to a completely read tick. If none was found, all consumers
    -- read the WAL, or there is no consumer.
    IF FOUND THEN
        SELECT t.stamp INTO passed FROM {schema}.{outbox_tick} AS t
            WHERE t.stamp <= slowest_stamp
                AND (t.stamp < slowest_stamp OR slowest_seq > 0 AND t.seq_hi = slowest_seq)
            ORDER BY t.stamp DESC LIMIT 1;
        passed := coalesce(passed, oldest);
    END IF;
    IF NOT EXISTS (SELECT FROM {schema}.checkpoint AS c
        WHERE c.outbox = {outbox_text} AND c.partition = 'wal')
    THEN
        RETURN passed;
    END IF;
    -- A WAL consumer stores a snapshot whose visible rows it has all received. If that snapshot
    -- sees the transaction that created a tick (`own`), the tick's events were received too. A
    -- missing snapshot retains everything. So does one ahead of this cluster's ids, as after a
    -- restore.
    SELECT min(coalesce(t.stamp, oldest)) INTO passed_in_wal
    FROM {schema}.checkpoint AS c
    LEFT JOIN {schema}.hook_list_log_bases({outbox_text}) AS b ON b.consumer = c.consumer
        AND pg_snapshot_xmax(b.snapshot) <= pg_snapshot_xmax(pg_current_snapshot())
    LEFT JOIN LATERAL (SELECT t.stamp FROM {schema}.{outbox_tick} AS t
        WHERE t.system = b.system AND t.own < pg_snapshot_xmax(b.snapshot)
            AND pg_visible_in_snapshot(t.own, b.snapshot)
        ORDER BY t.own DESC LIMIT 1) AS t ON true
    WHERE c.outbox = {outbox_text} AND c.partition = 'wal';
    RETURN least(passed, passed_in_wal);
END
$body$;

-- Returns the newest tick that all consumers have finished and that is at least keep_ms old, or
-- else the oldest tick. Events are older than their tick, so all events up to it may be deleted.
--
-- It is always the oldest tick while a parked dead letter lacks its content, because its event is
-- over the size limit. A relay writes that dead letter before its checkpoint, so the checkpoints
-- are read first.
CREATE OR REPLACE FUNCTION {schema}.{outbox_forgettable}(keep_ms bigint)
RETURNS {schema}.{outbox_tick}
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    passed    bigint := {schema}.{outbox_passed}();
    cutoff_ms bigint := floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint - keep_ms;
    target    {schema}.{outbox_tick}%ROWTYPE;
BEGIN
    IF EXISTS (SELECT FROM {schema}.dead_letter AS d WHERE d.outbox = {outbox_text}
        AND d.state = 'parked' AND left(d.malformed, 19) = '[letters.oversize] ')
    THEN
        passed := NULL;
    END IF;
    SELECT * INTO target FROM {schema}.{outbox_tick} AS t
        WHERE t.stamp <= passed AND t.stamp < (greatest(cutoff_ms, 0) + 1) << 16
        ORDER BY t.stamp DESC LIMIT 1;
    IF NOT FOUND THEN
        SELECT * INTO STRICT target FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    END IF;
    RETURN target;
END
$body$;
