-- Appends events to one outbox, inside the caller's transaction.
--
-- Invariant: an append locks the event's key until the transaction ends, and only then inserts the
-- row, which assigns its sequence value. So the events of one key are numbered in commit order. A
-- plain INSERT would skip that lock and the check for duplicate ids. Writers therefore have no
-- privilege on the table, and call these SECURITY DEFINER functions.
--
-- The functions use few expressions, because PL/pgSQL initializes each again in every transaction.
-- Setting search_path costs 2 to 3%, but without it a trigger on the outbox would run as the owner
-- under a path that the writer chooses.

-- Locks the whole outbox against all other writers until this transaction ends. Readers are not
-- blocked. The server ends a transaction that holds this lock and stays idle for 20 s.
--
-- It tries for 30 s, in attempts of 25 ms; other writers wait during each attempt.
--
-- Errors: lock_not_available (55P03) if other transactions keep writing for 30 s. A deadlock with
-- another writer also ends with this error.
CREATE OR REPLACE FUNCTION {schema}.{outbox_lock_all}() RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET lock_timeout = '25ms' AS $body$
DECLARE
    deadline pg_catalog.timestamptz := clock_timestamp() + interval '30 seconds';
BEGIN
    LOOP
        BEGIN
            -- This mode blocks INSERT but not SELECT. ONLY lets autovacuum work on the partitions.
            LOCK TABLE ONLY {schema}.{outbox} IN SHARE ROW EXCLUSIVE MODE;
            EXIT;
        EXCEPTION WHEN lock_not_available THEN
            IF clock_timestamp() > deadline THEN
                RAISE EXCEPTION 'could not lock outbox "%": other transactions kept writing to it'
                    ' for 30 s [append.locked]', {outbox_text}
                    USING ERRCODE = 'lock_not_available', HINT = 'Append without this call, or look'
                        ' for a transaction that stays open.';
            END IF;
        END;
        PERFORM pg_sleep(0.025 + random() * 0.05);
    END LOOP;
    PERFORM {schema}.limit_idle_time(interval '20 seconds')
        WHERE NOT {schema}.is_allowed({outbox_text}, 'idle_writers');
    PERFORM set_config({schema}.name_lock_setting('locks', {lock_class}),
        'the whole outbox is locked', true);
    PERFORM {schema}.use_up_key_share();
    -- Get a transaction id, from which `postrider status` can tell the age of this transaction even
    -- if it may not inspect this role's sessions.
    PERFORM pg_current_xact_id();
END
$body$;

-- Locks the given keys until this transaction ends. If a transaction appends in several calls, call
-- this first with all its keys. It locks them in a fixed order, which prevents deadlocks.
--
-- A transaction may lock any number of keys, in any number of calls.
--
-- Errors: lock_not_available (55P03) if a key stays locked for lock_timeout (30 s if that is not
-- set).
CREATE OR REPLACE FUNCTION {schema}.{outbox_lock_keys}(keys text[]) RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    sorted        pg_catalog.text[] := ARRAY(
        SELECT DISTINCT ON (hashtextextended(k.key COLLATE "C", {lock_class})) k.key
        FROM (SELECT unnest(keys)) AS k (key) WHERE k.key IS NOT NULL
        ORDER BY hashtextextended(k.key COLLATE "C", {lock_class}));
    keys_setting  pg_catalog.text := {schema}.name_lock_setting('keys', 0);
    state_setting pg_catalog.text := {schema}.name_lock_setting('locks', {lock_class});
    state         pg_catalog.text := coalesce(current_setting(state_setting, true), '');
    hashes        bigint[];
    key           pg_catalog.text;
