-- More forms of `append`, for the argument types that drivers and ORMs send. Each converts its
-- arguments and calls a function of outbox/append.sql or later/append.sql. Only the shortcuts
-- of NAME_append_many insert rows themselves, so they must keep the invariant of append.sql.
--
-- Invariant: these overloads never take over a call that matches a function of append.sql.
-- PostgreSQL prefers a text parameter to a domain over text. So each further group of overloads
-- declares one more parameter as a domain, and is chosen only if no earlier group matches.

-- append_json(key, topic, type, payload, headers, id, on_duplicate) RETURNS uuid
--
-- `append_json` is like `append`, but the payload is JSON without a cast. `payload` and `headers`
-- may be text, json or jsonb. Text is checked, and stored unchanged. Each outbox has it as
-- `NAME_append_json`.
--
-- Errors: those of `append`; invalid_text_representation (22P02) for text that is not JSON.
DO $do$
DECLARE
    form pg_catalog.record;
BEGIN
    FOR form IN
        SELECT n.name, f.parameters, f.arguments
        FROM (
            SELECT '_append', 'append',
                format('topic %s, type %s.event_type, payload %s,'
                    ' content_type text DEFAULT %L, headers %s DEFAULT NULL',
                    h.topic, {schema_ident_text}, p.type, CASE {payload_type_text} WHEN 'json'
                        THEN 'application/json' ELSE p.content_type END, h.type),
                'payload, content_type'
            FROM (VALUES ('bytea', 'application/octet-stream'), ('json', 'application/json'),
                    ('jsonb', 'application/json'), ('text', 'text/plain; charset=utf-8'))
                    AS p (type, content_type),
                (VALUES ('json', 'text'), ('jsonb', {schema_ident_text} || '.event_topic'))
                    AS h (type, topic)
            UNION ALL
            SELECT '_append_json', 'append_json',
                format('topic text, type text, payload %s, headers %s', p, h),
                'payload::json, ''application/json'''
            FROM unnest(ARRAY['text', 'json', 'jsonb']) AS p,
                unnest(ARRAY['text DEFAULT NULL', 'json', 'jsonb']) AS h
        ) AS f (suffix, short_name, parameters, arguments),
        LATERAL (SELECT {outbox_text} || f.suffix
            UNION ALL SELECT f.short_name WHERE {outbox_text} = 'outbox') AS n (name)
    LOOP
        -- These overloads are not SECURITY DEFINER, because casting the key could run the caller's
        -- code. They accept only key types whose text is the same in every session, unlike a
        -- date's.
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text} || '.'
            || quote_ident(form.name) || '(key anycompatible, '
            || form.parameters || $text$,
                id uuid DEFAULT NULL, on_duplicate text DEFAULT 'fail'
            ) RETURNS uuid LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
            BEGIN
                -- coalesce makes pg_typeof report the base type if the key's type is a domain.
                IF pg_typeof(coalesce(key, NULL))
                    <> ALL ('{text,varchar,bpchar,name,int2,int4,int8,uuid}'::regtype[])
                THEN
                    RAISE EXCEPTION 'the key has type %; pass text, an integer or a UUID'
                        ' [append.invalid]', pg_typeof(key) USING ERRCODE = 'datatype_mismatch';
                END IF;
                RETURN {schema}.{outbox_append}(key::text, topic::text COLLATE "C",
                    type::text, $text$ || form.arguments || $text$,
                    headers::json, id, on_duplicate);
            END
            $body$
            $text$;
    END LOOP;
END
$do$;

-- A shortcut of NAME_append_many for events that differ only in key and payload, in the layout that
-- the packages write. For any other text, or an invalid event, it does nothing and returns NULL.
--
-- Parsing JSON costs nearly as much as inserting the events, so this cuts the text at its quotes.
-- That is safe because the text has no escapes, and must equal the JSON rebuilt from the pieces.
CREATE OR REPLACE FUNCTION {schema}.{outbox_append_alike}(events text) RETURNS uuid[]
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    objects  pg_catalog.text[] := string_to_array(events, '"},{"key":"');
    total    integer := cardinality(objects);
    shared   {schema}.{outbox};
    middle   pg_catalog.text;
    keys     {schema}.event_key[];
    payloads {schema}.event_{payload}[];
    ids      pg_catalog.uuid[];
