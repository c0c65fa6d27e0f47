-- Builds the views of an adopted table so that they do not block changes to the table's columns.
--
-- PostgreSQL refuses to change or drop a column that a view names. So the views name none: they
-- pass the whole row to generated functions, whose bodies are strings and have no dependencies. The
-- planner inlines those, so the table's indexes and the view owner's rights apply as in a plain
-- view. columns.sql and number_columns.sql write the functions, and adapt them after a rename.
--
-- - NAME_rows has the numbers and the place of each row, in the table or in NAME_kept.
-- - NAME, the outbox's view, fetches the event for each of those. A union of whole events would be
--   simpler, but the planner would then sort the whole backlog for each batch.

-- Returns whether an outbox's view depends on the object with this `oid`.
CREATE OR REPLACE FUNCTION {schema}.has_view_dependency(view regclass, class regclass, object oid)
RETURNS boolean LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN EXISTS (SELECT FROM pg_rewrite AS r
        JOIN pg_depend AS d ON d.classid = 'pg_rewrite'::regclass AND d.objid = r.oid
        WHERE r.ev_class = view AND d.refclassid = class AND d.refobjid = object);
END
$body$;

-- Returns whether the view of an adopted table includes the table's deleted rows.
CREATE OR REPLACE FUNCTION {schema}.reads_kept_rows(outbox text) RETURNS boolean
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT {schema}.has_view_dependency(to_regclass(format('%I.%I', {schema_text}::text, outbox)),
        'pg_class', to_regclass(format('%I.%I', {schema_text}::text, outbox || '_kept')))
$body$;

