-- Compares the shortcuts of append_many with its general code, on valid texts and damaged ones.

-- Returns the error of a call, or the events that it appends. Then it rolls them back.
CREATE FUNCTION pg_temp.try(outbox text, events text, on_duplicate text) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    ids    text;
    stored text;
BEGIN
    EXECUTE format('SELECT postrider.%s_append_many($1, $2)', outbox) INTO ids
        USING events, on_duplicate;
    EXECUTE format($sql$SELECT concat(string_agg(id::text, ',') = $1, array_agg((key, topic, type,
            content_type, headers, payload, not_before,
            CASE WHEN NOT postrider.is_uuid7(id) THEN id END)))
        FROM postrider.%s_appended()$sql$, outbox) INTO stored USING ids;
    RAISE EXCEPTION 'stored %', stored;
EXCEPTION WHEN OTHERS THEN
    RETURN SQLSTATE || ' ' || SQLERRM;
END
$$;

CREATE TEMP TABLE calls AS
WITH usual (event) AS (
    SELECT '{"key":"k","topic":"t","type":"T","content_type":"c"' || h || ',"base64":"e30="}'
    FROM unnest(ARRAY['', ',"headers":{"zz":"1","a":"2"}']) AS h
), changed (event, other) AS (
    SELECT event, replace(event, old, new)
    FROM usual, unnest(ARRAY['"k"', '"t"', '"T"', '"c"', '"1"', '"e30="']) AS old,
        unnest(ARRAY['""', '"é"', '"eA=="', '"\u0041"', '"\u0000"', '"a\"b"', '"a\"', '"a"b"',
            E'"e3\n0="', '"base64"', 'null', '1e2', '{"b":1}', '"' || repeat('x', 1025) || '"'])
            AS new
    UNION
    SELECT event, replace(event, old, ',' || member || old)
    FROM usual, unnest(ARRAY[',"topic"', ',"base64"']) AS old,
        unnest(ARRAY['"key":"again"', '"id":"01020304-0506-4708-890a-0b0c0d0e0f01"', '"id":null',
            '"id":"x"', '"not_before":"2999-01-01T00:00:00Z"', '"notBefore":"x"', '"n":1e999999',
            '"headers":null', '"headers": {} ', '"headers":{"a":"1","a":"2"}']) AS member
    UNION
    SELECT event, unnest(ARRAY[event, event || ',{}', '[' || event || ']', event || ']'])
    FROM usual
), texts (events) AS (
    SELECT unnest(ARRAY[other, other || repeat(',' || other, 9), repeat(event || ',', 9) || other])
    FROM changed
)
SELECT '[' || events || ']' AS events, 'fail' AS on_duplicate FROM texts
UNION
SELECT format(frame, event || repeat(',' || event, more)), on_duplicate
FROM usual, unnest('{0,9}'::int[]) AS more, unnest(ARRAY['[%s]', '%s', 'x%s]', '[%sx']) AS frame,
    unnest('{ignore,other,NULL}'::text[]) AS on_duplicate
UNION
-- The packages mark only valid events in this layout.
SELECT format(E'\t\r\t[{"key":"%s","topic":"%1$s","type":"T","content_type":"c"%s,"base64":"%s"}]',
    name, headers, base64), on_duplicate
FROM unnest(ARRAY['k', 'headers', 'base64', ':', ',', ' {[%]} ', repeat('x', 255)]) AS name,
    unnest(ARRAY['', ',"headers":{"traceparent":"a"}',
        ',"headers":{"tracestate":"base64","traceparent":"},"}']) AS headers,
    unnest(ARRAY['', 'e30=', '+/8=']) AS base64,
    unnest('{fail,ignore,other,NULL}'::text[]) AS on_duplicate;

CREATE TEMP TABLE outcomes AS
SELECT *, pg_temp.try(outbox, events, on_duplicate) AS outcome
FROM calls, unnest('{outbox,j}'::text[]) AS outbox;

-- From here on, only the general code runs.
DO $$
DECLARE
    source text;
BEGIN
    FOR source IN SELECT pg_get_functiondef(oid) FROM pg_proc WHERE proname LIKE '%_append_many'
    LOOP
        ASSERT source ~ '<<shortcuts>>\s+BEGIN';
        EXECUTE regexp_replace(source, '<<shortcuts>>\s+BEGIN', '\& EXIT shortcuts;');
    END LOOP;
END
$$;