BEGIN
    BEGIN
        -- Without the array's two ends, each object should be a key, `middle` and base 64.
        objects[1] := substr(objects[1], length('[{"key":"') + 1);
        objects[total] := left(objects[total], -length('"}]'));
        shared.topic := split_part(objects[1], '"', 5);
        shared.type := split_part(objects[1], '"', 9);
        shared.content_type := split_part(objects[1], '"', 13);
        shared.headers :=
            nullif(split_part(split_part(objects[1], '"headers":', 2), ',"base64"', 1), '')::json;
        middle := format('","topic":"%s","type":"%s","content_type":"%s"%s,"base64":"',
            shared.topic, shared.type, shared.content_type, ',"headers":' || shared.headers::text);
        IF total > 100000 OR split_part(events, middle, total + 1) = ''
            OR shared.headers::text NOT LIKE '{%}'
        THEN
            RETURN NULL;
        END IF;
        -- The aggregates and unnest keep the events' order, because there is no join.
        SELECT array_agg(e.key::{schema}.event_key),
            array_agg(({payload_in})::{schema}.event_{payload})
        INTO keys, payloads
        FROM (SELECT p.key, p.base64, decode(p.base64, 'base64')
                FROM (SELECT split_part(o.object, '"', 1), split_part(o.object, middle, 2)
                    FROM (SELECT unnest(objects)) AS o (object) OFFSET 0) AS p (key, base64)
                OFFSET 0) AS e (key, base64, payload)
        HAVING events = '[{"key":"' || string_agg(e.key || middle || e.base64, '"},{"key":"')
                || '"}]'
            AND strpos(middle || string_agg(e.key, ''), E'\\') = 0
            -- decode skips line breaks, which JSON forbids.
            AND bool_and(octet_length(e.base64) = (octet_length(e.payload) + 2) / 3 * 4);
    EXCEPTION WHEN data_exception OR integrity_constraint_violation THEN
        RETURN NULL;
    END;
    IF keys IS NULL THEN
        RETURN NULL;
    END IF;
    -- These are the steps of NAME_append_all, which would check the values again.
    PERFORM pg_current_xact_id();
    PERFORM {schema}.{outbox_lock_keys}(keys::text[]);
    ids := {schema}.uuid7_array(cardinality(keys));
    IF pg_sequence_last_value({outbox_seq_text}::regclass) IS NULL THEN
        PERFORM {schema}.resume_sequences({outbox_text});
    END IF;
    INSERT INTO {schema}.{outbox} (id, key, topic, type, content_type, headers, payload)
    SELECT unnest(ids), unnest(keys), shared.topic, shared.type, shared.content_type,
        shared.headers, unnest(payloads);
    RETURN ids;
END
$body$;

-- Appends up to 100,000 events, and returns their ids in the same order, joined by commas. It takes
-- and returns only text, so it works through every driver.
--
-- `events` is a JSON array of objects. Each has `key`, `topic`, `type` and the payload in `base64`,
-- and may have `content_type`, `headers`, `id` and `not_before` (RFC 3339). Other members are
-- ignored, unless they look like a misspelling of these.
--
-- Errors: those of `append`, with a code such as `[append.invalid]` in the message.
CREATE OR REPLACE FUNCTION {schema}.{outbox_append_many}(
    events text, on_duplicate text DEFAULT 'fail'
) RETURNS text LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    fields pg_catalog.jsonb;
    one    {schema}.{outbox};
    alike  pg_catalog.uuid[];
    batch  pg_catalog.record;
    rule   pg_catalog.text;
