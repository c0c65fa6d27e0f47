-- Retention for one adopted table. It deletes the old ticks (records of batches of committed rows)
-- that every consumer has read. The oldest remaining tick is the "horizon". The rows up to the
-- horizon belong to the application, so they are deleted only if the mapping has "delete": true.
--
-- The placeholder passed_rows tests whether row `l` was committed by the tick in `horizon`.

-- Deletes up to `most` ticks that every consumer has read and that are older than `keep_ms`.
-- Returns the horizon's position, and whether `more` ticks can be deleted. The relay calls
-- NAME_empty for each number in `segments`, which for an ordinary outbox are its table partitions.
-- An adopted table counts as one such partition, number 0, and is listed if it has rows to delete.
CREATE OR REPLACE FUNCTION {schema}.{outbox_prune}(
    keep_ms bigint, most integer,
    OUT stamp bigint, OUT seq bigint, OUT more boolean, OUT segments integer[]
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    target  {schema}.{outbox_tick}%ROWTYPE;
    horizon {schema}.{outbox_tick}%ROWTYPE;
BEGIN
    PERFORM {schema}.{outbox_check}(session_user);
    more := false;
    segments := '{}';
    IF {schema}.try_lock({outbox_text} || '_prune_lock') THEN
        target := {schema}.{outbox_forgettable}(keep_ms);
        -- Delete the oldest ticks first. Reading a tick needs the tick before it, so the remaining
        -- ticks must have no gap.
        DELETE FROM {schema}.{outbox_tick} AS t WHERE t.stamp IN (
            SELECT n.stamp FROM {schema}.{outbox_tick} AS n
            WHERE n.stamp < target.stamp ORDER BY n.stamp LIMIT most);
        SELECT * INTO STRICT horizon FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
        DELETE FROM {schema}.key_digest AS k WHERE k.outbox = {outbox_text}
            AND k.stamp < horizon.stamp;
        more := horizon.stamp < target.stamp;
        IF {deletes} AND EXISTS (SELECT FROM {schema}.{outbox} AS l
            WHERE l.seq <= horizon.seq_hi AND ({passed_rows}))
        THEN
            segments := '{0}';
        END IF;
    ELSE
        SELECT * INTO STRICT horizon FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    END IF;
    stamp := horizon.stamp;
    seq := horizon.seq_hi;
END
$body$;

-- Deletes up to 10,000 rows at or below the horizon, and returns how many; locks only those rows.
-- Raises PR010 if that could run code of another role. It finds the table through the view,
-- because another table can take the name of the adopted one.
CREATE OR REPLACE FUNCTION {schema}.{outbox_empty}(segment integer) RETURNS bigint
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    horizon {schema}.{outbox_tick}%ROWTYPE;
    newest  {schema}.{outbox_tick}%ROWTYPE;
    numbers bigint[];
    deleted bigint;
    problem pg_catalog.text;
BEGIN
    IF NOT {deletes} THEN
        RETURN 0;
    END IF;
    PERFORM {schema}.check_view_exists({outbox_text});
    -- Take the DELETE's table lock now, so that nobody can add a trigger after the check below.
    LOCK TABLE {schema}.{outbox} IN ROW EXCLUSIVE MODE;
    PERFORM {schema}.{outbox_check}(session_user);
    problem := {schema}.find_delete_obstacle({outbox_text});
    IF problem IS NOT NULL THEN
        RAISE EXCEPTION '%', problem USING ERRCODE = 'PR010';
    END IF;
    -- Fail if the sequence was reset. New rows would then have low sequence values, and would be
    -- deleted as if they had been delivered.
    SELECT * INTO STRICT newest FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    PERFORM {schema}.{outbox_audit}(newest);
    SELECT * INTO STRICT horizon FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    numbers := ARRAY(SELECT l.seq FROM {schema}.{outbox} AS l
        WHERE l.seq <= horizon.seq_hi AND ({passed_rows}) ORDER BY l.seq LIMIT 10000);
    EXECUTE (SELECT format('DELETE FROM %s AS o WHERE o.%s::bigint = ANY ($1)', n.source, n.seq)
        FROM {schema}.find_numbering({outbox_text}) AS n) USING numbers;
    GET DIAGNOSTICS deleted = ROW_COUNT;
    RETURN deleted;
END
$body$;

-- Returns how many rows a retention of `keep_ms` would delete, and where the horizon would be.
CREATE OR REPLACE FUNCTION {schema}.{outbox_prunable}(
    keep_ms bigint, OUT events bigint, OUT stamp bigint, OUT seq bigint
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    horizon {schema}.{outbox_tick}%ROWTYPE := {schema}.{outbox_forgettable}(keep_ms);
BEGIN
    PERFORM {schema}.{outbox_check}(session_user);
    SELECT count(*) INTO events FROM {schema}.{outbox} AS l
        WHERE {deletes} AND l.seq <= horizon.seq_hi AND ({passed_rows});
    stamp := horizon.stamp;
    seq := horizon.seq_hi;
END
$body$;