-- Moves the SELECT list of a view that names the table's columns into NAME_row. Returns false, and
-- does nothing, if the view already calls that function or was rewritten by hand.
CREATE OR REPLACE FUNCTION {schema}.extract_row_function(outbox text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET quote_all_identifiers = off
SET datestyle = 'ISO' SET timezone = 'UTC' SET standard_conforming_strings = off
SET escape_string_warning = off AS $body$
DECLARE
    relations   pg_catalog.record := {schema}.find_adopted(outbox);
    select_list pg_catalog.text := pg_get_viewdef(relations.view);
    mapped      pg_catalog.jsonb;
BEGIN
    SELECT jsonb_agg(jsonb_build_object('alias', c.attname, 'number', c.attnum,
        'kind', {schema}.kind_of_type(c.atttypid, c.atttypmod, y.typtype)) ORDER BY c.attnum)
    INTO mapped FROM pg_rewrite AS r
    JOIN pg_depend AS d ON d.classid = r.tableoid AND d.objid = r.oid
    JOIN pg_attribute AS c ON c.attrelid = d.refobjid AND c.attnum = d.refobjsubid
    JOIN pg_type AS y ON y.oid = c.atttypid
    WHERE r.ev_class = relations.view AND d.refclassid = 'pg_class'::regclass
        AND d.refobjid = relations.source AND c.attnum > 0;
    -- Remove the FROM clause. The server prints it without the alias if the table is named "o".
    SELECT left(select_list, -length(e)) INTO select_list
    FROM unnest(ARRAY[format(' FROM %s o;', relations.source),
        format(' FROM %s;', relations.source)]) AS e
    WHERE right(select_list, length(e)) = e;
    IF mapped IS NULL OR select_list IS NULL THEN
        RETURN false;
    END IF;
    PERFORM {schema}.write_row_function(outbox, {schema}.pin_names(select_list), mapped);
    RETURN true;
END
$body$;

-- Returns the condition under which the view shows the row `u` with the event `r`, whose UUID is
-- `id`. A row can be in both tables, as after a reload of the table or a move to another partition,
-- and can be kept twice. The view shows it once.
--
-- Each search must stay a lookup by the number, also in a plan that was made for an empty table.
-- OFFSET 0 prevents a join, and IS TRUE a scan by ctid. The range with its ORDER BY prevents a scan
-- of the whole index that begins with xid.
CREATE OR REPLACE FUNCTION {schema}.format_single_row(a {schema}.adopted, id text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption ALIAS FOR $1;
    source   pg_catalog.regclass := ({schema}.find_adopted(adoption.outbox)).source;
    twin     pg_catalog.text := format('EXISTS (SELECT FROM %I.%I AS t'
        ' WHERE t.seq BETWEEN u.seq AND u.seq', {schema_text}, adoption.outbox || '_kept');
    same_id  pg_catalog.text := format('(t.id_number IS NOT NULL OR t.unmapped IS NOT NULL'
        ' OR t.id IS NOT DISTINCT FROM %s)', id);
BEGIN
    IF (SELECT c.relkind = 'p' FROM pg_class AS c WHERE c.oid = source) THEN
        -- The UPDATE that moves a row may also change its event, so the last version counts.
        RETURN format('(NOT u.is_kept OR NOT %s AND (t.ctid > u.ctid) IS TRUE AND %s'
            ' ORDER BY t.seq OFFSET 0) AND NOT EXISTS (SELECT FROM %s AS o, %I.%I(o.*) AS t'
            ' WHERE t.seq = u.seq AND t.id IS NOT DISTINCT FROM %s OFFSET 0))', twin, same_id,
            source, {schema_text}, adoption.outbox || '_row', id);
    END IF;
    twin := twin || ' AND (NOT u.is_kept OR t.ctid < u.ctid) IS TRUE';
    IF adoption.columns THEN
        RETURN format('NOT %s AND t.xid = u.xid OFFSET 0)', twin);
    END IF;
    -- Without a transaction id, only the content tells a copy from a number that was used twice.
    -- CASE avoids reading the payload of a row that has its number alone.
    RETURN format('CASE WHEN %1$s ORDER BY t.seq OFFSET 0) THEN NOT %1$s AND %2$s'
        ' AND (t.created_at, t.key, t.payload) IS NOT DISTINCT FROM'
        ' (r.created_at, r.key, r.payload) ORDER BY t.seq OFFSET 0) ELSE true END', twin, same_id);
END
$body$;

-- Returns the query of an outbox's view.
CREATE OR REPLACE FUNCTION {schema}.format_adopted_view(a {schema}.adopted) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption  ALIAS FOR $1;
    relations pg_catalog.record := {schema}.find_adopted(adoption.outbox);
    kept      pg_catalog.text := format('%I.%I', {schema_text}, adoption.outbox || '_kept');
    to_event  pg_catalog.text := format('%I.%I', {schema_text}, adoption.outbox || '_row');
    kept_id   pg_catalog.text := format('coalesce(%I.%I(r.id_number), r.id)', {schema_text},
        adoption.outbox || '_uuid');
    all_rows  pg_catalog.text := format('%I.%I', {schema_text}, adoption.outbox || '_rows');
    in_table  pg_catalog.text := format('%s AS o, %s(o.*) AS r WHERE NOT u.is_kept'
        ' AND o.tableoid = u.tableoid AND o.ctid = u.ctid', relations.source, to_event);
BEGIN
    IF (SELECT c.relkind = 'p' FROM pg_class AS c WHERE c.oid = relations.source) THEN
        -- A search by ctid would visit every partition for each row. So the rows come whole,
        -- although the server then fetches all their large values.
        all_rows := format('(SELECT %1$I.%2$I(o.*) AS xid, %1$I.%3$I(o.*) AS seq,'
            ' false AS is_kept, o.ctid, o AS whole FROM %4$s AS o'
            ' UNION ALL SELECT k.xid, k.seq, true, k.ctid, NULL FROM %5$s AS k)', {schema_text},
            adoption.outbox || '_row_xid', adoption.outbox || '_row_seq', relations.source, kept);
        in_table := to_event || '(u.whole) AS r WHERE NOT u.is_kept';
    END IF;
    -- One of three searches finds the event `r` for the row `u`: in the table, among the kept
    -- events, or by mapping a kept row now. In a union of them, the server would also compute the
    -- columns that a query does not use, such as a large payload.
    RETURN format('SELECT u.xid, u.seq, %s FROM %s AS u %s'
        ' WHERE coalesce(e1.is_found, e2.is_found, e3.is_found)',
        (SELECT string_agg(format('coalesce(e1.%1$I, e2.%1$I, e3.%1$I)%2$s AS %1$I', c.attname,
                ' COLLATE ' || nullif(c.attcollation, 0)::regcollation), ', ' ORDER BY c.attnum)
            FROM pg_attribute AS c WHERE c.attrelid = relations.view AND c.attnum > 2),
        all_rows,
        (SELECT string_agg(format('LEFT JOIN LATERAL (SELECT true AS is_found, %s AS id,'
                ' r.created_at, r.key, r.topic, r.type, r.content_type, r.headers, r.payload'
                ' FROM %s AND %s OFFSET 0) AS e%s ON true', s.id, s.search,
                {schema}.format_single_row(adoption, s.id), s.n), ' ' ORDER BY s.n)
            FROM (VALUES (1, 'r.id', in_table),
                (2, kept_id,
                    kept || ' AS r WHERE u.is_kept AND r.ctid = u.ctid AND r.unmapped IS NULL'),
                (3, 'r.id', format('%s AS k, %s(%I.restore_unmapped_row(NULL::%s, k.unmapped)) AS r'
                    ' WHERE u.is_kept AND k.ctid = u.ctid AND k.unmapped IS NOT NULL', kept,
                    to_event, {schema_text}, relations.source))) AS s (n, id, search)));
END
$body$;

-- Gives an adopted table its generated functions and both views. The outbox's view stays as it is
-- if it was dropped, was rewritten by hand, or has passed to another role.
CREATE OR REPLACE FUNCTION {schema}.build_adopted_views(a {schema}.adopted) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET check_function_bodies = off
AS $body$
DECLARE
    adoption     ALIAS FOR $1;
    outbox       pg_catalog.text := adoption.outbox;
    relations    pg_catalog.record := {schema}.find_adopted(outbox);
    generated    pg_catalog.name[] := ARRAY(SELECT outbox || x
        FROM unnest(ARRAY['_row', '_row_xid', '_row_seq', '_row_id', '_uuid']) AS x);
    old_routines pg_catalog.oid[] := ARRAY(SELECT p.oid FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text}));
    is_ours      boolean;
    other        pg_catalog.record;