BEGIN
    -- Three shortcuts serve the usual calls: one event that a package has checked, any other single
    -- event, and ten or more that are alike. They leave anything unusual or invalid to the general
    -- code below, which also words the errors.
    <<shortcuts>>
    BEGIN
        -- Tab, carriage return, tab is a package's mark for one event that is valid and has a fixed
        -- layout: clients/kit/README.md has the rule. Such a text needs no parser. To older schemas
        -- the mark is white space. A false mark evades no check, because the domains still apply.
        -- An outbox of JSON ignores the mark, because no package checks that a payload is JSON.
        IF {payload_type_text} = 'bytea' AND starts_with(events, E'\t\r\t')
            AND on_duplicate IN ('fail', 'ignore')
        THEN
            DECLARE
                key pg_catalog.text := split_part(events, '"', 4);
                id  pg_catalog.uuid;
            BEGIN
                -- This is try_lock_key for a transaction's first key. It only counts that key in
                -- the setting, which is cheaper than recording its hash.
                IF (CASE WHEN current_setting('postrider.keys_0', true) <> '' THEN false
                    WHEN set_config('postrider.keys_0', '........', true) IS NULL THEN false
                    WHEN pg_try_advisory_xact_lock({lock_class}, hashtext(key COLLATE "C"))
                        THEN {schema}.is_spill_flag_down({lock_class})
                            AND pg_sequence_last_value({outbox_seq_text}::regclass) IS NOT NULL
                    END) IS NOT TRUE
                THEN
                    IF NOT {schema}.try_lock_key({lock_class}, key) THEN
                        PERFORM {schema}.lock_key({lock_class}, key, true);
                    END IF;
                    IF pg_sequence_last_value({outbox_seq_text}::regclass) IS NULL THEN
                        PERFORM {schema}.resume_sequences({outbox_text});
                    END IF;
                END IF;
                id := {schema}.uuid7();
                INSERT INTO {schema}.{outbox} (id, key, topic, type, content_type, headers, payload)
                VALUES (id, key, split_part(events, '"', 8), split_part(events, '"', 12),
                    split_part(events, '"', 16),
                    nullif(split_part(split_part(events, '"headers":', 2), ',"base64"', 1), '')
                        ::json,
                    decode(split_part(split_part(events, '"base64":"', 2), '"}]', 1), 'base64'));
                RETURN id::text;
            END;
        END IF;
        -- The calls of split_part guess the number of events without parsing.
        IF split_part(events, '"base64"', 3) = '' AND on_duplicate IN ('fail', 'ignore') THEN
            BEGIN
                -- Only a string is >= "". jsonb would change the spelling of other values.
                fields := jsonb_path_query_first(events::jsonb, 'strict $[0] ? ($.size() == 1'
                    ' && @.key >= "" && @.topic >= "" && @.type >= "" && @.content_type >= ""'
                    ' && @.base64 >= "")', '{}', true);
                EXIT shortcuts WHEN '{}' IS DISTINCT FROM
                    fields - '{id,key,topic,type,content_type,headers,base64}'::text[];
                -- The columns' domains check each value here, and not again in the INSERT.
                one.id := (fields ->> 'id')::uuid;
                one.key := fields ->> 'key';
                one.topic := fields ->> 'topic';
                one.type := fields ->> 'type';
                one.content_type := fields ->> 'content_type';
                -- The conversion to the outbox's payload type reads e.payload.
                <<e>>
                DECLARE
                    payload pg_catalog.bytea := decode(fields ->> 'base64', 'base64');
                BEGIN
                    one.payload := {payload_in};
                END;
                IF fields ? 'headers' THEN
                    -- jsonb has lost the headers' order.
                    one.headers := events::json #> '{0,headers}';
                END IF;
            EXCEPTION WHEN data_exception OR integrity_constraint_violation
                OR program_limit_exceeded
            THEN
                EXIT shortcuts;
            END;
            -- This is the body of `append`, because a call would check the values again.
            IF NOT {schema}.try_lock_key({lock_class}, one.key)
                OR pg_sequence_last_value({outbox_seq_text}::regclass) IS NULL
            THEN
                PERFORM {schema}.lock_key({lock_class}, one.key, true);
                IF pg_sequence_last_value({outbox_seq_text}::regclass) IS NULL THEN
                    PERFORM {schema}.resume_sequences({outbox_text});
                END IF;
            END IF;
            IF one.id IS NULL THEN
                one.id := {schema}.uuid7();
            ELSIF NOT {schema}.{outbox_claim_one}(one.id, on_duplicate) THEN
                RETURN one.id::text;
            END IF;
            INSERT INTO {schema}.{outbox} (id, key, topic, type, content_type, headers, payload)
            VALUES (one.id, one.key, one.topic, one.type, one.content_type, one.headers,
                one.payload);
            RETURN one.id::text;
        ELSIF split_part(events, '{"key":"', 11) <> '' AND on_duplicate IN ('fail', 'ignore') THEN
            alike := {schema}.{outbox_append_alike}(events);
            EXIT shortcuts WHEN alike IS NULL;
            RETURN array_to_string(alike, ',');
        END IF;
    END;
    -- This block only parses and validates. Its EXCEPTION clause makes it a subtransaction, so a
    -- write here would consume an extra transaction id in each call.
    BEGIN
        IF events IS NULL OR (on_duplicate IN ('fail', 'ignore')) IS NOT TRUE THEN
            RAISE EXCEPTION 'events must be a JSON array, and on_duplicate "fail" or "ignore"'
                USING ERRCODE = 'invalid_parameter_value';
        END IF;
        -- The aggregates keep the events' order, because they read one function scan without a
        -- join. The casts to domains validate the values; repeats of the first event's value are
        -- skipped.
        SELECT b.*, (b.topics[:1] || array_remove(b.topics, b.topics[1]))::{schema}.event_topic[],
            (b.types[:1] || array_remove(b.types, b.types[1]))::{schema}.event_type[],
            (b.content_types[:1] || array_remove(b.content_types, b.content_types[1]))
                ::{schema}.event_content_type[],
            (b.headers[:1] || array_remove(b.headers, b.headers[1]))::{schema}.event_headers[]
        INTO batch
        FROM (SELECT count(*) AS events, array_agg(e.id) AS ids,
                array_agg(coalesce(e.key, '')::{schema}.event_key::text) AS keys,
                array_agg(coalesce(e.topic, '')) AS topics,
                array_agg(coalesce(e.type, '')) AS types,
                array_agg(coalesce(e.content_type, {content_type_text})) AS content_types,
                array_agg(e.headers::text) AS headers,
                array_agg(e.payload) AS payloads, count(e.not_before) AS later,
                array_agg({schema}.parse_not_before(e.not_before)) AS times,
                sum(num_nonnulls(e.id, e.key, e.topic, e.type, e.content_type, e.headers, e.base64,
                    e.not_before)) AS members,
                string_agg(concat(e.key, e.topic, e.type, e.content_type, e.headers, e.not_before),
                    '') AS texts,
                count(({payload_in})::{schema}.event_{payload}) AS checked
            FROM (SELECT r.*, decode(r.base64, 'base64') AS payload
                FROM json_to_recordset(events::json) AS r (id uuid, key text, topic text, type text,
                    content_type text, headers json, base64 text, not_before text) OFFSET 0) AS e
            ) AS b;
        -- Looking for unknown JSON members needs a slow second parse. Every member has a colon, so
        -- there is none if the known members and their values account for all colons in the text.
        IF octet_length(events) - octet_length(replace(events, ':', '')) <> batch.members
            + octet_length(batch.texts) - octet_length(replace(batch.texts, ':', ''))
        THEN
            -- Unknown members are ignored, unless they look like a misspelt optional member: a
            -- misspelt not_before would send the event too early. A name counts as misspelt if,
            -- apart from case and separators, it differs in at most two adjacent letters.
            SELECT m.k INTO rule
            FROM (SELECT DISTINCT k, translate(lower(k COLLATE "C"), '_- ', '') AS name
                    FROM json_array_elements(events::json) AS e, json_object_keys(e) AS k
                    WHERE k <> ALL ('{content_type,headers,id,not_before}')) AS m,
                unnest('{contenttype,headers,notbefore}'::text[]) AS ours,
                generate_series(0, 9) AS i
            WHERE m.name = 'id' OR abs(length(m.name) - length(ours)) < 2
                AND m.name LIKE left(ours, i) || '%' || substr(ours, i + 3);
            IF FOUND THEN
                RAISE EXCEPTION 'an event has the unknown member %; correct or remove it',
                    to_json(left(rule, 32)) USING ERRCODE = 'invalid_parameter_value';
            END IF;
        END IF;
    EXCEPTION WHEN data_exception OR integrity_constraint_violation THEN
        -- The domains' constraint names are written as error messages, so report the name.
        GET STACKED DIAGNOSTICS rule = CONSTRAINT_NAME;
        RAISE EXCEPTION 'cannot append the events: % [append.invalid]',
            CASE WHEN rule <> '' THEN rule
                WHEN SQLSTATE = '23502' THEN 'a payload is missing; give it as "base64"'
                WHEN SQLSTATE = '22P05' THEN 'a text has a NUL character; remove it'
                ELSE SQLERRM END USING ERRCODE = SQLSTATE;
    END;
    IF batch.later > 0 THEN
        IF NOT {schema}.has_all_features() THEN
            RAISE EXCEPTION 'events for later are not installed; run `postrider init --full`, or'
                ' apply the script of `postrider init --sql` [append.invalid]'
                USING ERRCODE = 'PR007';
        END IF;
        RETURN array_to_string({schema}.{outbox_append_all_at}(batch.ids, NULL, batch.keys,
            batch.topics, batch.types, batch.content_types, batch.headers, batch.payloads,
            on_duplicate, batch.times), ',');
    ELSIF batch.events = 1 THEN
        RETURN {schema}.{outbox_append}(batch.keys[1], batch.topics[1], batch.types[1],
            batch.payloads[1], batch.content_types[1], batch.headers[1]::json, batch.ids[1],
            on_duplicate);
    END IF;
    RETURN array_to_string({schema}.{outbox_append_all}(batch.ids, NULL, batch.keys, batch.topics,
        batch.types, batch.content_types, batch.headers, batch.payloads, on_duplicate), ',');
END
$body$;
