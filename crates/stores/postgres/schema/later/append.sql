-- Appends and cancels "events for later", which wait in the table NAME_later until a given time.
-- due.sql then moves them into the outbox.
--
-- Invariant: a waiting event's id is reserved in NAME_given, the table that detects duplicate ids.
-- Its created_at there is infinity, so that retention keeps it. To avoid deadlocks, moving and
-- cancelling both lock the event's row before its reservation.

-- Advances the sequence of NAME_later past the existing rows, after the table was copied without
-- its sequence value. It holds no lock when it returns.
CREATE OR REPLACE FUNCTION {schema}.{outbox_resume_later}() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    highest_number bigint := (SELECT max(l.number) FROM {schema}.{outbox_later} AS l);
BEGIN
    IF highest_number IS NOT NULL THEN
        -- Only the first of two concurrent writers may call setval. The second could otherwise set
        -- the sequence back after the first has used it.
        LOCK TABLE {schema}.{outbox_later_lock} IN SHARE UPDATE EXCLUSIVE MODE;
        PERFORM setval({outbox_later_seq_text}::regclass, highest_number)
            WHERE pg_sequence_last_value({outbox_later_seq_text}::regclass) IS NULL;
    END IF;
    -- Roll this block back to release the lock before the caller commits. setval is not undone.
    RAISE SQLSTATE 'PR000';
EXCEPTION WHEN SQLSTATE 'PR000' THEN
    NULL;
END
$body$;

-- Stores one event for later and returns its id. It does not lock the event's key, because the
-- order among that key's events is decided only when the event moves into the outbox.
CREATE OR REPLACE FUNCTION {schema}.{outbox_append_later}(
    not_before timestamptz, id uuid, key text, topic text, type text, content_type text,
    headers json, bytes bytea, on_duplicate text
) RETURNS uuid LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    event_id pg_catalog.uuid := coalesce(id, {schema}.uuid7());
BEGIN
    IF (not_before BETWEEN '1970-01-01 00:00Z' AND '9999-12-31 23:59:59.999Z') IS NOT TRUE THEN
        RAISE EXCEPTION 'not_before is %; pass a time in the years 1970 to 9999 [append.invalid]',
            coalesce(not_before::text, 'NULL') USING ERRCODE = 'invalid_parameter_value';
    END IF;
    INSERT INTO {schema}.{outbox_given} (id, writer, created_at)
        SELECT event_id, {schema}.calling_role(), 'infinity'
        WHERE on_duplicate IN ('fail', 'ignore')
        ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        IF NOT {schema}.{outbox_claim_one}(event_id, on_duplicate) THEN
            RETURN event_id;
        END IF;
        -- The conflicting reservation was deleted meanwhile, and NAME_claim_one has made a new one.
        -- Protect that reservation from retention too.
        UPDATE {schema}.{outbox_given} AS g SET created_at = 'infinity' WHERE g.id = event_id;
    END IF;
    IF pg_sequence_last_value({outbox_later_seq_text}::regclass) IS NULL THEN
        PERFORM {schema}.{outbox_resume_later}();
    END IF;
    INSERT INTO {schema}.{outbox_later}
        (not_before, id, key, topic, type, content_type, headers, payload)
    SELECT not_before, event_id, key, topic, type, content_type, headers, {payload_in}
    FROM (SELECT bytes) AS e (payload);
    RETURN event_id;
END
$body$;

-- Appends a batch of events, given as parallel arrays, and returns their ids. Each event waits
-- until its entry in `times`. If that entry is NULL, the event is appended at once.
CREATE OR REPLACE FUNCTION {schema}.{outbox_append_all_at}(
    ids uuid[], given boolean[], keys text[], topics text[], types text[], content_types text[],
    headers text[], payloads bytea[], on_duplicate text, times timestamptz[]
) RETURNS uuid[] LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF cardinality(keys) > 100000 THEN
        RAISE EXCEPTION 'cannot append % events in one call; the limit is 100000, so append them'
            ' in several calls [append.invalid]',
            cardinality(keys) USING ERRCODE = 'invalid_parameter_value';
    END IF;
    PERFORM {schema}.{outbox_lock_keys}(
        ARRAY(SELECT e.key FROM unnest(keys, times) AS e (key, due) WHERE e.due IS NULL));
    -- Without a join, unnest returns rows in array order, so the events are appended in that order.
    RETURN ARRAY(SELECT CASE WHEN e.due IS NULL
            THEN {schema}.{outbox_append_one}(coalesce(e.id, {schema}.uuid7()),
                coalesce(e.given, e.id IS NOT NULL), e.key, e.topic, e.type, e.content_type,
                e.headers::json, e.payload, on_duplicate)
            ELSE {schema}.{outbox_append_later}(e.due, e.id, e.key, e.topic, e.type,
                e.content_type, e.headers::json, e.payload, on_duplicate) END
        FROM unnest(ids, given, keys, topics, types, content_types, headers, payloads, times)
            AS e (id, given, key, topic, type, content_type, headers, payload, due));
END
$body$;

-- cancel(id) RETURNS boolean
--
-- Removes a waiting event in the caller's transaction, and frees its id. `id` is a UUID or its
-- text. Returns false if no such event waits. Each outbox has it as `NAME_cancel`.
--
-- Errors: PR007 for another role's event; invalid_parameter_value (22023) if `id` is no UUID.
DO $do$
DECLARE
    form pg_catalog.record;
