-- Retention of an adopted table. The feed forgets what every consumer has passed and is old enough:
-- its ticks. Rows are the application's: they are deleted only where the mapping says "delete".
-- Placeholders as in 0001_outbox.sql; {passed_rows} is true for a row l up to tick h.

-- Raises PR010 if the mapping no longer fits, or row security can hide rows in a session of
-- `login`. Ticks, reads and retention call it first. The lock reaches the table, and keeps its
-- columns and policies until the transaction ends.
CREATE OR REPLACE FUNCTION {schema}.{outbox_check}(login name, for_tick boolean) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' AND login IS NOT NULL THEN
        -- An older snapshot would not show a new policy or trigger.
        RAISE EXCEPTION 'outbox "%" needs a READ COMMITTED transaction', {outbox_text}
            USING ERRCODE = 'invalid_transaction_state';
    END IF;
    PERFORM {schema}.check_view_exists({outbox_text});
    LOCK TABLE {schema}.{outbox} IN ACCESS SHARE MODE;
    PERFORM {schema}.check_mapped_columns({outbox_text}, for_tick);
    PERFORM {schema}.check_row_security({outbox_text}, login);
    -- The callers run with row security on, for the table's policy. This fails if it hides ours.
    PERFORM FROM {schema}.{outbox_tick}, {schema}.generation, {schema}.adopted WHERE false;
END
$body$;

-- The same for all but ticks, with the owner's rights.
CREATE OR REPLACE FUNCTION {schema}.{outbox_check}(login name) RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
BEGIN
    PERFORM {schema}.{outbox_check}(login, false);
END
$body$;

-- As an ordinary outbox's prune; segment 0 stands for rows that can be deleted.
CREATE OR REPLACE FUNCTION {schema}.{outbox_prune}(
    keep_ms bigint, most integer,
    OUT stamp bigint, OUT seq bigint, OUT more boolean, OUT segments integer[]
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    target {schema}.{outbox_tick}%ROWTYPE;
    h      {schema}.{outbox_tick}%ROWTYPE;
BEGIN
    PERFORM {schema}.{outbox_check}(session_user);
    more := false;
    segments := '{}';
    IF {schema}.try_lock({outbox_text} || '_prune_lock') THEN
        target := {schema}.{outbox_forgettable}(keep_ms);
        -- The oldest first: what is left is a whole chain, whenever somebody looks.
        DELETE FROM {schema}.{outbox_tick} AS t WHERE t.stamp IN (
            SELECT n.stamp FROM {schema}.{outbox_tick} AS n
            WHERE n.stamp < target.stamp ORDER BY n.stamp LIMIT most);
        SELECT * INTO STRICT h FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
        DELETE FROM {schema}.key_digest AS k WHERE k.outbox = {outbox_text} AND k.stamp < h.stamp;
        more := h.stamp < target.stamp;
        IF {deletes} AND EXISTS (SELECT FROM {schema}.{outbox} AS l
            WHERE l.seq <= h.seq_hi AND ({passed_rows}))
        THEN
            segments := '{0}';
        END IF;
    ELSE
        SELECT * INTO STRICT h FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    END IF;
    stamp := h.stamp;
    seq := h.seq_hi;
END
$body$;

-- Deletes up to 10,000 rows at or below the horizon, and returns how many; locks only those rows.
-- Raises PR010 if that could run code of another role. It finds the table through the view,
-- because another table can take the name of the adopted one.
CREATE OR REPLACE FUNCTION {schema}.{outbox_empty}(segment integer) RETURNS bigint
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    h       {schema}.{outbox_tick}%ROWTYPE;
    numbers bigint[];
    deleted bigint;
    problem pg_catalog.text;
BEGIN
    IF NOT {deletes} THEN
        RETURN 0;
    END IF;
    PERFORM {schema}.check_view_exists({outbox_text});
    -- The lock of a DELETE, taken early: nobody can add a trigger after the check.
    LOCK TABLE {schema}.{outbox} IN ROW EXCLUSIVE MODE;
    PERFORM {schema}.{outbox_check}(session_user);
    problem := {schema}.find_delete_obstacle({outbox_text});
    IF problem IS NOT NULL THEN
        RAISE EXCEPTION '%', problem USING ERRCODE = 'PR010';
    END IF;
    -- A new row with an old number looks as if it was delivered.
    SELECT * INTO STRICT h FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    PERFORM {schema}.{outbox_audit}(h);
    SELECT * INTO STRICT h FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    numbers := ARRAY(SELECT l.seq FROM {schema}.{outbox} AS l
        WHERE l.seq <= h.seq_hi AND ({passed_rows}) ORDER BY l.seq LIMIT 10000);
    EXECUTE (SELECT format('DELETE FROM %s AS o WHERE o.%s::bigint = ANY ($1)', n.source, n.seq)
        FROM {schema}.find_numbering({outbox_text}) AS n) USING numbers;
    GET DIAGNOSTICS deleted = ROW_COUNT;
    RETURN deleted;
END
$body$;

-- How many rows the next calls would delete, and the present horizon.
CREATE OR REPLACE FUNCTION {schema}.{outbox_prunable}(
    keep_ms bigint, OUT events bigint, OUT stamp bigint, OUT seq bigint
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    h {schema}.{outbox_tick}%ROWTYPE := {schema}.{outbox_forgettable}(keep_ms);
BEGIN
    PERFORM {schema}.{outbox_check}(session_user);
    SELECT count(*) INTO events FROM {schema}.{outbox} AS l
        WHERE {deletes} AND l.seq <= h.seq_hi AND ({passed_rows});
    SELECT t.stamp, t.seq_hi INTO STRICT stamp, seq
        FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
END
$body$;
