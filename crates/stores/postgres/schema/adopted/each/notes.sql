-- Detects changes to one adopted table that could lose events: reused ids and updated keys.
--
-- A tick is a batch of newly committed rows. Each tick stores a checksum of its rows' keys, and
-- reads verify it. A key determines its event's partition of the feed, so an updated key can move
-- the event to a partition whose reader has already passed it (see outbox/shared/moved_keys.sql).

-- Lets a relay call mark_event_ids (adopted/event_ids.sql), the check for reused ids, with the
-- rights of the role that adopted the table. `version` changes whenever the way to derive UUIDs
-- from ids does. It is NULL if no sequence fills the ids.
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

-- Returns the last sequence value, the count and the key checksum of a tick's rows, up to the
-- sequence value `most`. It must select the same rows as NAME_read. Each scan stops at a million
-- rows, so that the first tick after a long pause does not time out.
CREATE OR REPLACE FUNCTION {schema}.{outbox_digest}(
    tick bigint, most bigint, OUT last_seq bigint, OUT events bigint, OUT digest numeric
) LANGUAGE plpgsql VOLATILE SET jit = off SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_bitmapscan = off
{text_settings}
SET search_path = pg_catalog, pg_temp SET row_security = on AS $body$
DECLARE
    previous   {schema}.{outbox_tick}%ROWTYPE;
    this_tick  {schema}.{outbox_tick}%ROWTYPE;
    ended_xids pg_catalog.xid8[];
BEGIN
    SELECT * INTO this_tick FROM {schema}.{outbox_tick} AS n WHERE n.stamp = tick;
    SELECT * INTO previous FROM {schema}.{outbox_tick} AS n
        WHERE n.stamp < tick ORDER BY n.stamp DESC LIMIT 1;
    IF FOUND AND (SELECT a.columns FROM {schema}.adopted AS a WHERE a.outbox = {outbox_text}) THEN
        ended_xids := {schema}.{outbox_ended}(previous, CASE WHEN this_tick.anchor
            THEN '9223372036854775807:9223372036854775807:' ELSE this_tick.snap END);
    END IF;
    SELECT max(k.seq), count(*), sum(hashtextextended(coalesce(k.key, ''), k.seq))
    INTO last_seq, events, digest FROM (
        SELECT l.seq, l.key FROM unnest(ended_xids) AS e (x)
        CROSS JOIN LATERAL (SELECT o.seq, o.key FROM {schema}.{outbox} AS o
            WHERE (o.xid, o.seq) > (e.x, previous.floor)
                AND (o.xid, o.seq) <= (e.x, previous.seq_lo)
            ORDER BY o.xid, o.seq LIMIT 1000000) AS l
        UNION ALL
        (SELECT l.seq, l.key FROM {schema}.{outbox} AS l
            WHERE l.seq > previous.seq_lo AND l.seq <= least(this_tick.seq_hi, most)
                AND (l.xid IS NULL OR this_tick.anchor
                    OR pg_visible_in_snapshot(l.xid, this_tick.snap))
            ORDER BY l.seq LIMIT 1000000)) AS k;
EXCEPTION WHEN SQLSTATE 'PR010' THEN
    -- The view cannot read the keys until it is adapted to a renamed column. Return NULLs.
    NULL;
END
$body$;

-- Checks for reused ids and numbers, and stores a new tick's checksum. It runs in the tick's
-- transaction.
CREATE OR REPLACE FUNCTION {schema}.{outbox_note}(tick bigint) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = on AS $body$
DECLARE
    problem pg_catalog.text := {schema}.mark_event_ids({outbox_text}, NULL, false);
BEGIN
    IF problem IS NOT NULL THEN
        RAISE EXCEPTION '%, then restart the relay', problem USING ERRCODE = 'PR006';
    END IF;
    IF {schema}.is_log_only({outbox_text}) THEN
        RETURN;
    END IF;
    PERFORM {schema}.{outbox_check_kept}((SELECT t.seq_hi FROM {schema}.{outbox_tick} AS t
        WHERE t.stamp < tick ORDER BY t.stamp DESC LIMIT 1));
    INSERT INTO {schema}.key_digest (outbox, stamp, last_seq, events, digest)
        SELECT {outbox_text}, tick, coalesce(d.last_seq, 0), d.events, coalesce(d.digest, 0)
        FROM {schema}.{outbox_digest}(tick, NULL) AS d WHERE d.events IS NOT NULL;
END
$body$;

-- Verifies the checksums of the ticks that a read has just completed. If a key was updated, it
-- requests that consumers read that tick again. A tick whose row count has changed is skipped,
-- because the application may drop a partition.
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