BEGIN
    IF state = '' AND cardinality(sorted) > 100 THEN
        PERFORM {schema}.spill_key_locks({lock_class});
        state := current_setting(state_setting, true);
    ELSIF cardinality(sorted) BETWEEN 17 AND 100
        AND coalesce(current_setting(keys_setting, true), '') = ''
    THEN
        -- As a shortcut, try all advisory locks in one statement, instead of calling try_lock_key
        -- for each key. If all succeed, record them. Otherwise the loop at the end locks the keys.
        PERFORM FROM unnest(sorted) AS k
            WHERE CASE WHEN pg_try_advisory_xact_lock({lock_class}, hashtext(k COLLATE "C"))
                THEN NOT {schema}.is_spill_flag_down({lock_class}) ELSE true END LIMIT 1;
        IF NOT FOUND THEN
            PERFORM set_config(keys_setting,
                string_agg(to_hex(hashtext(k COLLATE "C") # ({lock_class})), ''), true)
            FROM unnest(sorted) AS k;
            RETURN;
        END IF;
    END IF;
    -- 'spilled' means that this transaction has too many keys for advisory locks, and locks them
    -- through the table key_lock. One statement can lock them all, unless `state` lists one of them
    -- as held by another transaction's advisory lock.
    IF starts_with(state, 'spilled;') AND cardinality(sorted) > 16 THEN
        PERFORM FROM unnest(sorted) AS k WHERE state <> 'spilled; others hold '
            AND to_hex(hashtext(k COLLATE "C")) IN (SELECT string_to_table(state, ' ')) LIMIT 1;
        IF NOT FOUND THEN
            hashes := ARRAY(SELECT k.hash
                FROM (SELECT hashtextextended(unnest(sorted) COLLATE "C", {lock_class})) AS k (hash)
                WHERE NOT {schema}.has_key_hash(k.hash));
            PERFORM {schema}.lock_key_hashes(hashes);
            PERFORM {schema}.note_key_hashes({schema}.name_key_list(h),
                string_agg({schema}.format_key_hash(h), ''))
            FROM unnest(hashes) AS h GROUP BY {schema}.name_key_list(h);
            RETURN;
        END IF;
    END IF;
    FOREACH key IN ARRAY sorted LOOP
        IF NOT {schema}.try_lock_key({lock_class}, key) THEN
            PERFORM {schema}.lock_key({lock_class}, key, true);
        END IF;
    END LOOP;
END
$body$;

-- Records event ids that the caller chose, and returns those that were not recorded before. It
-- inserts in ascending order, so that concurrent calls with the same ids cannot deadlock. An id
-- from another role raises an error: ignoring it would let that role suppress this event.
CREATE OR REPLACE FUNCTION {schema}.{outbox_claim}(ids uuid[]) RETURNS uuid[]
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    caller     pg_catalog.text := {schema}.calling_role();
    new_ids    pg_catalog.uuid[];
    foreign_id pg_catalog.uuid;
BEGIN
    WITH claimed AS (
        INSERT INTO {schema}.{outbox_given} AS g (id, writer)
        SELECT DISTINCT i, caller FROM unnest(ids) AS i ORDER BY i
        ON CONFLICT DO NOTHING
        RETURNING g.id
    )
    SELECT array_agg(c.id) INTO new_ids FROM claimed AS c;
    IF cardinality(new_ids) = cardinality(ids) THEN
        RETURN new_ids;
    END IF;
    -- A stored role name that no longer exists is accepted: the caller may have been renamed.
    SELECT g.id INTO foreign_id FROM {schema}.{outbox_given} AS g
        WHERE g.id = ANY (ids) AND g.writer <> caller
            AND to_regrole(quote_ident(g.writer)) IS NOT NULL
            AND NOT {schema}.is_allowed({outbox_text}, 'shared_ids');
    IF FOUND THEN
        RAISE EXCEPTION 'event % was appended before by another role; give each event its own id'
            ' [append.duplicate]', foreign_id USING ERRCODE = 'unique_violation';
    END IF;
    RETURN coalesce(new_ids, '{}');
END
$body$;

-- Records one event id that the caller chose, and returns true if it is new. For a duplicate it
-- raises an error, or returns false if on_duplicate is 'ignore'.
CREATE OR REPLACE FUNCTION {schema}.{outbox_claim_one}(id uuid, on_duplicate text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF on_duplicate IS NULL OR on_duplicate NOT IN ('fail', 'ignore') THEN
        RAISE EXCEPTION 'on_duplicate is "%"; use "fail" or "ignore" [append.invalid]', on_duplicate
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    -- Nearly every id is new, so try a single INSERT before calling the slower NAME_claim.
    INSERT INTO {schema}.{outbox_given} (id, writer) VALUES (id, {schema}.calling_role())
        ON CONFLICT DO NOTHING;
    IF FOUND THEN
        RETURN true;
    END IF;
    IF {schema}.{outbox_claim}(ARRAY[id]) <> '{}' THEN
        RETURN true;
    END IF;
    IF on_duplicate = 'fail' THEN
        RAISE EXCEPTION 'event % was appended before; give each event its own id'
            ' [append.duplicate]', id USING ERRCODE = 'unique_violation';
    END IF;
    RETURN false;
END
$body$;

-- Appends one event for a client library. `given` says that the application chose the id, which is
-- then checked for duplicates. Only a version 7 UUID that the library generated skips the check.
-- Any other UUID may be derived from data, so another writer could produce it too.
CREATE OR REPLACE FUNCTION {schema}.{outbox_append_one}(
    id uuid, given boolean, key text, topic text, type text, content_type text, headers json,
    payload {payload}, on_duplicate text
) RETURNS uuid LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF NOT {schema}.try_lock_key({lock_class}, key)
        OR pg_sequence_last_value({outbox_seq_text}::regclass) IS NULL
    THEN
        PERFORM {schema}.lock_key({lock_class}, key, true);
        IF pg_sequence_last_value({outbox_seq_text}::regclass) IS NULL THEN
            PERFORM {schema}.resume_sequences({outbox_text});
        END IF;
    END IF;
    IF given OR NOT {schema}.is_uuid7(id) THEN
        IF NOT {schema}.{outbox_claim_one}(id, on_duplicate) THEN
            RETURN id;
        END IF;
    END IF;
    INSERT INTO {schema}.{outbox} (id, key, topic, type, content_type, headers, payload)
    VALUES (id, key, topic, type, content_type, headers, payload);
    RETURN id;
END
$body$;

-- Appends up to 100,000 events in the caller's transaction, and returns their ids in the same
-- order. Each array has one element per event.
--
-- - `ids`: the event ids. A NULL element, or a NULL array, gets a new id.
-- - `given`: which ids the caller chose, so that they are checked for duplicates. NULL means all
--   ids that are not NULL.
-- - `keys`, `topics`, `types`, `content_types`, `headers`, `payloads`: as in `append`. Headers are
--   JSON text.
-- - `on_duplicate`: 'fail', or 'ignore' to keep only the first event with an id.
--
-- Errors: those of `append`; invalid_parameter_value (22023) for more than 100,000 events.
CREATE OR REPLACE FUNCTION {schema}.{outbox_append_all}(
    ids uuid[], given boolean[], keys text[], topics text[], types text[], content_types text[],
    headers text[], payloads bytea[], on_duplicate text DEFAULT 'fail'
) RETURNS uuid[] LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    keep         boolean[];
    duplicate_id pg_catalog.uuid;
BEGIN
    IF on_duplicate IS NULL OR on_duplicate NOT IN ('fail', 'ignore') THEN
        RAISE EXCEPTION 'on_duplicate is "%"; use "fail" or "ignore" [append.invalid]', on_duplicate
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF cardinality(keys) > 100000 THEN
        RAISE EXCEPTION 'cannot append % events in one call; the limit is 100000, so append them'
            ' in several calls [append.invalid]',
            cardinality(keys) USING ERRCODE = 'invalid_parameter_value';
    END IF;
    PERFORM pg_current_xact_id();
    PERFORM {schema}.{outbox_lock_keys}(keys);
    -- Generate the missing ids, and set `given` for the ids to check for duplicates. The first two
    -- branches are shortcuts that need no check: no ids at all, or only generated version 7 UUIDs.
    IF num_nonnulls(VARIADIC coalesce(ids, '{}')) = 0 THEN
        given := NULL;
        ids := {schema}.uuid7_array(greatest(cardinality(ids), cardinality(keys)));
    ELSIF given = array_fill(false, ARRAY[cardinality(ids)]) AND array_dims(ids) = array_dims(given)
        AND cardinality(ids) = cardinality(keys) AND NOT EXISTS (
            SELECT FROM (SELECT unnest(ids)) AS e (id)
            WHERE get_byte(uuid_send(e.id), 6) >> 4 IS DISTINCT FROM 7)
    THEN
        given := NULL;
    ELSE
        given := ARRAY(
            SELECT e.id IS NOT NULL AND (e.given IS NOT false OR NOT {schema}.is_uuid7(e.id))
            FROM unnest(ids, given, keys) AS e (id, given, key));
        ids := ARRAY(SELECT coalesce(e.id, {schema}.uuid7()) FROM unnest(ids, keys) AS e (id, key));
    END IF;
    IF true = ANY (given) THEN
        -- Keep an event if its id was generated. If the caller chose the id, keep the event only if
        -- the id was never appended before and this is its first occurrence in the batch.
        WITH claimed AS (
            SELECT c.id FROM unnest({schema}.{outbox_claim}(ARRAY(
                SELECT e.id FROM unnest(ids, given) AS e (id, given) WHERE e.given))) AS c (id)
        ), numbered AS (
            SELECT e.id, e.given, e.n,
                row_number() OVER (PARTITION BY e.id, e.given ORDER BY e.n) AS nth
            FROM unnest(ids, given) WITH ORDINALITY AS e (id, given, n)
        )
        SELECT array_agg(NOT e.given OR c.id IS NOT NULL AND e.nth = 1 ORDER BY e.n) INTO keep
        FROM numbered AS e LEFT JOIN claimed AS c ON c.id = e.id;
        IF on_duplicate = 'fail' AND false = ANY (keep) THEN
            duplicate_id := ids[array_position(keep, false)];
            RAISE EXCEPTION 'event % was appended before; give each event its own id'
                ' [append.duplicate]', duplicate_id USING ERRCODE = 'unique_violation';
        END IF;
    END IF;
    IF pg_sequence_last_value({outbox_seq_text}::regclass) IS NULL THEN
        PERFORM {schema}.resume_sequences({outbox_text});
    END IF;
    -- Events in a batch often share their topic, type and headers. Cast the first event's values to
    -- their domains once and reuse them, so that PostgreSQL need not check them for each row.
    DECLARE
        first_kept         integer := array_position(coalesce(keep, ARRAY[true]), true);
        first_topic        {schema}.event_topic := coalesce(topics[first_kept], '-');
        first_type         {schema}.event_type := coalesce(types[first_kept], '-');
        first_content      {schema}.event_content_type :=
            coalesce(content_types[first_kept], {content_type_text});
        first_headers      {schema}.event_headers := headers[first_kept]::json;
        first_headers_text pg_catalog.text := headers[first_kept];
    BEGIN
        -- unnest in a select list keeps the arrays' order and, unlike in FROM, stores no copy.
        INSERT INTO {schema}.{outbox} (id, key, topic, type, content_type, headers, payload)
        SELECT e.id, e.key,
            CASE e.topic COLLATE "C" WHEN first_topic THEN first_topic
                ELSE e.topic::{schema}.event_topic COLLATE "C" END,
            CASE e.type COLLATE "C" WHEN first_type THEN first_type
                ELSE e.type::{schema}.event_type COLLATE "C" END,
            CASE coalesce(e.content_type, {content_type_text}) COLLATE "C"
                WHEN first_content THEN first_content
                ELSE coalesce(e.content_type, {content_type_text})
                    ::{schema}.event_content_type COLLATE "C" END,
            CASE e.headers COLLATE "C" WHEN first_headers_text THEN first_headers
                ELSE e.headers::json::{schema}.event_headers END,
            {payload_in}
        FROM (SELECT unnest(ids), unnest(keys), unnest(topics), unnest(types),
                unnest(content_types), unnest(headers), unnest(payloads), unnest(keep))
            AS e (id, key, topic, type, content_type, headers, payload, keep)
        WHERE e.keep IS NOT false;
    END;
    RETURN ids;
END
$body$;

-- append(key, topic, type, payload, content_type, headers, id, on_duplicate) RETURNS uuid
--
-- Appends one event in the caller's transaction, and returns its id. The key stays locked until the
-- transaction ends, so events of one key are delivered in commit order. Each outbox has this
-- function as `NAME_append`; the outbox named "outbox" also has it as `append`.
--
-- - `key`: what the event is about; text of 1 to 1,024 bytes, an integer or a UUID.
-- - `topic`, `type`: where the event goes and what happened; 1 to 255 bytes each.
-- - `payload`: text, bytea, json or jsonb, up to 16 MiB. An untyped literal is text.
-- - `content_type`: the default depends on the payload's type.
-- - `headers`: a json or jsonb object of up to 64 strings, or NULL (the default).
-- - `id`: your own event id. By default the event gets a new UUID of version 7.
-- - `on_duplicate`: what to do if `id` was appended before: 'fail' (the default) or 'ignore'.
--
-- Errors: check_violation (23514) for a value outside these limits; unique_violation (23505) for a
-- duplicate id, even with 'ignore' if another role appended it; lock_not_available (55P03) if the
-- key stays locked for lock_timeout (30 s if that is not set).
DO $do$
DECLARE
    name    pg_catalog.text;
    variant pg_catalog.record;
BEGIN
    -- Create one overload for each payload type. Each has the full body, because calling a shared
    -- function would make an append about 50% more expensive.
    FOREACH name IN ARRAY ARRAY[{outbox_text} || '_append']
        || CASE WHEN {outbox_text} = 'outbox' THEN ARRAY['append'] ELSE '{}' END
    LOOP
        FOR variant IN
            SELECT v.type, v.content_type,
                CASE {payload_type_text} WHEN 'json' THEN v.to_json ELSE v.to_bytea END
                    AS expression
            FROM (VALUES
                ('bytea', 'payload', 'convert_from(payload, ''UTF8'')::json',
                    {content_type_text}),
                ('text', 'convert_to(payload, ''UTF8'')', 'payload::json',
                    CASE {payload_type_text} WHEN 'json' THEN 'application/json'
                        ELSE 'text/plain; charset=utf-8' END),
                ('json', 'convert_to(payload::text, ''UTF8'')', 'payload',
                    'application/json'),
                ('jsonb', 'convert_to(payload::text, ''UTF8'')',
                    'payload::json', 'application/json')
            ) AS v (type, to_bytea, to_json, content_type)
        LOOP
            -- This avoids format(), which would misread a percent sign in the outbox's name.
            EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text} || '.' || quote_ident(name)
                || '(key text, topic text, type text, payload ' || variant.type
                || ', content_type text DEFAULT ' || quote_literal(variant.content_type) || $text$,
                    headers json DEFAULT NULL, id uuid DEFAULT NULL,
                    on_duplicate text DEFAULT 'fail'
                ) RETURNS uuid LANGUAGE plpgsql VOLATILE SECURITY DEFINER
                SET search_path = pg_catalog, pg_temp AS $body$
                BEGIN
                    IF NOT {schema}.try_lock_key({lock_class}, key)
                        OR pg_sequence_last_value({outbox_seq_text}::regclass) IS NULL
                    THEN
                        PERFORM {schema}.lock_key({lock_class}, key, true);
                        IF pg_sequence_last_value({outbox_seq_text}::regclass) IS NULL THEN
                            PERFORM {schema}.resume_sequences({outbox_text});
                        END IF;
                    END IF;
                    IF id IS NULL THEN
                        id := {schema}.uuid7();
                    ELSIF NOT {schema}.{outbox_claim_one}(id, on_duplicate) THEN
                        RETURN id;
                    END IF;
                    INSERT INTO {schema}.{outbox}
                        (id, key, topic, type, content_type, headers, payload)
                    VALUES (id, key, topic, type, content_type, headers,
                        $text$ || variant.expression || $text$);
                    RETURN id;
                END
                $body$
                $text$;
        END LOOP;
    END LOOP;
    IF {payload_type_text} = 'json' THEN
        -- Client libraries always pass bytea, so a JSON outbox needs an overload that converts it.
        EXECUTE $text$
            CREATE OR REPLACE FUNCTION {schema}.{outbox_append_one}(id uuid, given boolean,
                key text, topic text, type text, content_type text, headers json, payload bytea,
                on_duplicate text
            ) RETURNS uuid LANGUAGE sql VOLATILE
            RETURN {schema}.{outbox_append_one}(id, given, key, topic, type, content_type, headers,
                convert_from(payload, 'UTF8')::json, on_duplicate)
            $text$;
    END IF;
END
$do$;
