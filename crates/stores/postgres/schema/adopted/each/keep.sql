-- Saves the rows that the application deletes from one adopted table into NAME_kept, in the
-- application's own transaction. So every snapshot sees a row in one of the two tables, with the
-- same transaction id and number. The outbox's view reads both.
--
-- Invariants:
--
-- - A row is left out only if retention has passed it: its number is at most that of the oldest
--   tick (the "horizon"), and it was written before that tick. So is a row without a number, which
--   has no place in the feed.
-- - Whatever a migration has done to the table, these functions raise no error. They wait for no
--   lock that a relay takes, and read no table that the application's transactions write.

-- Saves one row, whose xmin is `written`, and returns whether it had to. Only the reads are in a
-- block with an EXCEPTION clause, because a write there would use up a subtransaction id for each
-- row.
CREATE OR REPLACE FUNCTION {schema}.{outbox_save}(deleted anyelement, written xid) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET plan_cache_mode = force_generic_plan
{text_settings}
SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    passed_seq bigint;
    event      pg_catalog.record;
    is_mapped  boolean := false;
BEGIN
    BEGIN
        -- An application that deletes a row in the transaction that inserted it skips this query.
        IF NOT {schema}.may_be_newer_version(written, pg_current_xact_id()) THEN
            SELECT CASE WHEN t.xmin = t.own::xid AND NOT
                    {schema}.may_be_newer_version(written, pg_snapshot_xmin(t.snap))
                THEN t.seq_hi END INTO passed_seq
            FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
        END IF;
        SELECT r.*, {schema}.{outbox_row_id}(deleted) AS id_number, m.source INTO event
        FROM {schema}.{outbox_row}(deleted) AS r,
            (SELECT {schema}.find_fitting_table({outbox_text})) AS m (source)
        WHERE m.source IS NULL OR coalesce(r.seq > passed_seq, r.seq IS NOT NULL);
        IF NOT FOUND THEN
            RETURN false;
        END IF;
        is_mapped := event.source IS NOT NULL;
    EXCEPTION WHEN OTHERS THEN
        NULL;
    END;
    IF is_mapped THEN
        INSERT INTO {schema}.{outbox_kept} VALUES (event.xid, event.seq, event.created_at, event.id,
            event.key, event.topic, event.type, event.content_type, event.headers, event.payload,
            event.id_number, written);
        RETURN true;
    END IF;
    INSERT INTO {schema}.{outbox_kept} (xid, seq, written, unmapped)
        SELECT u.xid, u.seq, written, u.unmapped
        FROM {schema}.describe_unmapped_row({outbox_text}, deleted) AS u
        WHERE coalesce(u.seq > passed_seq, u.seq IS NOT NULL);
    RETURN FOUND;
END
$body$;

-- The function of all triggers that adopted/triggers.sql creates. It runs with the rights of the
-- role that adopted the table, so the application needs no further privilege.
CREATE OR REPLACE FUNCTION {schema}.{outbox_keep}() RETURNS trigger
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    -- An assignment costs less than a PERFORM.
    unused boolean;
BEGIN
    IF TG_OP = 'DELETE' THEN
        -- NAME_empty sets postrider.pruning while retention deletes rows.
        unused := CASE WHEN current_setting('postrider.pruning', true)
                IS DISTINCT FROM {schema_text} || '.' || {outbox_text}
            THEN {schema}.{outbox_save}(OLD, OLD.xmin) END;
        RETURN NULL;
    END IF;
    BEGIN
        PERFORM {schema}.preserve_row_numbers(TG_RELID, TG_WHEN = 'AFTER');
        IF TG_WHEN = 'BEFORE' THEN
            PERFORM {schema}.save_truncated_rows({outbox_text}, TG_RELID);
        END IF;
    EXCEPTION WHEN OTHERS THEN
        RAISE WARNING 'outbox "%" may lose the undelivered rows of %: %', {outbox_text},
            TG_RELID::regclass, SQLERRM;
    END;
    RETURN NULL;
END
$body$;

-- Raises PR006 if a kept row and another row have the same number, from just below `head` on.
-- Readers would skip one of them. No other check sees a reset of the sequence that happened while
-- the rows before it were pending, and that the sequence has made up for since.
CREATE OR REPLACE FUNCTION {schema}.{outbox_check_kept}(head bigint) RETURNS void
LANGUAGE plpgsql VOLATILE SET jit = off SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_bitmapscan = off
{text_settings}
SET search_path = pg_catalog, pg_temp SET row_security = on AS $body$
BEGIN
    IF NOT EXISTS (SELECT FROM {schema}.{outbox_kept} AS k WHERE k.seq > head - 100) THEN
        RETURN;
    END IF;
    -- The view shows a row once if it is in both tables, so the second count finds different rows.
    PERFORM FROM (SELECT n.seq FROM (SELECT r.seq, r.is_kept FROM {schema}.{outbox_rows} AS r
            WHERE r.seq > head - 100 ORDER BY r.seq LIMIT 100000) AS n
        GROUP BY n.seq HAVING count(*) > 1 AND bool_or(n.is_kept) OFFSET 0) AS d
    WHERE (SELECT count(*) FROM {schema}.{outbox} AS l WHERE l.seq = d.seq) > 1 LIMIT 1;
    IF FOUND THEN
        RAISE EXCEPTION 'the sequence of outbox "%" was reset, so new rows have the numbers of'
            ' deleted ones; as its owner, run `postrider init`, then restart the relay',
            {outbox_text} USING ERRCODE = 'PR006';
    END IF;
END
$body$;
