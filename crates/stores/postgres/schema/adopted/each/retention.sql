-- Retention for one adopted table. It deletes the old ticks (records of batches of committed rows)
-- that every consumer has read. The oldest remaining tick is the "horizon". The kept rows up to
-- the horizon are deleted. Those in the table belong to the application, so they are deleted only
-- if the mapping has "delete": true.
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
        IF EXISTS (SELECT FROM {schema}.{outbox_rows} AS l
            WHERE (l.is_kept OR {deletes}) AND l.seq <= horizon.seq_hi AND ({passed_rows}))
        THEN
            segments := '{0}';
        END IF;
        more := {schema}.prune_unticked_rows({outbox_text}, keep_ms, most) = most OR more;
        PERFORM {schema}.complete_keep_triggers({outbox_text});
    ELSE
        SELECT * INTO STRICT horizon FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    END IF;
    stamp := horizon.stamp;
    seq := horizon.seq_hi;
END
$body$;

-- Deletes up to 10,000 kept rows and as many rows of the table, at or below the horizon. Returns
-- how many, and locks only those rows. Raises PR010 if it has deleted nothing because that could
-- run code of another role. It finds the table through the view, because another table can take the
-- name of the adopted one.
CREATE OR REPLACE FUNCTION {schema}.{outbox_empty}(segment integer) RETURNS bigint
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    horizon   {schema}.{outbox_tick}%ROWTYPE;
    newest    {schema}.{outbox_tick}%ROWTYPE;
    numbers   bigint[];
    kept_rows bigint;
    own_rows  bigint;
    problem   pg_catalog.text;
BEGIN
    PERFORM {schema}.check_view_exists({outbox_text});
    IF {deletes} THEN
        -- Take the DELETE's table lock now, so that nobody can add a trigger after the check below.
        LOCK TABLE {schema}.{outbox} IN ROW EXCLUSIVE MODE;
    END IF;
    PERFORM {schema}.{outbox_check}(session_user);
    problem := {schema}.find_delete_obstacle({outbox_text});
    -- Fail if the sequence was reset. New rows would then have low sequence values, and would be
    -- deleted as if they had been delivered.
    SELECT * INTO STRICT newest FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    PERFORM {schema}.{outbox_audit}(newest);
    SELECT * INTO STRICT horizon FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    DELETE FROM {schema}.{outbox_kept} AS k WHERE k.ctid = ANY (ARRAY(
        SELECT l.ctid FROM {schema}.{outbox_kept} AS l
        WHERE l.seq <= horizon.seq_hi AND ({passed_rows}) ORDER BY l.seq LIMIT 10000));
    GET DIAGNOSTICS kept_rows = ROW_COUNT;
    IF problem IS NOT NULL AND kept_rows = 0 THEN
        RAISE EXCEPTION '%', problem USING ERRCODE = 'PR010';
    ELSIF problem IS NOT NULL OR NOT {deletes} THEN
        RETURN kept_rows;
    END IF;
    numbers := ARRAY(SELECT l.seq FROM {schema}.{outbox_rows} AS l
        WHERE NOT l.is_kept AND l.seq <= horizon.seq_hi AND ({passed_rows})
        ORDER BY l.seq LIMIT 10000);
    -- This setting tells the outbox's trigger not to keep these rows.
    PERFORM set_config('postrider.pruning', {schema_text} || '.' || {outbox_text}, true);
    EXECUTE format('DELETE FROM %s AS o WHERE o.%I::bigint = ANY ($1)',
        ({schema}.find_adopted({outbox_text})).source,
        ({schema}.find_number_columns({outbox_text})).seq) USING numbers;
    GET DIAGNOSTICS own_rows = ROW_COUNT;
    PERFORM set_config('postrider.pruning', '', true);
    RETURN kept_rows + own_rows;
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
    SELECT count(*) INTO events FROM {schema}.{outbox_rows} AS l
        WHERE (l.is_kept OR {deletes}) AND l.seq <= horizon.seq_hi AND ({passed_rows});
    stamp := horizon.stamp;
    seq := horizon.seq_hi;
END
$body$;
