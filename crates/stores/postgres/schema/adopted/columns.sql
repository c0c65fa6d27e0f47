-- Keeps an adopted table readable when its columns are renamed or dropped.
--
-- The generated function NAME_row turns a row of the table into an event (see view.sql). It finds
-- each column by name, or by position if the name is gone. So it survives one rename or one drop
-- unchanged, and read-only transactions continue. If it would find the wrong column, as after a
-- swap of names, the next tick or read recreates it.
--
-- The first line of NAME_row's body is its "header", a comment with a JSON object:
--
-- - "table": the result of identify_table.
-- - "fields": the SELECT list that builds the event.
-- - "columns": for each column in use, its "alias" (its name at adoption, which "fields" uses), its
--   latest "name", its "number" (attnum), its "place" (position, not counting dropped columns) and
--   its "kind" (see kind_of_type).
--
-- Invariant: a query fails rather than take an event's field from the wrong column.

-- Returns a type's "kind": a name shared by types that produce the same event, such as text and
-- varchar. A column may change its type within one kind. `class` is pg_type.typtype.
CREATE OR REPLACE FUNCTION {schema}.kind_of_type(type oid, modifier integer, class "char")
RETURNS text LANGUAGE sql STABLE
RETURN CASE WHEN class = 'e' THEN 'an enum'
    WHEN format_type(type, NULL) IN ('text', 'character varying') THEN 'text'
    WHEN format_type(type, NULL) IN ('smallint', 'integer', 'bigint') THEN 'integer'
    ELSE format_type(type, modifier) END;

-- Returns a text that identifies a table by its cluster, its oid and the transaction that created
-- it. The text changes with a dump and restore, after which recorded attnums are no longer valid.
CREATE OR REPLACE FUNCTION {schema}.identify_table(source regclass) RETURNS text
LANGUAGE sql STABLE
RETURN concat_ws('/', {schema}.read_system_id(), source::oid, (SELECT d.xmin FROM pg_depend AS d
    WHERE d.refclassid = 'pg_class'::regclass AND d.refobjid = source AND d.refobjsubid = 0
        AND d.classid = 'pg_type'::regclass AND d.deptype = 'i' LIMIT 1));

-- Returns the JSON header in the first line of NAME_row, or NULL if that function does not exist.
CREATE OR REPLACE FUNCTION {schema}.read_row_header(outbox text) RETURNS jsonb
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan AS $body$
BEGIN
    RETURN (SELECT substr(split_part(p.prosrc, chr(10), 1), 4)::jsonb FROM pg_proc AS p
        WHERE p.oid
            = to_regprocedure(format('%I.%I(anyelement)', {schema_text}, outbox || '_row')));
END
$body$;

-- Looks up each column of a header in the table, by attnum or else by name, and returns:
--
-- - `noted`: the column's entry in the header.
-- - `number`, `name`, `kind`: the column's current values, or NULLs if it is gone.
-- - `is_bound`: whether NAME_row, as it stands, reads this column.
-- - `bound_kind`: the kind of the column that NAME_row actually reads.
-- - `is_noted`: whether the name, attnum and position in the header are all still correct.
CREATE OR REPLACE FUNCTION {schema}.locate_columns(source regclass, header jsonb)
RETURNS TABLE (noted jsonb, number smallint, name name, kind text, is_bound boolean,
    bound_kind text, is_noted boolean)
LANGUAGE plpgsql STABLE ROWS 8 SET search_path = pg_catalog, pg_temp SET quote_all_identifiers = off
SET plan_cache_mode = force_generic_plan SET jit = off AS $body$
DECLARE
    earlier pg_catalog.text[] := string_to_array(header->>'table', '/');
    present pg_catalog.text[] := string_to_array({schema}.identify_table(source), '/');
    -- A cluster id of -1 means that it was not readable. Compare the other two parts then.
    is_same boolean := CASE WHEN '-1' IN (earlier[1], present[1]) THEN earlier[2:] = present[2:]
        ELSE earlier[:2] = present[:2] END;
