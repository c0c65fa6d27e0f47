-- Turns the mapping of an adopted table into the SQL of the view that presents its rows as events.
-- A mapping is a JSON object that says which column holds which field of an event.

-- Raises an error if the mapping is not an object, or has an unknown field or time zone. A
-- misspelled field would otherwise be ignored silently.
CREATE OR REPLACE FUNCTION {schema}.check_mapping(mapping jsonb) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    fields  pg_catalog.text[] :=
        ARRAY['id', 'key', 'topic', 'type', 'payload', 'created_at', 'content_type',
        'headers', 'number', 'delete', 'policy', 'time_zone'];
    unknown pg_catalog.text;
BEGIN
    IF jsonb_typeof(mapping) <> 'object' THEN
        RAISE EXCEPTION 'mapping must be a JSON object'
            USING ERRCODE = 'invalid_parameter_value', HINT = 'For example: {"key": "a_column"}.';
    END IF;
    SELECT k INTO unknown FROM jsonb_object_keys(mapping) AS k
        WHERE k <> ALL (fields) ORDER BY k LIMIT 1;
    IF FOUND THEN
        RAISE EXCEPTION 'mapping: there is no field "%"', left(unknown, 64)
            USING ERRCODE = 'invalid_parameter_value',
                HINT = 'The fields: ' || array_to_string(fields, ', ');
    END IF;
    -- Accept only named zones, because PostgreSQL would read "+02:00" as two hours west of UTC.
    IF mapping->'time_zone' <> 'null' AND NOT EXISTS (SELECT FROM pg_timezone_names AS z
        WHERE z.name = mapping->>'time_zone')
    THEN
        RAISE EXCEPTION 'mapping: "time_zone" is %, which is not the name of a time zone',
            left((mapping->'time_zone')::text, 64) USING ERRCODE = 'invalid_parameter_value',
                HINT = 'Use a name from pg_timezone_names, such as "UTC" or "Europe/Berlin".';
    END IF;
END
$body$;

