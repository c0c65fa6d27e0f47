-- The forms of `append` that take what drivers and ORMs send. Each ends in a function of
-- append.sql or later.sql.
--
-- Invariant: a call that fits a function of append.sql resolves to it, and to nothing here.
-- PostgreSQL prefers a parameter of type text to a domain over text, whatever the argument is. So
-- each further family of overloads has one more domain, and is chosen only if no earlier one fits.

-- append_json(key, topic, type, payload, headers, id, on_duplicate), append_at(not_before, …),
-- append_json_at(not_before, …) RETURNS uuid
--
-- `append_json` is like `append`, but the payload is JSON without a cast. `payload` and `headers`
-- may be text, json or jsonb. Text is checked, and stored unchanged.
--
-- The forms with `_at` take a `timestamptz` first, and the event waits until then. Each outbox has
-- all three with the prefix `NAME_`.
--
-- Errors: those of `append`; invalid_text_representation (22P02) for text that is not JSON.
DO $do$
DECLARE
    form pg_catalog.record;
BEGIN
    FOR form IN
        SELECT n.name, t.first, f.parameters, f.arguments, f.later_arguments
        FROM (VALUES ('', ''), ('_at', 'not_before timestamptz, ')) AS t (suffix, first), (
            SELECT '_append', format('topic %s, type %s.event_type, payload %s,'
                    ' content_type text DEFAULT %L, headers %s DEFAULT NULL',
                    h.topic, {schema_ident_text}, p.type, CASE {payload_type_text} WHEN 'json'
                        THEN 'application/json' ELSE p.content_type END, h.type),
                'payload, content_type', 'content_type, headers::json, ' || CASE p.type
                    WHEN 'bytea' THEN 'payload' ELSE 'convert_to(payload::text, ''UTF8'')' END
            FROM (VALUES ('bytea', 'application/octet-stream'), ('json', 'application/json'),
                    ('jsonb', 'application/json'), ('text', 'text/plain; charset=utf-8'))
                    AS p (type, content_type),
                (VALUES ('json', 'text'), ('jsonb', {schema_ident_text} || '.event_topic'))
                    AS h (type, topic)
            UNION ALL
            SELECT '_append_json', format('topic text, type text, payload %s, headers %s', p, h),
                'payload::json, ''application/json''',
                '''application/json'', headers::json, convert_to(payload::json::text, ''UTF8'')'
            FROM unnest(ARRAY['text', 'json', 'jsonb']) AS p,
                unnest(ARRAY['text DEFAULT NULL', 'json', 'jsonb']) AS h
        ) AS f (name, parameters, arguments, later_arguments),
        -- The short names are spelt out, so that each can get a substitute.
        LATERAL (SELECT {outbox_text} || f.name || t.suffix UNION ALL
            SELECT CASE f.name || t.suffix WHEN '_append' THEN 'append'
                WHEN '_append_at' THEN 'append_at' WHEN '_append_json' THEN 'append_json'
                ELSE 'append_json_at' END WHERE {outbox_text} = 'outbox') AS n (name)
    LOOP
        -- With the caller's rights, because the key's type may have a cast that the caller wrote.
        -- Other types are refused: the text of a time or a fraction depends on the session.
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text} || '.'
            || quote_ident(form.name) || '(' || form.first || 'key anycompatible, '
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
            $text$ || CASE form.first WHEN '' THEN $text$
                RETURN {schema}.{outbox_append}(key::text, topic::text COLLATE "C",
                    type::text, $text$ || form.arguments || $text$,
                    headers::json, id, on_duplicate);
            $text$ ELSE $text$
                RETURN {schema}.{outbox_append_later}(not_before, id, key::text,
                    topic::text COLLATE "C", type::text, $text$ || form.later_arguments || $text$,
                    on_duplicate);
            $text$ END || $text$
            END
            $body$
            $text$;
    END LOOP;
END
$do$;

-- Appends up to 100,000 events, and returns their ids in the same order, joined by commas. It takes
-- and returns only text, so it works through every driver.
--
-- `events` is a JSON array of objects. Each has `key`, `topic`, `type` and the payload in `base64`,
-- and may have `content_type`, `headers`, `id` and `not_before` (RFC 3339), but nothing else.
--
-- Errors: those of `append`, with a code such as `[append.invalid]` in the message.
CREATE OR REPLACE FUNCTION {schema}.{outbox_append_many}(
    events text, on_duplicate text DEFAULT 'fail'
) RETURNS text LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    batch pg_catalog.record;
    rule  pg_catalog.text;
BEGIN
    -- This block must not write: it would use up a subtransaction's id in each call.
    BEGIN
        IF events IS NULL OR (on_duplicate IN ('fail', 'ignore')) IS NOT TRUE THEN
            RAISE EXCEPTION 'events must be a JSON array, and on_duplicate "fail" or "ignore"'
                USING ERRCODE = 'invalid_parameter_value';
        END IF;
        -- A scan of a function, with nothing beside it, yields the array's own order.
        -- The casts are checks. Whatever an event shares with the first one is checked once.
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
        -- Parsing again is slow, and needless if the known members account for every colon.
        IF octet_length(events) - octet_length(replace(events, ':', '')) <> batch.members
            + octet_length(batch.texts) - octet_length(replace(batch.texts, ':', ''))
        THEN
            -- A misspelt not_before would send its event at once. Other extra members are ignored.
            -- A misspelling differs in case and separators, and in at most two adjacent letters.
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
        -- A domain's check is named by what a refusal should say.
        GET STACKED DIAGNOSTICS rule = CONSTRAINT_NAME;
        RAISE EXCEPTION 'cannot append the events: % [append.invalid]',
            CASE WHEN rule <> '' THEN rule
                WHEN SQLSTATE = '23502' THEN 'a payload is missing; give it as "base64"'
                WHEN SQLSTATE = '22P05' THEN 'a text has a NUL character; remove it'
                ELSE SQLERRM END USING ERRCODE = SQLSTATE;
    END;
    IF batch.later > 0 THEN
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
