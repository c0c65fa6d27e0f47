-- Appending and cancelling events for later. due.sql moves them into the outbox.
--
-- Invariant: a waiting event's id is claimed in NAME_given with an infinite time, so retention
-- keeps the claim. A move or a cancel locks the event's row before that claim.

-- Moves the sequence of waiting events past the rows that a copy has brought. It keeps no lock.
CREATE OR REPLACE FUNCTION {schema}.{outbox_resume_later}() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    top bigint := (SELECT max(l.number) FROM {schema}.{outbox_later} AS l);
BEGIN
    IF top IS NOT NULL THEN
        -- Of two writers, the second must not set the sequence back.
        LOCK TABLE {schema}.{outbox_later_lock} IN SHARE UPDATE EXCLUSIVE MODE;
        PERFORM setval({outbox_later_seq_text}::regclass, top)
            WHERE pg_sequence_last_value({outbox_later_seq_text}::regclass) IS NULL;
    END IF;
    -- The rollback frees the lock, and leaves the sequence as it is.
    RAISE SQLSTATE 'PR000';
EXCEPTION WHEN SQLSTATE 'PR000' THEN
    NULL;
END
$body$;

-- Stores one event for later. It locks no key: the event gets its place when it is moved.
CREATE OR REPLACE FUNCTION {schema}.{outbox_append_later}(
    not_before timestamptz, id uuid, key text, topic text, type text, content_type text,
    headers json, bytes bytea, on_duplicate text
) RETURNS uuid LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    own pg_catalog.uuid := coalesce(id, {schema}.uuid7());
BEGIN
    IF (not_before BETWEEN '1970-01-01 00:00Z' AND '9999-12-31 23:59:59.999Z') IS NOT TRUE THEN
        RAISE EXCEPTION 'not_before is %; pass a time in the years 1970 to 9999 [append.invalid]',
            coalesce(not_before::text, 'NULL') USING ERRCODE = 'invalid_parameter_value';
    END IF;
    INSERT INTO {schema}.{outbox_given} (id, writer, created_at)
        SELECT own, {schema}.calling_role(), 'infinity' WHERE on_duplicate IN ('fail', 'ignore')
        ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        IF NOT {schema}.{outbox_claim_one}(own, on_duplicate) THEN
            RETURN own;
        END IF;
        -- The id was freed in between.
        UPDATE {schema}.{outbox_given} AS g SET created_at = 'infinity' WHERE g.id = own;
    END IF;
    IF pg_sequence_last_value({outbox_later_seq_text}::regclass) IS NULL THEN
        PERFORM {schema}.{outbox_resume_later}();
    END IF;
    INSERT INTO {schema}.{outbox_later}
        (not_before, id, key, topic, type, content_type, headers, payload)
    SELECT not_before, own, key, topic, type, content_type, headers, {payload_in}
    FROM (SELECT bytes) AS e (payload);
    RETURN own;
END
$body$;

-- NAME_append_all with a time for each event. An event whose time is NULL is appended now.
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
    -- A scan of unnest, with nothing beside it, yields the arrays' own order.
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
                own    pg_catalog.uuid;
                author pg_catalog.regrole;
            BEGIN
                IF (id::text COLLATE "C" ~* '^([0-9a-f]{4}-?){7}[0-9a-f]{4}$') IS NOT TRUE THEN
                    RAISE EXCEPTION 'cannot cancel: the id is not a UUID; pass the one that the'
                        ' append returned [append.invalid]'
                        USING ERRCODE = 'invalid_parameter_value';
                END IF;
                own := id::uuid;
                DELETE FROM {schema}.{outbox_later} AS l WHERE l.id = own;
                IF NOT FOUND THEN
                    RETURN false;
                END IF;
                DELETE FROM {schema}.{outbox_given} AS g WHERE g.id = own
                    RETURNING to_regrole(quote_ident(g.writer)) INTO author;
                -- False would tell the caller that the event no longer waits.
                IF NOT (pg_has_role({schema}.calling_role(), author::oid, 'USAGE')
                    OR pg_has_role({schema}.calling_role(), current_user, 'USAGE')
                    OR {schema}.is_allowed({outbox_text}, 'shared_ids'))
                THEN
                    RAISE EXCEPTION USING ERRCODE = 'PR007', MESSAGE = format(
                        'cannot cancel event %s: another role appended it; cancel it as that role,'
                        ' or as the owner run SELECT %I.allow(%L, ''shared_ids'') [append.invalid]',
                        own, {schema_text}, {outbox_text});
                END IF;
                RETURN true;
            END
            $body$
            $text$;
    END LOOP;
END
$do$;