BEGIN
    RETURN QUERY WITH live AS MATERIALIZED (
        SELECT c.attnum, c.attname, row_number() OVER (ORDER BY c.attnum) AS place,
            {schema}.kind_of_type(c.atttypid, c.atttypmod,
                (SELECT y.typtype FROM pg_type AS y WHERE y.oid = c.atttypid)) AS kind
        FROM pg_attribute AS c WHERE c.attrelid = source AND c.attnum > 0 AND NOT c.attisdropped)
    SELECT k, f.attnum, f.attname, f.kind,
        coalesce(f.attnum = coalesce(named.attnum, placed.attnum), false),
        coalesce(named.kind, placed.kind),
        coalesce(is_same AND f.attname = k->>'name' AND f.attnum = (k->'number')::smallint
            AND f.place = (k->'place')::bigint, false)
    FROM jsonb_array_elements(header->'columns') AS k
    LEFT JOIN live AS numbered ON is_same AND numbered.attnum = (k->'number')::smallint
    LEFT JOIN live AS named ON named.attname = k->>'name'
    LEFT JOIN live AS placed ON placed.place = (k->'place')::bigint
    -- If the column was dropped, accept another column with its name, unless the header already
    -- lists that other column.
    LEFT JOIN live AS f ON f.attnum = coalesce(numbered.attnum, CASE WHEN NOT (is_same
        AND header->'columns' @> jsonb_build_array(jsonb_build_object('number', named.attnum)))
        THEN named.attnum END);
END
$body$;

-- Creates or replaces NAME_row with the SELECT list `fields`. `mapped` is an array of the columns
-- that the list uses, each with its "alias", its "kind" and its current "number".
CREATE OR REPLACE FUNCTION {schema}.write_row_function(outbox text, fields text, mapped jsonb)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET quote_all_identifiers = off SET check_function_bodies = off AS $body$
DECLARE
    relations    pg_catalog.record := {schema}.find_adopted(outbox);
    column_names pg_catalog.name[];
    header       pg_catalog.jsonb;
