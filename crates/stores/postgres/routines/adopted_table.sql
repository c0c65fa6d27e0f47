-- Adopting an existing table as an outbox: a table of Debezium's event router (id, aggregatetype,
-- aggregateid, type, payload), or any other by a mapping of its columns.
--
-- A view named after the outbox shows the table's rows as an outbox's, and the functions of an
-- ordinary outbox are made for it from the same texts. Nothing is added to the table unasked.

-- The SQL of one field of an event, and its type, from the mapping: a column's name, or an object
-- {"value": "a constant"}. Without an entry, the first of `usual` that is a column; else NULL.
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

-- The view's columns. What can't be read must not fail here: it becomes NULL or stays as it is, and
-- the reader parks it.
CREATE OR REPLACE FUNCTION {schema}.mapped_columns(a {schema}.adopted) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    source   pg_catalog.regclass := a.source::regclass;
    identity pg_catalog.text := (SELECT f.identity FROM {schema}.feed f WHERE f.outbox = a.outbox);
    f        pg_catalog.record;
    id       pg_catalog.text;
    at       pg_catalog.text;
    payload  pg_catalog.text;
    headers  pg_catalog.text := 'NULL::text';
    texts    pg_catalog.text := '';
    field    pg_catalog.text;
BEGIN
    FOREACH field IN ARRAY ARRAY['id', 'key', 'topic', 'type', 'payload'] LOOP
        f := {schema}.mapped_field(source, a.mapping, field, CASE field
            WHEN 'key' THEN ARRAY['aggregateid', 'aggregate_id', 'key']
            WHEN 'topic' THEN ARRAY['aggregatetype', 'aggregate_type', 'topic']
            ELSE ARRAY[field] END);
        IF f.expression IS NULL THEN
            RAISE EXCEPTION 'mapping: no column for "%" was found in %', field, source
                USING ERRCODE = 'undefined_column', HINT = format('Add {"%s": "a_column"} or'
                    ' {"%s": {"value": "a constant"}} to the mapping.', field, field);
        END IF;
        IF field = 'id' THEN
            id := CASE WHEN f.type = 'uuid'::regtype THEN f.expression
                -- Numbers are unique in this table only; as a UUID, everywhere.
                WHEN f.type IN ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype)
                    THEN format('md5(%L || %s::text)::uuid', identity || '/', f.expression)
                ELSE format('CASE WHEN %1$s::text ~* %2$L THEN (%1$s::text)::uuid END',
                    f.expression, '^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$') END;
            IF id LIKE 'CASE %' THEN
                RAISE WARNING 'mapping: "id" has type %; a row whose id is not a UUID becomes a'
                    ' dead letter', f.type::regtype USING HINT = 'For other ids, such as ULIDs, map'
                    ' "id" to a column of whole numbers and send your own id as a header.';
            END IF;
        ELSIF field = 'payload' THEN
            payload := CASE WHEN f.type = 'bytea'::regtype THEN f.expression
                ELSE format('convert_to(%s::text, %L)', f.expression, 'UTF8') END;
            texts := texts || format(', coalesce(%s, %L) COLLATE "C" AS content_type',
                coalesce(({schema}.mapped_field(source, a.mapping, 'content_type',
                    ARRAY['content_type'])).expression || '::text', 'NULL::text'),
                CASE WHEN f.type = 'bytea'::regtype THEN 'application/octet-stream'
                    WHEN f.type IN ('json'::regtype, 'jsonb'::regtype) THEN 'application/json'
                    ELSE 'text/plain; charset=utf-8' END);
        ELSE
            texts := texts || format(', %s::text COLLATE "C" AS %I', f.expression, field);
        END IF;
    END LOOP;
    f := {schema}.mapped_field(source, a.mapping, 'created_at', ARRAY['created_at']);
    -- Infinity, BC and what lies beyond the year 9999 stand for no time, and would not fit in an
    -- event either. The bounds are those of what reads the log.
    at := CASE WHEN f.expression IS NULL THEN 'NULL::timestamptz'
        WHEN f.type = 'timestamptz'::regtype
            THEN format('CASE WHEN %1$s >= %2$L AND %1$s < %3$L THEN %1$s END', f.expression,
                '0001-01-01 00:00:00+00', '9999-12-30 22:00:01+00')
        WHEN f.type = 'timestamp'::regtype AND a.mapping ? 'time_zone'
            THEN format('CASE WHEN %1$s < %3$L OR %1$s >= %4$L THEN NULL'
                ' WHEN %1$s AT TIME ZONE %2$L < %5$L THEN %1$s AT TIME ZONE %2$L END',
                f.expression, a.mapping->>'time_zone', '0001-01-01 00:00:00', '9999-12-30 22:00:01',
                '9999-12-30 22:00:01+00')
        WHEN f.type = 'timestamp'::regtype
            THEN format('CASE WHEN %1$s >= %3$L AND %1$s < %4$L THEN %1$s AT TIME ZONE %2$L END',
                f.expression, 'UTC', '0001-01-01 00:00:00', '9999-12-30 22:00:01')
        WHEN f.type = 'bigint'::regtype
            THEN format('CASE WHEN %1$s BETWEEN 0 AND 100000000000000'
                ' THEN to_timestamp(%1$s / 1000.0) END', f.expression) END;
    IF at IS NULL THEN
        RAISE EXCEPTION 'mapping: "created_at" has the unsupported type %', f.type::regtype
            USING ERRCODE = 'datatype_mismatch',
                HINT = 'Use a timestamp column, or a bigint column with milliseconds since 1970.';
    END IF;
    IF jsonb_typeof(a.mapping #> '{headers,columns}') = 'object' THEN
        SELECT format('nullif(json_strip_nulls(json_build_object(%s))::text, %L)', string_agg(
                format('%L, %s::text', h.key, ({schema}.mapped_field(source,
                    jsonb_build_object('headers', h.value), 'headers', '{}')).expression), ', '),
                '{}')
            INTO headers FROM jsonb_each(a.mapping #> '{headers,columns}') AS h;
    ELSE
        f := {schema}.mapped_field(source, a.mapping, 'headers', ARRAY['headers']);
        headers := CASE WHEN f.expression IS NULL THEN headers
            -- What is no object, or can't be unescaped, stays as it is. Version 12 left the former
            -- out, and its tables still do.
            WHEN f.type IN ('json'::regtype, 'jsonb'::regtype) THEN format(
                'CASE WHEN ' || CASE WHEN {schema}.is_from_version_12(a.outbox)
                    THEN '%3$s_typeof(%1$s) <> %2$L' ELSE '%1$s::text IN (''null'', ''[]'')' END
                || ' THEN NULL'
                ' WHEN %3$s_typeof(%1$s) <> %2$L OR %1$s::text ~* %4$L'
                ' THEN %1$s::text ELSE (SELECT json_object_agg(h.key, h.value)::text'
                ' FROM %3$s_each_text(%1$s) AS h) END', f.expression, 'object', f.type::regtype,
                E'\\\\u(0000|d[89a-f])')
            ELSE format('nullif(%s::text, %L)', f.expression, '') END;
    END IF;
    RETURN format('%s AS xid, o.%s::bigint AS seq, %s AS created_at, %s AS id%s, %s AS headers,'
        ' %s AS payload', CASE WHEN a.columns THEN 'o.postrider_xid' ELSE 'NULL::xid8' END,
        a.number, at, id, texts, headers, payload);
END
$body$;

-- The sequence from which a column's numbers are drawn; NULL where there is none, or no such
-- column.
CREATE OR REPLACE FUNCTION {schema}.sequence_of(source regclass, number name) RETURNS regclass
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce((SELECT pg_get_serial_sequence(source::text, number)::regclass
        FROM pg_attribute a WHERE a.attrelid = source AND a.attname = number), (
        SELECT d.refobjid::regclass FROM pg_attribute a
        JOIN pg_attrdef e ON e.adrelid = a.attrelid AND e.adnum = a.attnum
        JOIN pg_depend d ON d.classid = 'pg_attrdef'::regclass AND d.objid = e.oid
        JOIN pg_class c ON c.oid = d.refobjid AND c.relkind = 'S'
        WHERE d.refclassid = 'pg_class'::regclass AND a.attrelid = source AND a.attname = number
        LIMIT 1))
$body$;

-- Adds the two columns, in this order, because defaults are evaluated in the order of columns: a
-- row's transaction id is drawn before its number. Rows that are there are numbered by their time,
-- else as they lie. Locks the table to the end of the transaction.
CREATE OR REPLACE FUNCTION {schema}.add_feed_columns(source regclass, created_at text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    fired  pg_catalog.record;
    last   bigint;
    forced boolean := (SELECT c.relforcerowsecurity FROM pg_class AS c WHERE c.oid = source);
BEGIN
    -- Every row needs a number, also one that a policy hides from this session.
    EXECUTE format('ALTER TABLE %s NO FORCE ROW LEVEL SECURITY', source);
    EXECUTE format('ALTER TABLE %s ADD COLUMN postrider_xid xid8, ADD COLUMN postrider_seq bigint',
        source);
    EXECUTE format('ALTER TABLE %s ALTER COLUMN postrider_xid SET DEFAULT pg_current_xact_id()',
        source);
    -- The application's triggers have nothing to do with this.
    CREATE TEMP TABLE postrider_fired ON COMMIT DROP AS
        SELECT t.tgname, t.tgenabled FROM pg_trigger t
        WHERE t.tgrelid = source AND NOT t.tgisinternal AND t.tgenabled <> 'D';
    FOR fired IN SELECT * FROM pg_temp.postrider_fired LOOP
        EXECUTE format('ALTER TABLE %s DISABLE TRIGGER %I', source, fired.tgname);
    END LOOP;
    EXECUTE format('UPDATE %1$s AS o SET postrider_xid = pg_current_xact_id(), postrider_seq = n.n'
        ' FROM (SELECT r.ctid, row_number() OVER (ORDER BY %2$s r.ctid) AS n FROM %1$s AS r) AS n'
        ' WHERE o.ctid = n.ctid', source,
        CASE WHEN created_at IS NULL THEN '' ELSE 'r.' || created_at || ',' END);
    GET DIAGNOSTICS last = ROW_COUNT;
    FOR fired IN SELECT * FROM pg_temp.postrider_fired LOOP
        EXECUTE format('ALTER TABLE %s ENABLE %s TRIGGER %I', source, CASE fired.tgenabled
            WHEN 'A' THEN 'ALWAYS' WHEN 'R' THEN 'REPLICA' ELSE '' END, fired.tgname);
    END LOOP;
    DROP TABLE pg_temp.postrider_fired;
    IF forced THEN
        EXECUTE format('ALTER TABLE %s FORCE ROW LEVEL SECURITY', source);
    END IF;
    EXECUTE format('ALTER TABLE %s ALTER COLUMN postrider_xid SET NOT NULL,'
        ' ALTER COLUMN postrider_seq SET NOT NULL,'
        ' ALTER COLUMN postrider_seq ADD GENERATED ALWAYS AS IDENTITY (CACHE 1)', source);
    IF last > 0 THEN
        PERFORM setval({schema}.sequence_of(source, 'postrider_seq'), last, true);
    END IF;
    -- Not unique: an insert must work in a copy that has left the sequence behind.
    EXECUTE format('CREATE INDEX ON %s (postrider_seq)', source);
    EXECUTE format('CREATE INDEX ON %s (postrider_xid, postrider_seq)', source);
END
$body$;

-- Why a table can't be adopted.
CREATE OR REPLACE FUNCTION {schema}.check_adoptable(source regclass, columns boolean) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    kind pg_catalog."char" := (SELECT c.relkind FROM pg_class c WHERE c.oid = source);
BEGIN
    IF kind <> 'r' AND NOT (kind = 'p' AND NOT columns) THEN
        RAISE EXCEPTION '% is not a table that can be adopted', source
            USING ERRCODE = 'wrong_object_type', HINT = CASE kind WHEN 'p' THEN 'add_columns does'
                ' not work on a partitioned table. Map "number" to a column that is filled from a'
                ' sequence.'
                ELSE 'Pass an ordinary table.' END;
    END IF;
END
$body$;

-- Why the numbers of a sequence can't carry a feed.
CREATE OR REPLACE FUNCTION {schema}.check_sequence(source text, number text, sequence regclass)
RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    s pg_catalog.pg_sequence%ROWTYPE;
BEGIN
    IF sequence IS NULL THEN
        RAISE EXCEPTION 'column %.% is not filled from a sequence', source, number
            USING ERRCODE = 'invalid_parameter_value', HINT = 'Pass add_columns => true, which'
                ' adds postrider_xid and postrider_seq. Or, with weaker guarantees, map'
                ' {"number": "a_column"} to a column whose default uses a sequence.';
    END IF;
    SELECT * INTO STRICT s FROM pg_sequence q WHERE q.seqrelid = sequence;
    IF s.seqcache <> 1 OR s.seqincrement <> 1 OR s.seqcycle THEN
        RAISE EXCEPTION 'sequence % has CACHE % INCREMENT %; it needs CACHE 1, INCREMENT 1 and NO'
            ' CYCLE, or events would be lost', sequence, s.seqcache, s.seqincrement
            USING ERRCODE = 'invalid_parameter_value',
                HINT = format('ALTER SEQUENCE %s CACHE 1 INCREMENT 1 NO CYCLE', sequence);
    END IF;
END
$body$;

-- The first ticks: nothing, and then all that was there, so that it is read once. Every row there
-- is settled, because the table is locked; those to come have larger numbers.
CREATE OR REPLACE FUNCTION {schema}.first_ticks(a {schema}.adopted) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM {schema}.run_template('ticks', a);
    IF a.columns AND pg_sequence_last_value(a.sequence::regclass) > 0 THEN
        EXECUTE format('INSERT INTO %1$s.%2$I (stamp, seq_lo, seq_hi, floor, system, timeline,'
            ' generation, anchor, snap) SELECT stamp + 1, $1, $1, $1, system, timeline, generation,'
            ' true, pg_current_snapshot() FROM %1$s.%2$I', {schema_ident_text},
            a.outbox || '_tick') USING pg_sequence_last_value(a.sequence::regclass);
    END IF;
END
$body$;

-- Refuses what would be passed over: a field that is written wrongly, most of all.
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
    -- Only names: PostgreSQL would read "+02:00" as two hours west.
    IF mapping ? 'time_zone' AND NOT EXISTS (SELECT FROM pg_timezone_names AS z
        WHERE z.name = mapping->>'time_zone')
    THEN
        RAISE EXCEPTION 'mapping: "time_zone" is %, which is not the name of a time zone',
            left((mapping->'time_zone')::text, 64) USING ERRCODE = 'invalid_parameter_value',
                HINT = 'Use a name from pg_timezone_names, such as "UTC" or "Europe/Berlin".';
    END IF;
END
$body$;

-- Returns how many rows of an adopted table the server's statistics count as deleted, with those
-- that this session has not reported yet.
CREATE OR REPLACE FUNCTION {schema}.count_deletes(outbox text) RETURNS bigint
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (WITH RECURSIVE tree (part) AS (
            SELECT a.source::oid FROM {schema}.find_adopted(outbox) AS a
            UNION ALL SELECT i.inhrelid FROM tree JOIN pg_inherits AS i ON i.inhparent = tree.part)
        SELECT sum(pg_stat_get_tuples_deleted(t.part) + pg_stat_get_xact_tuples_deleted(t.part))
        FROM tree AS t);
END
$body$;

-- Checks the finished view with the casts that it uses, and records the table's present hooks.
CREATE OR REPLACE FUNCTION {schema}.accept_adoption(a {schema}.adopted) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    view     pg_catalog.regclass := ({schema}.find_adopted(a.outbox)).view;
    obstacle pg_catalog.text;
BEGIN
    PERFORM {schema}.check_table_trust(view, ARRAY[a.trusted_owner], false);
    EXECUTE format('SELECT %I.%I(NULL::name)', {schema_text}, a.outbox || '_check');
    UPDATE {schema}.adopted AS k SET hooks = ARRAY(SELECT {schema}.list_hooks(view))
        WHERE k.outbox = a.outbox;
    obstacle := {schema}.find_delete_obstacle(a.outbox);
    IF obstacle IS NOT NULL THEN
        RAISE WARNING '%', obstacle;
    END IF;
    FOR obstacle IN SELECT {schema}.list_column_warnings(a.outbox) LOOP
        RAISE WARNING '%', obstacle;
    END LOOP;
END
$body$;

-- Makes an existing table an outbox, and returns the outbox's name. The relay and `read_feed` then
-- read it like any other. Call it again to change the mapping. Each call accepts the table's
-- current triggers, rules and policies.
--
-- - `source`: the table.
-- - `mapping`: a JSON object. The fields "id", "key", "topic", "type", "payload", "created_at",
--   "content_type" and "headers" each name a column; `{"value": "text"}` gives a constant instead.
--   The defaults fit Debezium's outbox table. "number" names the column that orders the rows.
--   `"delete": true` lets retention delete rows. "policy" names a row security policy that shows
--   Postrider every row. "time_zone" names the zone of a "created_at" of type `timestamp`; the
--   default is UTC.
-- - `add_columns`: true adds the indexed columns postrider_xid and postrider_seq, and locks the
--   table meanwhile. All guarantees of an outbox then hold, if writers lock each key themselves.
--   With false, "number" must be filled from a sequence, and the guarantees are weaker: see
--   `adopted_warnings`.
-- - `outbox`: the outbox's name, 1 to 48 bytes. The default is the table's name.
-- - `partitions`: 1 to 1,024. Only the first call uses it.
-- - `trust_owner`: true accepts a table of another role. That role can then run code as the caller
--   and as the relay. NULL keeps the earlier choice.
--
-- Errors: undefined_column (42703), datatype_mismatch (42804) or invalid_parameter_value (22023) if
-- the mapping or the sequence does not fit; duplicate_object (42710) if the name is taken;
-- wrong_object_type (42809) if `source` can't be adopted; insufficient_privilege (42501) if an
-- untrusted role owns the table; PR007 if the change would lose events; PR010 if row security can
-- hide rows.
CREATE OR REPLACE FUNCTION {schema}.adopt_table(
    source regclass, mapping jsonb DEFAULT '{}', add_columns boolean DEFAULT false,
    outbox text DEFAULT NULL, partitions integer DEFAULT 8, trust_owner boolean DEFAULT NULL
) RETURNS text LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a     {schema}.adopted%ROWTYPE;
    known {schema}.adopted%ROWTYPE;
    name  pg_catalog.name;
    at    pg_catalog.text;
    read  pg_catalog.jsonb;
    head  pg_catalog.record;
    -- The routines that are here before, others' among them.
    there pg_catalog.oid[] := ARRAY(SELECT p.oid FROM pg_proc p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text}));
BEGIN
    SELECT format('%I.%I', n.nspname, c.relname), coalesce(adopt_table.outbox, c.relname)
        INTO STRICT a.source, a.outbox
        FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE c.oid = adopt_table.source;
    IF octet_length(a.outbox) NOT BETWEEN 1 AND 48 OR partitions NOT BETWEEN 1 AND 1024 THEN
        RAISE EXCEPTION 'an outbox needs a name of 1 to 48 bytes, and 1 to 1024 partitions'
            USING ERRCODE = 'invalid_parameter_value', HINT = 'To choose the name, pass outbox =>'
                ' ''a_name''.';
    END IF;
    SELECT * INTO known FROM {schema}.adopted k WHERE k.outbox = a.outbox;
    IF known.source <> a.source OR known.columns <> add_columns OR known.source IS NULL
        AND EXISTS (SELECT FROM {schema}.feed f WHERE f.outbox = a.outbox)
    THEN
        RAISE EXCEPTION 'outbox "%" already exists, with another table or another add_columns'
            ' setting', a.outbox
            USING ERRCODE = 'duplicate_object',
                HINT = CASE WHEN known.source IS NULL
                    THEN 'That outbox is not an adopted table. Pass outbox => ''another_name'','
                        ' and configure the relay with that name.'
                    ELSE 'Pass outbox => ''another_name'', or call release_table first.' END;
    END IF;
    IF known.source IS NULL AND EXISTS (SELECT FROM pg_class c WHERE c.relname = a.outbox
        AND c.relnamespace = to_regnamespace({schema_ident_text}))
    THEN
        -- Most of all the table itself, in a schema that is shared.
        RAISE EXCEPTION '%.% already exists, but the outbox needs that name for its view',
            {schema_text}, a.outbox USING ERRCODE = 'duplicate_object',
                HINT = 'Pass outbox => ''another_name'', and configure the relay with that name.';
    END IF;
    PERFORM {schema}.check_adoptable(source, add_columns);
    a.trusted_owner := {schema}.choose_trusted_owner(source, trust_owner, known.trusted_owner);
    PERFORM {schema}.check_table_trust(source, ARRAY[a.trusted_owner], false);
    a.hooks := '{}';
    a.memberships := '{}';
    a.mapping := coalesce(mapping, '{}');
    PERFORM {schema}.check_mapping(a.mapping);
    -- Several remedies say to call this function again, and it is easy to forget the mapping then.
    IF EXISTS (SELECT FROM jsonb_object_keys(known.mapping) k WHERE a.mapping->k IS NULL) THEN
        RAISE WARNING 'the mapping of outbox "%" was %, and the fields that this call omits return'
            ' to their defaults', a.outbox, known.mapping
            USING HINT = 'To keep them, call adopt_table again with the whole mapping.';
    END IF;
    a.columns := add_columns;
    name := CASE WHEN add_columns THEN 'postrider_seq' ELSE coalesce(mapping->>'number', 'id') END;
    IF known.source IS NULL THEN
        INSERT INTO {schema}.feed AS f (outbox, payload) VALUES (a.outbox, 'bytea');
        INSERT INTO {schema}.generation AS g (outbox, number, partitions, after_stamp)
            VALUES (a.outbox, 0, adopt_table.partitions, 0);
        IF add_columns THEN
            -- No writer is open once this is held: what is there is settled.
            EXECUTE format('LOCK TABLE %s IN SHARE ROW EXCLUSIVE MODE', a.source);
            IF {schema}.sequence_of(source, name) IS NULL THEN
                PERFORM {schema}.check_table_trust(source, ARRAY[a.trusted_owner], true);
                at := ({schema}.mapped_field(source, a.mapping, 'created_at',
                    ARRAY['created_at'])).expression;
                PERFORM {schema}.add_feed_columns(source, substring(at FROM E'^o\\.(.*)'));
            END IF;
        END IF;
    END IF;
    a.number := quote_ident(name);
    PERFORM {schema}.check_sequence(a.source, name, {schema}.sequence_of(source, name));
    SELECT format('%I.%I', n.nspname, c.relname) INTO STRICT a.sequence
        FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE c.oid = {schema}.sequence_of(source, name);
    PERFORM {schema}.check_replacement(a, ({schema}.find_adopted(a.outbox)).source);
    a.earlier := CASE WHEN known.source IS NULL THEN '[]' WHEN known.mapping = a.mapping
        THEN known.earlier ELSE jsonb_path_query_array(jsonb_build_array(known.mapping)
            || known.earlier, '$[0 to 15]') END;
    INSERT INTO {schema}.adopted AS k VALUES (a.*)
        ON CONFLICT ON CONSTRAINT adopted_pkey DO UPDATE SET source = excluded.source,
            sequence = excluded.sequence, number = excluded.number, mapping = excluded.mapping,
            earlier = excluded.earlier, trusted_owner = excluded.trusted_owner;
    SELECT ({schema}.find_mapped_columns(a.outbox)).numbers INTO read
        WHERE ({schema}.find_adopted(a.outbox)).source = adopt_table.source;
    EXECUTE format('CREATE OR REPLACE VIEW %s.%I AS SELECT %s FROM %s AS o', {schema_ident_text},
        a.outbox, {schema}.mapped_columns(a), a.source);
    IF known.source IS NULL THEN
        PERFORM {schema}.first_ticks(a);
    END IF;
    PERFORM {schema}.create_adopted_routines(a);
    PERFORM {schema}.publish_mapped_columns(a, read);
    PERFORM {schema}.accept_adoption(a);
    IF known.source IS NULL AND add_columns THEN
        EXECUTE format('SELECT %1$I.%2$I(max(t.stamp)) FROM %1$I.%3$I AS t', {schema_text},
            a.outbox || '_note', a.outbox || '_tick');
    END IF;
    -- Each call begins the totals of adopted_notes.sql, which ends a report of deleted rows.
    EXECUTE format('SELECT t.stamp, (SELECT CASE WHEN count(*) < 100000 THEN count(*) ELSE t.seq_hi'
        ' END FROM (SELECT FROM %s AS o WHERE o.%s::bigint <= t.seq_hi LIMIT 100000) AS l) AS seen'
        ' FROM %I.%I AS t ORDER BY t.stamp DESC LIMIT 1', a.source, a.number, {schema_text},
        a.outbox || '_tick') INTO head;
    INSERT INTO {schema}.key_digest VALUES (a.outbox, head.stamp, 0, 0, 0,
            CASE WHEN NOT row_security_active(source) THEN head.stamp END,
            {schema}.count_deletes(a.outbox), head.seen, 0)
        ON CONFLICT ON CONSTRAINT key_digest_of_a_tick DO UPDATE SET since = excluded.since,
            earlier_deletes = excluded.earlier_deletes, seen = excluded.seen, unseen = 0;
    PERFORM {schema}.note_routines(there);
    PERFORM {schema}.apply_grants();
    PERFORM {schema}.save_setup();
    RETURN a.outbox;
END
$body$;

-- Removes the outbox of an adopted table, with its ticks and its consumers' checkpoints. The table
-- keeps its rows and any columns that were added.
--
-- Errors: undefined_object (42704) if the outbox is not an adopted table; object_in_use (55006)
-- while it has dead letters.
CREATE OR REPLACE FUNCTION {schema}.release_table(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    name pg_catalog.text;
BEGIN
    IF NOT EXISTS (SELECT FROM {schema}.adopted a WHERE a.outbox = release_table.outbox) THEN
        RAISE EXCEPTION 'no table was adopted as outbox "%"', left(outbox, 64)
            USING ERRCODE = 'undefined_object';
    END IF;
    IF EXISTS (SELECT FROM {schema}.dead_letter d WHERE d.outbox = release_table.outbox) THEN
        RAISE EXCEPTION 'outbox "%" has dead letters', outbox
            USING ERRCODE = 'object_in_use',
                HINT = 'Requeue them and wait until they are delivered, or drop them.';
    END IF;
    EXECUTE format('DROP VIEW IF EXISTS %s.%I', {schema_ident_text}, outbox);
    FOR name IN SELECT p.oid::regprocedure::text FROM {schema}.own_routines() AS p
        WHERE p.name IN (SELECT release_table.outbox || '_' || x FROM unnest(ARRAY['tick',
                'read', 'raise', 'passed', 'prune', 'empty', 'prunable', 'drawing', 'check',
                'payload', 'problem', 'row', 'unaccounted', 'ids', 'digest', 'note',
                'keys']) AS x)
    LOOP
        EXECUTE 'DROP FUNCTION ' || name;
    END LOOP;
    -- With the functions that take or return a tick.
    EXECUTE format('DROP TABLE %1$s.%2$I CASCADE; DROP TABLE IF EXISTS %1$s.%3$I',
        {schema_ident_text}, outbox || '_tick', outbox || '_candidate');
    EXECUTE format('DROP TABLE IF EXISTS %1$s.%2$I, %1$s.%3$I',
        {schema_ident_text}, outbox || '_tick_lock', outbox || '_prune_lock');
    DELETE FROM {schema}.lease l WHERE l.outbox = release_table.outbox;
    DELETE FROM {schema}.relay r WHERE r.outbox = release_table.outbox;
    DELETE FROM {schema}.checkpoint c WHERE c.outbox = release_table.outbox;
    DELETE FROM {schema}.history h WHERE h.outbox = release_table.outbox;
    DELETE FROM {schema}.wal_base b WHERE b.outbox = release_table.outbox;
    DELETE FROM {schema}.wal_after w WHERE w.outbox = release_table.outbox;
    DELETE FROM {schema}.wal_recovery w WHERE w.outbox = release_table.outbox;
    DELETE FROM {schema}.wal_seal s WHERE s.outbox = release_table.outbox;
    DELETE FROM {schema}.feed f WHERE f.outbox = release_table.outbox;
    PERFORM {schema}.forget_routines();
END
$body$;

-- Whether a value's text can depend on the session's settings. Every composite type and range
-- counts as such.
CREATE OR REPLACE FUNCTION {schema}.has_session_text(type oid) RETURNS boolean
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT CASE WHEN t.typtype = 'd' THEN {schema}.has_session_text(t.typbasetype)
        WHEN t.typcategory = 'A' THEN {schema}.has_session_text(t.typelem)
        ELSE t.typcategory IN ('C', 'D', 'G', 'R', 'T')
            OR t.oid IN ('float4'::regtype, 'float8'::regtype, 'bytea'::regtype) END
        FROM pg_type AS t WHERE t.oid = type);
END
$body$;

-- The part of adopted_warnings that is about single columns, each with its remedy.
CREATE OR REPLACE FUNCTION {schema}.list_column_warnings(outbox text) RETURNS SETOF text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a       {schema}.adopted%ROWTYPE;
    adopted pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
BEGIN
    SELECT * INTO a FROM {schema}.adopted AS k WHERE k.outbox = list_column_warnings.outbox;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    RETURN QUERY SELECT format('%s: column %I has no time zone and is read as UTC, so local times'
        ' give wrong event times; name the writers'' zone, for example this session''s: SELECT'
        ' %I.adopt_table(%L, %L, %L, %L)', a.source, c.attname, {schema_text}::text, a.source,
        a.mapping || jsonb_build_object('time_zone', current_setting('timezone')), a.columns::text,
        a.outbox)
    FROM pg_attribute AS c WHERE c.attrelid = adopted AND c.atttypid = 'timestamp'::regtype
        AND c.attname = coalesce(a.mapping->>'created_at', 'created_at')
        AND NOT a.mapping ? 'time_zone';
    RETURN QUERY SELECT format('%s: the column list of publication %I blocks changes to the type'
        ' of its columns; before such a change, run SELECT %I.publish_all_columns(%L, %L)',
        a.source, p.pubname, {schema_text}::text, a.outbox, p.pubname)
    FROM pg_publication_rel AS r JOIN pg_publication AS p ON p.oid = r.prpubid
    WHERE r.prrelid = adopted AND to_jsonb(r)->>'prattrs' IS NOT NULL
        AND to_jsonb(r)->>'prqual' IS NULL AND NOT p.pubupdate AND NOT p.pubdelete;
    RETURN QUERY SELECT format('%s: the text of its key %I follows the settings of each session,'
        ' such as TimeZone and DateStyle, and a change can move keys and lose events; keep those'
        ' settings the same for all readers. To fix the text, deliver all events, stop the relay,'
        ' and call release_table and adopt_table', a.source, k.attname)
    FROM (SELECT c.attname, c.atttypid FROM unnest(CASE WHEN a.mapping ? 'key'
            THEN ARRAY[a.mapping->>'key'] ELSE ARRAY['aggregateid', 'aggregate_id', 'key'] END)
            WITH ORDINALITY AS u (name, n)
        JOIN pg_attribute AS c ON c.attrelid = adopted AND c.attname = u.name
        ORDER BY u.n LIMIT 1) AS k
    WHERE {schema}.is_from_version_12(a.outbox) AND {schema}.has_session_text(k.atttypid);
END
$body$;

-- Lists the guarantees that an adopted table does not give, one per row. Pass `by_log => true` if a
-- relay reads the table from the write-ahead log. Returns no rows for other outboxes.
CREATE OR REPLACE FUNCTION {schema}.adopted_warnings(outbox text, by_log boolean DEFAULT false)
RETURNS SETOF text LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a        {schema}.adopted%ROWTYPE;
    relation pg_catalog.oid;
BEGIN
    SELECT * INTO a FROM {schema}.adopted k WHERE k.outbox = adopted_warnings.outbox;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    -- to_regclass needs a right on the table's schema, which a relay or a reader may lack.
    SELECT c.oid INTO relation FROM parse_ident(a.source) AS p (parts)
        JOIN pg_namespace AS n ON n.nspname = p.parts[1]
        JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = p.parts[2];
    IF by_log THEN
        RETURN NEXT a.source || CASE WHEN a.columns THEN ': if its slot is lost, the undelivered'
            ' events are read from the table' ELSE ' has no transaction ids, so after a lost slot'
                ' all its rows are delivered again, with the same ids (add_columns => true avoids'
                ' this)' END
            || '; rows that the application has deleted by then are lost';
    ELSE
        RETURN NEXT a.source || ': events of one key keep their commit order only if writers lock'
            ' the key first, for example with SELECT … FOR UPDATE on the row that the event is'
            ' about; Postrider does not lock keys in an adopted table';
    END IF;
    IF a.columns AND NOT EXISTS (SELECT FROM pg_attribute x
        JOIN pg_attrdef d ON d.adrelid = x.attrelid AND d.adnum = x.attnum
        JOIN pg_attribute s ON s.attrelid = x.attrelid AND s.attname = 'postrider_seq'
        WHERE x.attrelid = relation AND x.attname = 'postrider_xid'
            AND pg_get_expr(d.adbin, d.adrelid) = 'pg_current_xact_id()' AND x.attnotnull
            AND x.attnum < s.attnum AND s.attidentity = 'a')
    THEN
        RETURN NEXT a.source || ': the columns postrider_xid and postrider_seq were changed, and'
            ' events may be lost; release the table, drop both columns and adopt it again';
    ELSIF NOT a.columns AND NOT by_log THEN
        RETURN NEXT a.source || ' has no transaction ids: an open transaction that has written to'
            ' it delays all later events until it ends';
        RETURN NEXT a.source || ': an event may be lost if its '
            || a.number || ' was set by hand, or taken from the sequence in another transaction;'
                ' let the column''s default fill it, or adopt the table with add_columns => true';
        IF (SELECT c.atttypid <> 'bigint'::regtype FROM pg_attribute c
            WHERE c.attrelid = relation AND quote_ident(c.attname) = a.number)
        THEN
            RETURN QUERY SELECT format('%1$s has no index on %2$s as bigint, so each read scans'
                ' the whole table; run CREATE INDEX ON %1$s ((%2$s::bigint))', a.source, a.number)
            WHERE NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = relation
                AND pg_get_expr(i.indexprs, i.indrelid) = format('(%s)::bigint', a.number));
        END IF;
        IF NOT EXISTS (SELECT FROM pg_index i JOIN pg_attribute c ON c.attrelid = i.indrelid
            AND c.attnum = i.indkey[0] WHERE i.indrelid = relation AND i.indisvalid
                AND i.indpred IS NULL AND quote_ident(c.attname) = a.number)
        THEN
            RETURN NEXT a.source || ' has no index on ' || a.number || ': each read scans the'
                ' whole table, and a restarted sequence can go unnoticed';
        END IF;
    END IF;
    IF NOT coalesce((a.mapping->'delete')::boolean, false) THEN
        RETURN NEXT a.source || ': Postrider deletes no rows from it; delete old rows yourself,'
            ' or add "delete": true to the mapping' || CASE WHEN by_log THEN '' ELSE '. A row'
                ' that is deleted before its delivery is lost, unless kind = "postgres-wal"' END;
    END IF;
    -- A reader whose rights were granted by hand may lack this function.
    IF has_function_privilege({schema_ident_text} || '.list_column_warnings(text)', 'EXECUTE') THEN
        RETURN QUERY SELECT {schema}.list_column_warnings(a.outbox);
    END IF;
END
$body$;