BEGIN
    FOR form IN SELECT n.name, type FROM unnest(ARRAY['uuid', 'text']) AS type,
        (SELECT {outbox_text} || '_cancel' UNION ALL SELECT 'cancel' WHERE {outbox_text} = 'outbox')
            AS n (name)
    LOOP
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text} || '.'
            || quote_ident(form.name) || '(id ' || form.type || $text$) RETURNS boolean
            LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
            SET enable_seqscan = off SET jit = off SET row_security = off AS $body$
            DECLARE
                event_id pg_catalog.uuid;
                author   pg_catalog.regrole;
            BEGIN
                IF (id::text COLLATE "C" ~* '^([0-9a-f]{4}-?){7}[0-9a-f]{4}$') IS NOT TRUE THEN
                    RAISE EXCEPTION 'cannot cancel: the id is not a UUID; pass the one that the'
                        ' append returned [append.invalid]'
                        USING ERRCODE = 'invalid_parameter_value';
                END IF;
                event_id := id::uuid;
                DELETE FROM {schema}.{outbox_later} AS l WHERE l.id = event_id;
                IF NOT FOUND THEN
                    RETURN false;
                END IF;
                DELETE FROM {schema}.{outbox_given} AS g WHERE g.id = event_id
                    RETURNING to_regrole(quote_ident(g.writer)) INTO author;
                -- Refuse to cancel another role's event. This must be an error, because returning
                -- false would tell the caller that the event no longer waits.
                IF NOT (pg_has_role({schema}.calling_role(), author::oid, 'USAGE')
                    OR pg_has_role({schema}.calling_role(), current_user, 'USAGE')
                    OR {schema}.is_allowed({outbox_text}, 'shared_ids'))
                THEN
                    RAISE EXCEPTION USING ERRCODE = 'PR007', MESSAGE = format(
                        'cannot cancel event %s: another role appended it; cancel it as that role,'
                        ' or as the owner run SELECT %I.allow(%L, ''shared_ids'') [append.invalid]',
                        event_id, {schema_text}, {outbox_text});
                END IF;
                RETURN true;
            END
            $body$
            $text$;
    END LOOP;
END
$do$;

-- append_at(not_before, …), append_json_at(not_before, …) RETURNS uuid
--
-- Like `append` and `append_json`, but they take a `timestamptz` first, and the event waits until
-- then. Each outbox has both with the prefix `NAME_`.
--
-- Errors: those of `append` and `append_json`.
DO $do$
DECLARE
    form pg_catalog.record;
BEGIN
    FOR form IN
        SELECT n.name, f.parameters, f.arguments
        FROM (
            SELECT '_append_at', 'append_at',
                format('topic %s, type %s.event_type, payload %s,'
                    ' content_type text DEFAULT %L, headers %s DEFAULT NULL',
                    h.topic, {schema_ident_text}, p.type, CASE {payload_type_text} WHEN 'json'
                        THEN 'application/json' ELSE p.content_type END, h.type),
                'content_type, headers::json, ' || CASE p.type
                    WHEN 'bytea' THEN 'payload' ELSE 'convert_to(payload::text, ''UTF8'')' END
            FROM (VALUES ('bytea', 'application/octet-stream'), ('json', 'application/json'),
                    ('jsonb', 'application/json'), ('text', 'text/plain; charset=utf-8'))
                    AS p (type, content_type),
                (VALUES ('json', 'text'), ('jsonb', {schema_ident_text} || '.event_topic'))
                    AS h (type, topic)
            UNION ALL
            SELECT '_append_json_at', 'append_json_at',
                format('topic text, type text, payload %s, headers %s', p, h),
                '''application/json'', headers::json, convert_to(payload::json::text, ''UTF8'')'
            FROM unnest(ARRAY['text', 'json', 'jsonb']) AS p,
                unnest(ARRAY['text DEFAULT NULL', 'json', 'jsonb']) AS h
        ) AS f (suffix, short_name, parameters, arguments),
        LATERAL (SELECT {outbox_text} || f.suffix
            UNION ALL SELECT f.short_name WHERE {outbox_text} = 'outbox') AS n (name)
    LOOP
        -- These functions run with the caller's rights, because casting the key to text could run
        -- the caller's code. They refuse key types such as timestamp and float, whose text depends
        -- on session settings.
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text} || '.'
            || quote_ident(form.name) || '(not_before timestamptz, key anycompatible, '
            || form.parameters || $text$,
                id uuid DEFAULT NULL, on_duplicate text DEFAULT 'fail'
            ) RETURNS uuid LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
            BEGIN
                -- coalesce turns a domain into its base type.
                IF pg_typeof(coalesce(key, NULL))
                    <> ALL ('{text,varchar,bpchar,name,int2,int4,int8,uuid}'::regtype[])
                THEN
                    RAISE EXCEPTION 'the key has type %; pass text, an integer or a UUID'
                        ' [append.invalid]', pg_typeof(key) USING ERRCODE = 'datatype_mismatch';
                END IF;
                RETURN {schema}.{outbox_append_later}(not_before, id, key::text,
                    topic::text COLLATE "C", type::text, $text$ || form.arguments || $text$,
                    on_duplicate);
            END
            $body$
            $text$;
    END LOOP;
END
$do$;

-- Lists the events for later that the current transaction has stored. The function `appended`
-- includes them in its result, for an application's tests.
CREATE OR REPLACE FUNCTION {schema}.{outbox_hook_waiting}(hidden_topics text[])
RETURNS TABLE (id uuid, key text, topic text, type text, content_type text, headers json,
    payload bytea, not_before timestamptz)
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN QUERY SELECT l.id, l.key::text, l.topic::text, l.type::text,
        l.content_type::text, l.headers::json, {payload_out}::bytea, l.not_before
    FROM {schema}.{outbox_later} AS l
    WHERE l.xid = pg_current_xact_id_if_assigned() AND {schema}.is_own_version(l.xmin)
        AND l.topic <> ALL (hidden_topics)
    ORDER BY l.number;
END
$body$;