BEGIN
    column_names := ARRAY(SELECT c.attname FROM pg_attribute AS c
        WHERE c.attrelid = relations.source AND c.attnum > 0 AND NOT c.attisdropped
        ORDER BY c.attnum);
    SELECT jsonb_build_object('table', {schema}.identify_table(relations.source), 'columns',
        jsonb_agg(k || jsonb_build_object('name', c.attname,
            'place', array_position(column_names, c.attname)) ORDER BY c.attnum))
    INTO header FROM jsonb_array_elements(mapped) AS k
    JOIN pg_attribute AS c ON c.attrelid = relations.source AND c.attnum = (k->'number')::smallint;
    column_names := column_names[:(header #> '{columns,-1,place}')::integer];
    EXECUTE format('CREATE OR REPLACE FUNCTION %I.%I(anyelement) RETURNS TABLE (%s) LANGUAGE sql'
        ' STABLE PARALLEL SAFE AS %L', {schema_text}, outbox || '_row',
        (SELECT string_agg(format('%I %s', c.attname, c.atttypid::regtype), ', ' ORDER BY c.attnum)
            FROM pg_attribute AS c WHERE c.attrelid = relations.view),
        -- SQL's scoping rules provide the fallback from name to position. The inner subquery has
        -- the row's current column names, and the outer one assigns the recorded names by position.
        -- NULLs pad the outer row in case columns are dropped. There are at most 64, because a
        -- SELECT list may have only 64 entries more than the widest table.
        format(E'-- %s\n%s FROM (SELECT o.* FROM (SELECT ($1).*%s) AS postrider_place (%s),'
                ' LATERAL (SELECT %s FROM (SELECT ($1).*) AS postrider_name) AS o) AS o',
            header || jsonb_build_object('fields', fields),
            {schema}.salt_event_ids(outbox, fields),
            repeat(', NULL', least(cardinality(column_names), 64)),
            (SELECT string_agg(quote_ident(l.name), ', ' ORDER BY l.n)
                FROM unnest(column_names) WITH ORDINALITY AS l (name, n)),
            (SELECT string_agg(format('CASE WHEN %1$I.guard_column(%2$L, %3$L, %4$L) THEN %5$I'
                    ' ELSE %5$I END AS %4$I', {schema_text}, outbox, header, k->>'alias',
                    k->>'name'), ', ')
                FROM jsonb_array_elements(header->'columns') AS k)));
    PERFORM {schema}.write_number_functions(outbox);
END
$body$;

-- Raises PR010 for a column that the generated functions have not followed yet.
CREATE OR REPLACE FUNCTION {schema}.refuse_moved_column(outbox text, source regclass, alias text)
RETURNS boolean LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RAISE EXCEPTION 'the mapping of outbox "%" no longer fits %: column % was renamed or dropped;'
        ' call tick as its own transaction, which follows a rename, and try again',
        outbox, source, quote_ident(alias)
        USING ERRCODE = 'PR010';
END
$body$;

-- Raises PR010 if NAME_row, as written with this header, would read the wrong column for `alias`.
-- It is declared IMMUTABLE so that it runs once, at planning, and only for the columns that a query
-- uses. That is enough, because a change to the table or to NAME_row invalidates the plan.
CREATE OR REPLACE FUNCTION {schema}.guard_column(outbox text, header jsonb, alias text)
RETURNS boolean LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    source pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
BEGIN
    -- Skip the check if the transaction's snapshot is older than NAME_row. The catalogue rows in
    -- that snapshot are out of date, and would cause a false error.
    IF current_setting('transaction_isolation') <> 'read committed'
        AND {schema}.read_row_header(outbox) - 'fields' IS DISTINCT FROM header
        OR EXISTS (SELECT FROM {schema}.locate_columns(source, header) AS c
            WHERE c.noted->>'alias' = alias AND c.is_bound)
    THEN
        RETURN true;
    END IF;
    RETURN {schema}.refuse_moved_column(outbox, source, alias);
END
$body$;

-- Recreates NAME_row if the names, attnums or positions of its columns have changed. The caller
-- must have locked the view. It gives up instead of waiting or failing, because a later call
-- retries.
CREATE OR REPLACE FUNCTION {schema}.follow_columns(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    header pg_catalog.jsonb := {schema}.read_row_header(outbox);
    mapped pg_catalog.jsonb;
BEGIN
    SELECT jsonb_agg(c.noted || jsonb_build_object('number', c.number)) INTO mapped
    FROM {schema}.locate_columns(({schema}.find_adopted(outbox)).source, header) AS c
    HAVING bool_and(c.number IS NOT NULL) AND NOT bool_and(c.is_noted);
    IF mapped IS NULL OR current_setting('transaction_read_only')::boolean THEN
        RETURN;
    END IF;
    BEGIN
        IF {schema}.try_lock(outbox || '_prune_lock') THEN
            PERFORM {schema}.write_row_function(outbox, header->>'fields', mapped);
        END IF;
    EXCEPTION WHEN OTHERS THEN
        -- An event trigger may forbid CREATE FUNCTION, for example. That must not stop delivery.
        RAISE WARNING 'cannot note the changed columns of outbox "%": %', outbox, SQLERRM;
    END;
END
$body$;

-- Returns the mapping of the adopted table `a` with the current names of its columns. The stored
-- mapping keeps the old names, because older rows in the WAL still have them.
CREATE OR REPLACE FUNCTION {schema}.translate_mapping(a {schema}.adopted) RETURNS jsonb
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    WITH c AS (SELECT l.noted->>'alias' AS alias, l.name FROM {schema}.locate_columns(
        ({schema}.find_adopted(a.outbox)).source, {schema}.read_row_header(a.outbox)) AS l)
    SELECT a.mapping || coalesce(jsonb_object_agg(f.field, n.name), '{}') || coalesce((
            SELECT jsonb_build_object('headers', jsonb_build_object('columns',
                jsonb_object_agg(h.key, coalesce(to_jsonb(c.name), h.value))))
            FROM jsonb_each(a.mapping #> '{headers,columns}') AS h
            LEFT JOIN c ON to_jsonb(c.alias) = h.value HAVING count(*) > 0), '{}')
    FROM unnest(ARRAY['id', 'key', 'topic', 'type', 'payload', 'created_at', 'content_type',
        'headers', CASE WHEN NOT a.columns THEN 'number' END]) AS f (field)
    JOIN LATERAL (SELECT c.* FROM unnest(CASE WHEN a.mapping ? f.field
                THEN ARRAY[a.mapping->>f.field]
            WHEN f.field = 'key' THEN ARRAY['aggregateid', 'aggregate_id', 'key']
            WHEN f.field = 'topic' THEN ARRAY['aggregatetype', 'aggregate_type', 'topic']
            WHEN f.field = 'number' THEN ARRAY['id'] ELSE ARRAY[f.field] END)
        WITH ORDINALITY AS u (alias, n) JOIN c USING (alias) ORDER BY u.n LIMIT 1) AS n
        ON n.name <> n.alias
$body$;

-- Raises PR010 if a column that the view reads is gone, or has a type of another kind. Recreates
-- NAME_row if it would read the wrong column. A transaction that has written cannot create a tick.
-- So with `for_tick`, NAME_row is recreated only if the column of the sequence value or of the
-- transaction id was renamed, or if it would read a column of the wrong kind.
CREATE OR REPLACE FUNCTION {schema}.check_mapped_columns(outbox text, for_tick boolean)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    source      pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
    header      pg_catalog.jsonb := {schema}.read_row_header(outbox);
    adoption    {schema}.adopted%ROWTYPE;
    mapped      pg_catalog.record;
    problem     pg_catalog.text;
    moved_alias pg_catalog.text;
BEGIN
    FOR mapped IN SELECT l.*, l.noted->>'alias' AS alias, l.noted->>'kind' AS was
        FROM {schema}.locate_columns(source, header) AS l
        WHERE NOT l.is_noted OR l.kind <> l.noted->>'kind'
    LOOP
        SELECT * INTO STRICT adoption FROM {schema}.adopted AS k
            WHERE k.outbox = check_mapped_columns.outbox;
        problem := CASE WHEN mapped.kind IS NULL
                THEN 'was renamed or dropped; put the right column into the mapping, and'
            -- A change between json and jsonb matters only if the view parses event headers, for
            -- which it calls functions that accept just one of these types.
            WHEN mapped.kind <> mapped.was AND NOT (ARRAY[mapped.kind, mapped.was] <@ '{json,jsonb}'
                    AND strpos(header->>'fields', '_typeof(') = 0)
                THEN format('changed from %s to %s. To continue,', mapped.was, mapped.kind)
            -- The ordering column was renamed, and a new column took its name and its sequence. New
            -- rows may have no value in the old column.
            WHEN quote_ident(mapped.alias) = adoption.number AND mapped.name <> mapped.alias
                    AND {schema}.sequence_of(source, mapped.alias::name)
                        = to_regclass(adoption.sequence)
                THEN 'was replaced by a column that has its sequence;' END;
        IF problem IS NOT NULL THEN
            RAISE EXCEPTION USING ERRCODE = 'PR010', MESSAGE = format('the mapping of outbox "%s"'
                ' no longer fits %s: column %I %s run SELECT %I.adopt_table(%L, %L, %L, %L)',
                outbox, source, mapped.noted->>'name', problem, {schema_text}, adoption.source,
                -- If the kind is unchanged, the problem is the replaced ordering column. Suggest
                -- the stored mapping then, because the name in it now refers to the new column.
                CASE WHEN mapped.kind = mapped.was THEN adoption.mapping
                    ELSE {schema}.translate_mapping(adoption) END,
                adoption.columns::text, adoption.outbox);
        END IF;
        IF NOT mapped.is_bound AND (NOT for_tick OR mapped.bound_kind IS DISTINCT FROM mapped.was)
            -- The functions of number_columns.sql find these columns only by name.
            OR mapped.name <> mapped.noted->>'name'
                AND quote_ident(mapped.alias) IN (adoption.number, 'postrider_xid')
        THEN
            moved_alias := mapped.alias;
        END IF;
    END LOOP;
    IF moved_alias IS NOT NULL THEN
        PERFORM {schema}.follow_columns(outbox);
        IF {schema}.read_row_header(outbox) = header THEN
            PERFORM {schema}.refuse_moved_column(outbox, source, moved_alias);
        END IF;
    END IF;
END
$body$;