-- Returns the SQL expression and the type for one field of an event. The mapping gives either a
-- column's name or a constant. If it omits the field, the first existing column named in `usual` is
-- used. Without such a column, the results are NULL.
CREATE OR REPLACE FUNCTION {schema}.mapped_field(
    source regclass, mapping jsonb, field text, usual text[], OUT expression text, OUT type oid
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    wanted pg_catalog.jsonb := mapping->field;
    name   pg_catalog.text := wanted #>> '{}';
BEGIN
    IF jsonb_typeof(wanted) = 'object' AND jsonb_typeof(wanted->'value') = 'string' THEN
        expression := quote_literal(wanted->>'value') || '::text';
        type := 'text'::regtype;
        RETURN;
    END IF;
    IF wanted IS NULL THEN
        SELECT u INTO name FROM unnest(usual) WITH ORDINALITY AS u (u, n)
            JOIN pg_attribute a ON a.attrelid = source AND a.attname = u AND a.attnum > 0
                AND NOT a.attisdropped ORDER BY n LIMIT 1;
        IF name IS NULL THEN
            RETURN;
        END IF;
    END IF;
    SELECT 'o.' || quote_ident(a.attname), a.atttypid INTO expression, type FROM pg_attribute a
        WHERE a.attrelid = source AND a.attname = name AND a.attnum > 0 AND NOT a.attisdropped;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'mapping: field "%" is mapped to "%", but % has no such column',
            field, name, source
            USING ERRCODE = 'undefined_column', HINT = 'Its columns: ' || (
                SELECT string_agg(a.attname, ', ' ORDER BY a.attnum) FROM pg_attribute a
                WHERE a.attrelid = source AND a.attnum > 0 AND NOT a.attisdropped);
    END IF;
END
$body$;

-- Returns the view's SELECT list. Its expressions must never raise an error, because one bad row
-- would stop all delivery. An invalid value becomes NULL or passes unchanged, so that the relay can
-- set that row aside as a dead letter.
CREATE OR REPLACE FUNCTION {schema}.mapped_columns(a {schema}.adopted) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption    ALIAS FOR $1;
    source      pg_catalog.regclass := adoption.source::regclass;
    identity    pg_catalog.text :=
        (SELECT f.identity FROM {schema}.feed f WHERE f.outbox = adoption.outbox);
    mapped      pg_catalog.record;
    id          pg_catalog.text;
    event_time  pg_catalog.text;
    payload     pg_catalog.text;
    headers     pg_catalog.text := 'NULL::text';
    text_fields pg_catalog.text := '';
    field       pg_catalog.text;
BEGIN
    FOREACH field IN ARRAY ARRAY['id', 'key', 'topic', 'type', 'payload'] LOOP
        mapped := {schema}.mapped_field(source, adoption.mapping, field, CASE field
            WHEN 'key' THEN ARRAY['aggregateid', 'aggregate_id', 'key']
            WHEN 'topic' THEN ARRAY['aggregatetype', 'aggregate_type', 'topic']
            ELSE ARRAY[field] END);
        IF mapped.expression IS NULL THEN
            RAISE EXCEPTION 'mapping: no column for "%" was found in %', field, source
                USING ERRCODE = 'undefined_column', HINT = format('Add {"%s": "a_column"} or'
                    ' {"%s": {"value": "a constant"}} to the mapping.', field, field);
        END IF;
        IF field = 'id' THEN
            id := CASE WHEN mapped.type = 'uuid'::regtype THEN mapped.expression
                -- An integer is unique only within this table. Hashing it with the outbox's random
                -- identity gives a globally unique UUID.
                WHEN mapped.type IN ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype)
                    THEN format('md5(%L || %s::text)::uuid', identity || '/', mapped.expression)
                ELSE format('CASE WHEN %1$s::text ~* %2$L THEN (%1$s::text)::uuid END',
                    mapped.expression, '^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$') END;
            IF id LIKE 'CASE %' THEN
                RAISE WARNING 'mapping: "id" has type %; a row whose id is not a UUID becomes a'
                    ' dead letter', mapped.type::regtype
                    USING HINT = 'For other ids, such as ULIDs, map'
                    ' "id" to a column of whole numbers and send your own id as a header.';
            END IF;
        ELSIF field = 'payload' THEN
            payload := CASE WHEN mapped.type = 'bytea'::regtype THEN mapped.expression
                ELSE format('convert_to(%s::text, %L)', mapped.expression, 'UTF8') END;
            text_fields := text_fields || format(', coalesce(%s, %L) COLLATE "C" AS content_type',
                coalesce(({schema}.mapped_field(source, adoption.mapping, 'content_type',
                    ARRAY['content_type'])).expression || '::text', 'NULL::text'),
                CASE WHEN mapped.type = 'bytea'::regtype THEN 'application/octet-stream'
                    WHEN mapped.type IN ('json'::regtype, 'jsonb'::regtype) THEN 'application/json'
                    ELSE 'text/plain; charset=utf-8' END);
        ELSE
            text_fields := text_fields
                || format(', %s::text COLLATE "C" AS %I', mapped.expression, field);
        END IF;
    END LOOP;
    mapped := {schema}.mapped_field(source, adoption.mapping, 'created_at', ARRAY['created_at']);
    -- An event cannot hold an infinite time, or a year outside 1 to 9999, so such times become
    -- NULL, as do all local times if "time_zone" is null. postgres-wal applies the same rules.
    event_time := CASE WHEN mapped.expression IS NULL THEN 'NULL::timestamptz'
        WHEN mapped.type = 'timestamptz'::regtype
            THEN format('CASE WHEN %1$s >= %2$L AND %1$s < %3$L THEN %1$s END', mapped.expression,
                '0001-01-01 00:00:00+00', '9999-12-30 22:00:01+00')
        WHEN mapped.type = 'timestamp'::regtype AND adoption.mapping ? 'time_zone'
            THEN format('CASE WHEN %1$s < %3$L OR %1$s >= %4$L THEN NULL'
                ' WHEN %1$s AT TIME ZONE %2$L < %5$L THEN %1$s AT TIME ZONE %2$L END',
                mapped.expression, adoption.mapping->>'time_zone', '0001-01-01 00:00:00',
                '9999-12-30 22:00:01', '9999-12-30 22:00:01+00')
        WHEN mapped.type = 'timestamp'::regtype
            THEN format('CASE WHEN %1$s >= %3$L AND %1$s < %4$L THEN %1$s AT TIME ZONE %2$L END',
                mapped.expression, 'UTC', '0001-01-01 00:00:00', '9999-12-30 22:00:01')
        WHEN mapped.type = 'bigint'::regtype
            THEN format('CASE WHEN %1$s BETWEEN 0 AND 100000000000000'
                ' THEN to_timestamp(%1$s / 1000.0) END', mapped.expression) END;
    IF event_time IS NULL THEN
        RAISE EXCEPTION 'mapping: "created_at" has the unsupported type %', mapped.type::regtype
            USING ERRCODE = 'datatype_mismatch',
                HINT = 'Use a timestamp column, or a bigint column with milliseconds since 1970.';
    END IF;
    IF jsonb_typeof(adoption.mapping #> '{headers,columns}') = 'object' THEN
        SELECT format('nullif(json_strip_nulls(json_build_object(%s))::text, %L)', string_agg(
                format('%L, %s::text', h.key, ({schema}.mapped_field(source,
                    jsonb_build_object('headers', h.value), 'headers', '{}')).expression), ', '),
                '{}')
            INTO headers FROM jsonb_each(adoption.mapping #> '{headers,columns}') AS h;
    ELSE
        mapped := {schema}.mapped_field(source, adoption.mapping, 'headers', ARRAY['headers']);
        headers := CASE WHEN mapped.expression IS NULL THEN headers
            -- Convert the headers' values to strings. JSON that is not an object, or has an escape
            -- that could raise an error, passes unchanged for the relay to check. Tables adopted
            -- under schema version 12 keep treating a non-object as no headers.
            WHEN mapped.type IN ('json'::regtype, 'jsonb'::regtype) THEN format(
                'CASE WHEN ' || CASE WHEN {schema}.is_from_version_12(adoption.outbox)
                    THEN '%3$s_typeof(%1$s) <> %2$L' ELSE '%1$s::text IN (''null'', ''[]'')' END
                || ' THEN NULL'
                ' WHEN %3$s_typeof(%1$s) <> %2$L OR %1$s::text ~* %4$L'
                ' THEN %1$s::text ELSE (SELECT json_object_agg(h.key, h.value)::text'
                ' FROM %3$s_each_text(%1$s) AS h) END', mapped.expression, 'object',
                mapped.type::regtype, E'\\\\u(0000|d[89a-f])')
            ELSE format('nullif(%s::text, %L)', mapped.expression, '') END;
    END IF;
    RETURN format('%s AS xid, o.%s::bigint AS seq, %s AS created_at, %s AS id%s, %s AS headers,'
        ' %s AS payload', CASE WHEN adoption.columns THEN 'o.postrider_xid' ELSE 'NULL::xid8' END,
        adoption.number, event_time, id, text_fields, headers, payload);
END
$body$;
