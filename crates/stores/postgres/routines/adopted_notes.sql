-- What an adopted table notes of its rows: see event_ids.sql and moved_keys.sql. Placeholders as in
-- 0001_outbox.sql.

-- mark_event_ids with the rights of the role that adopted the table. `version` changes with the
-- epochs, and is NULL if the ids come from no sequence.
CREATE OR REPLACE FUNCTION {schema}.{outbox_ids}(
    seen bigint, is_repeated boolean,
    OUT problem text, OUT version text, OUT used bigint, OUT used_ms bigint
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
BEGIN
    IF seen IS NULL THEN
        PERFORM {schema}.{outbox_check}(session_user);
    END IF;
    problem := {schema}.mark_event_ids({outbox_text}, seen, is_repeated);
    SELECT a.xmin, m.used, m.used_ms INTO version, used, used_ms FROM {schema}.adopted AS a
        JOIN {schema}.id_mark AS m ON m.outbox = a.outbox WHERE a.outbox = {outbox_text};
END
$body$;

-- Sums up the keys of a tick's rows up to number `most`. The conditions are those of a read. It
-- stops at a million rows, so that a tick after a long pause ends in time.
CREATE OR REPLACE FUNCTION {schema}.{outbox_digest}(
    tick bigint, most bigint, OUT last_seq bigint, OUT events bigint, OUT digest numeric
) LANGUAGE plpgsql VOLATILE SET jit = off SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_bitmapscan = off
{text_settings}
SET search_path = pg_catalog, pg_temp SET row_security = on AS $body$
DECLARE
    p     {schema}.{outbox_tick}%ROWTYPE;
    t     {schema}.{outbox_tick}%ROWTYPE;
    ended pg_catalog.xid8[];
BEGIN
    SELECT * INTO t FROM {schema}.{outbox_tick} AS n WHERE n.stamp = tick;
    SELECT * INTO p FROM {schema}.{outbox_tick} AS n
        WHERE n.stamp < tick ORDER BY n.stamp DESC LIMIT 1;
    IF FOUND AND (SELECT a.columns FROM {schema}.adopted AS a WHERE a.outbox = {outbox_text}) THEN
        ended := {schema}.{outbox_ended}(p, CASE WHEN t.anchor
            THEN '9223372036854775807:9223372036854775807:' ELSE t.snap END);
    END IF;
    SELECT max(k.seq), count(*), sum(hashtextextended(coalesce(k.key, ''), k.seq))
    INTO last_seq, events, digest FROM (
        SELECT l.seq, l.key FROM unnest(ended) AS e (x)
        CROSS JOIN LATERAL (SELECT o.seq, o.key FROM {schema}.{outbox} AS o
            WHERE (o.xid, o.seq) > (e.x, p.floor) AND (o.xid, o.seq) <= (e.x, p.seq_lo)
            ORDER BY o.xid, o.seq LIMIT 1000000) AS l
        UNION ALL
        (SELECT l.seq, l.key FROM {schema}.{outbox} AS l
            WHERE l.seq > p.seq_lo AND l.seq <= least(t.seq_hi, most)
                AND (l.xid IS NULL OR t.anchor OR pg_visible_in_snapshot(l.xid, t.snap))
            ORDER BY l.seq LIMIT 1000000)) AS k;
EXCEPTION WHEN SQLSTATE 'PR010' THEN
    -- A renamed column is not followed yet, so nobody can read the keys.
    NULL;
END
$body$;

-- Ends each tick, before it commits.
--
-- It also keeps running totals. Each row that a tick has seen is either still there or deleted. If
-- the server counts more deletes than that allows, rows were deleted unseen, which src/adopted.rs
-- reports. The server's count is not exact, so the totals begin again after a day.
CREATE OR REPLACE FUNCTION {schema}.{outbox_note}(tick bigint) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = on AS $body$
DECLARE
    problem pg_catalog.text := {schema}.mark_event_ids({outbox_text}, NULL, false);
    deletes bigint;
    d       pg_catalog.record;
    present bigint;
BEGIN
    IF problem IS NOT NULL THEN
        RAISE EXCEPTION '%, then restart the relay', problem USING ERRCODE = 'PR006';
    END IF;
    IF {schema}.is_log_only({outbox_text}) THEN
        RETURN;
    END IF;
    SELECT * INTO d FROM {schema}.{outbox_digest}(tick, NULL);
    IF d.events IS NULL THEN
        RETURN;
    END IF;
    deletes := {schema}.count_deletes({outbox_text});
    INSERT INTO {schema}.key_digest
        SELECT k.outbox, tick, coalesce(d.last_seq, 0), d.events, coalesce(d.digest, 0), k.since,
            k.earlier_deletes, k.seen + d.events, k.unseen + t.seq_hi - p.seq_hi - d.events
        FROM (SELECT n.stamp, n.seq_hi FROM {schema}.{outbox_tick} AS n
            WHERE n.stamp < tick ORDER BY n.stamp DESC LIMIT 1) AS p
        JOIN {schema}.key_digest AS k ON k.outbox = {outbox_text} AND k.stamp = p.stamp
        JOIN {schema}.{outbox_tick} AS t ON t.stamp = tick
        WHERE (k.stamp - k.since) >> 16 < 86400000 AND d.events < 1000000
            -- A lower count means that the statistics were reset, or that they lag for a moment.
            AND (deletes >= k.earlier_deletes OR (tick - k.since) >> 16 < 60000);
    IF NOT FOUND THEN
        -- A large table is not counted. Its highest number is an upper bound for its rows.
        SELECT count(*) INTO present FROM (SELECT FROM {schema}.{outbox} LIMIT 100000) AS l;
        INSERT INTO {schema}.key_digest
            SELECT {outbox_text}, tick, coalesce(d.last_seq, 0), d.events, coalesce(d.digest, 0),
                tick, deletes, CASE WHEN present < 100000 THEN present ELSE t.seq_hi END, 0
            FROM {schema}.{outbox_tick} AS t WHERE t.stamp = tick;
    END IF;
END
$body$;

-- Ends each read, with the ticks that it has finished. Fewer rows prove nothing: the application
-- may delete those that were delivered.
CREATE OR REPLACE FUNCTION {schema}.{outbox_keys}(after_stamp bigint, last_stamp bigint)
RETURNS void LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    changed pg_catalog.record;
BEGIN
    IF last_stamp <= after_stamp OR current_setting('transaction_read_only')::boolean THEN
        RETURN;
    END IF;
    PERFORM {schema}.{outbox_check}(session_user);
    FOR changed IN SELECT k.stamp, d.digest FROM {schema}.key_digest AS k,
            {schema}.{outbox_digest}(k.stamp, k.last_seq) AS d
        WHERE k.outbox = {outbox_text} AND k.stamp > after_stamp AND k.stamp <= last_stamp
            AND d.events = k.events AND d.digest <> k.digest
    LOOP
        UPDATE {schema}.key_digest AS k SET digest = changed.digest
            WHERE k.outbox = {outbox_text} AND k.stamp = changed.stamp
                AND k.digest <> changed.digest;
        CONTINUE WHEN NOT FOUND;
        PERFORM {schema}.request_rewind({outbox_text}, int8send(p.stamp) || int8send(p.seq_hi),
                int8send(t.stamp) || int8send(t.seq_hi))
            FROM {schema}.{outbox_tick} AS t, {schema}.{outbox_tick} AS p
            WHERE t.stamp = changed.stamp AND p.stamp = (
                SELECT max(n.stamp) FROM {schema}.{outbox_tick} AS n WHERE n.stamp < changed.stamp);
    END LOOP;
END
$body$;