BEGIN
    SELECT p.proname, p.proowner::regrole AS role INTO other FROM pg_proc AS p
    WHERE p.proname = ANY (generated) AND p.oid = ANY (old_routines)
        AND NOT {schema}.is_trusted_role(p.proowner, ARRAY[current_user]);
    IF FOUND THEN
        RAISE EXCEPTION 'outbox "%" needs the name %, but role % owns an object of that name;'
            ' drop or rename that object', outbox, other.proname, other.role
            USING ERRCODE = 'PR007';
    END IF;
    is_ours := (SELECT pg_has_role(c.relowner, 'USAGE') FROM pg_class AS c
        WHERE c.oid = relations.view);
    IF is_ours THEN
        is_ours := {schema}.extract_row_function(outbox)
            OR {schema}.has_view_dependency(relations.view, 'pg_proc',
                to_regprocedure(format('%I.%I(anyelement)', {schema_text}, generated[1])));
    END IF;
    PERFORM {schema}.write_number_functions(outbox);
    IF relations.source IS NOT NULL THEN
        -- `xmin` says when the application wrote the row, also after it has deleted it. A restore
        -- gives a kept row a newer xmin, and leaves an id of another cluster in `written`.
        EXECUTE format('CREATE OR REPLACE VIEW %1$I.%2$I AS SELECT %1$I.%3$I(o.*) AS xid,'
            ' %1$I.%4$I(o.*) AS seq, false AS is_kept, o.tableoid, o.ctid, o.xmin FROM %5$s AS o'
            ' UNION ALL SELECT k.xid, k.seq, true, k.tableoid, k.ctid,'
            ' %1$I.choose_older_version(k.written, k.xmin) FROM %1$I.%6$I AS k', {schema_text},
            outbox || '_rows', generated[2], generated[3], relations.source, outbox || '_kept');
    END IF;
    IF is_ours THEN
        EXECUTE format('CREATE OR REPLACE VIEW %s AS %s', relations.view,
            {schema}.format_adopted_view(adoption));
    END IF;
    PERFORM {schema}.note_routines(old_routines);
    -- Whoever may read the view must be able to call its functions.
    FOR other IN SELECT g.grantee::regrole AS role, p.oid::regprocedure AS routine
        FROM pg_class AS c, aclexplode(c.relacl) AS g, pg_proc AS p
        WHERE c.oid = relations.view AND g.privilege_type = 'SELECT' AND g.grantee <> 0
            AND p.pronamespace = c.relnamespace AND pg_has_role(p.proowner, 'USAGE')
            AND p.proname = ANY (generated || ARRAY['guard_column', 'restore_unmapped_row']::name[])
            AND p.proname <> outbox || '_row_id'
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', other.routine, other.role);
    END LOOP;
END
$body$;

-- Makes SQL from pg_get_viewdef independent of the session's settings. A SET clause on NAME_row
-- would do that too, but would prevent inlining. So function names get the prefix pg_catalog, and
-- literals with a backslash become E strings. Operators can stay, because their types match
-- exactly.
CREATE OR REPLACE FUNCTION {schema}.pin_names(code text) RETURNS text
LANGUAGE sql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT string_agg(CASE left(m.part[1], 1) WHEN '"' THEN m.part[1]
        WHEN chr(39) THEN CASE WHEN strpos(m.part[1], chr(92)) > 0 THEN 'E' ELSE '' END || m.part[1]
        -- Skip "h(key, value)", which looks like a function call but is a table alias.
        ELSE regexp_replace(m.part[1], '(?<![.a-z0-9_])(?!h[(])([a-z][a-z0-9_]*[(])',
            E'pg_catalog.\\1', 'g') END, '' ORDER BY m.n)
    FROM regexp_matches(code, '(?:''[^'']*'')+|"[^"]*"|[^''"]+', 'g') WITH ORDINALITY AS m (part, n)
$body$;

-- Raises PR010 if the view of an adopted table was dropped, alone or with its table.
CREATE OR REPLACE FUNCTION {schema}.check_view_exists(outbox text) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF to_regclass(format('%I.%I', {schema_text}, outbox)) IS NULL THEN
        RAISE EXCEPTION USING ERRCODE = 'PR010', MESSAGE = (SELECT format('the table %1$s, which'
            ' was adopted as outbox "%2$s", or its view was dropped; if only the view is gone, call'
            ' adopt_table again. To deliver a new table from its first row, stop the relay and run'
            ' SELECT %3$I.release_table(%2$L); SELECT %3$I.adopt_table(%1$L, %4$L, %5$L, %2$L)',
            a.source, a.outbox, {schema_text}, a.mapping, a.columns::text)
            FROM {schema}.adopted AS a WHERE a.outbox = check_view_exists.outbox);
    END IF;
END
$body$;
