-- The inbox lets a receiver handle each event once, by recording the ids that it has handled. These
-- functions serve applications in any language. The Rust library (src/inbox.rs) writes the same
-- rows.
--
-- They run with the caller's rights, so row security policies on the tables apply.

-- Records that `consumer` handles the event, and returns whether this is the first time. Call it in
-- the handler's transaction. It waits for another open transaction that has recorded the same id.
--
-- Errors: invalid_parameter_value (22023) without an id, or unless `consumer` has 1 to 255 bytes.
CREATE OR REPLACE FUNCTION {schema}.first_time(consumer text, id uuid) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF id IS NULL OR (octet_length(consumer) BETWEEN 1 AND 255) IS NOT TRUE THEN
        RAISE EXCEPTION 'pass a consumer of 1 to 255 bytes, and the event''s id as a UUID'
            ' [inbox.invalid]' USING ERRCODE = 'invalid_parameter_value';
    END IF;
    INSERT INTO {schema}.inbox (consumer, id) VALUES (consumer, id) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END
$body$;

-- The same for an id as text.
CREATE OR REPLACE FUNCTION {schema}.first_time(consumer text, id text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN {schema}.first_time(consumer,
        substring(id COLLATE "C" FROM '^[0-9A-Fa-f]{4}(?:-?[0-9A-Fa-f]{4}){7}$')::uuid);
END
$body$;

-- Deletes up to `max` of a consumer's ids that are older than `older_than`, and returns how many.
-- An event that arrives again after that is handled again.
--
-- Errors: invalid_parameter_value (22023) for a NULL, a negative age, or a `max` below 1.
CREATE OR REPLACE FUNCTION {schema}.prune_inbox(
    consumer text, older_than interval DEFAULT '14 days', max bigint DEFAULT 10000
) RETURNS bigint LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    cutoff  pg_catalog.timestamptz := clock_timestamp() - older_than;
    deleted bigint;
BEGIN
    IF (consumer <> '' AND older_than >= interval '0' AND max > 0) IS NOT TRUE THEN
        RAISE EXCEPTION 'pass a consumer, an age that is not negative, and a limit of at least 1'
            ' [inbox.invalid]' USING ERRCODE = 'invalid_parameter_value';
    END IF;
    DELETE FROM {schema}.inbox AS i WHERE (i.consumer, i.id) IN (
        SELECT o.consumer, o.id FROM {schema}.inbox AS o
        WHERE o.consumer = prune_inbox.consumer AND o.seen_at < cutoff
        ORDER BY o.seen_at LIMIT max);
    GET DIAGNOSTICS deleted = ROW_COUNT;
    RETURN deleted;
END
$body$;

-- Returns the cursor that `consumer` has saved for the HTTP feed, or an empty text.
CREATE OR REPLACE FUNCTION {schema}.read_inbox_cursor(consumer text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN coalesce((SELECT c.feed_cursor FROM {schema}.inbox_cursor AS c
        WHERE c.consumer = read_inbox_cursor.consumer), '');
END
$body$;

-- Saves `next` as the position of `consumer` in the HTTP feed, unless another reader has changed it
-- from `previous`. Returns whether it saved. Call it first in the handler's transaction, so that
-- its row lock makes other readers wait instead of handling the same events.
CREATE OR REPLACE FUNCTION {schema}.save_inbox_cursor(consumer text, next text, previous text)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    INSERT INTO {schema}.inbox_cursor AS c VALUES (consumer, save_inbox_cursor.next)
        ON CONFLICT ON CONSTRAINT inbox_cursor_of_a_consumer
        DO UPDATE SET feed_cursor = excluded.feed_cursor WHERE c.feed_cursor = previous;
    RETURN FOUND;
END
$body$;
