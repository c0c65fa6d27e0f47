-- Builds the view of an adopted table so that it does not block changes to the table's columns.
--
-- PostgreSQL refuses to change or drop a column that a view names. So the view names none: it
-- passes the whole row to the function NAME_row, whose body is a string and has no dependencies.
-- The planner inlines that function, so the table's indexes and the view owner's rights apply as in
-- a plain view. columns.sql writes the function, and adapts it when columns are renamed.

-- Moves the view's SELECT list into NAME_row, and makes the view call that function. Does nothing
-- if the view was dropped, already calls the function, or was rewritten by hand.
CREATE OR REPLACE FUNCTION {schema}.detach_view(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET quote_all_identifiers = off
SET datestyle = 'ISO' SET timezone = 'UTC' SET standard_conforming_strings = off
SET escape_string_warning = off SET check_function_bodies = off AS $body$
DECLARE
    relations    pg_catalog.record := {schema}.find_adopted(outbox);
    row_function pg_catalog.text := format('%I.%I', {schema_text}, outbox || '_row');
    old_routines pg_catalog.oid[] := ARRAY(SELECT p.oid FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text}));
    mapped       pg_catalog.jsonb;
    select_list  pg_catalog.text;
    role         pg_catalog.text;
BEGIN
    SELECT jsonb_agg(jsonb_build_object('alias', c.attname, 'number', c.attnum,
        'kind', {schema}.kind_of_type(c.atttypid, c.atttypmod, y.typtype)) ORDER BY c.attnum)
    INTO mapped FROM pg_rewrite AS r
    JOIN pg_depend AS d ON d.classid = r.tableoid AND d.objid = r.oid
    JOIN pg_attribute AS c ON c.attrelid = d.refobjid AND c.attnum = d.refobjsubid
    JOIN pg_type AS y ON y.oid = c.atttypid
    WHERE r.ev_class = relations.view AND d.refclassid = 'pg_class'::regclass
        AND d.refobjid = relations.source;
    select_list := pg_get_viewdef(relations.view);
    -- Remove the FROM clause. The server prints it without the alias if the table is named "o".
    SELECT left(select_list, -length(e)) INTO select_list
    FROM unnest(ARRAY[format(' FROM %s o;', relations.source),
        format(' FROM %s;', relations.source)]) AS e
    WHERE right(select_list, length(e)) = e;
    IF mapped IS NULL OR select_list IS NULL THEN
        RETURN;
    END IF;
    SELECT p.proowner::regrole INTO role FROM pg_proc AS p
    WHERE p.proname = outbox || '_row' AND p.oid = ANY (old_routines)
        AND NOT {schema}.is_trusted_role(p.proowner, ARRAY[current_user]);
    IF FOUND THEN
        RAISE EXCEPTION 'outbox "%" needs the name %, but role % owns an object of that name;'
            ' drop or rename that object', outbox, row_function, role USING ERRCODE = 'PR007';
    END IF;
    PERFORM {schema}.write_row_function(outbox, {schema}.pin_names(select_list), mapped);
    EXECUTE format('CREATE OR REPLACE VIEW %s AS SELECT %s FROM %s AS o, %s(o.*) AS r',
        relations.view,
        (SELECT string_agg(format('r.%I', c.attname) || CASE c.attcollation WHEN 0 THEN ''
                ELSE format(' COLLATE %s AS %I', c.attcollation::regcollation, c.attname) END,
                ', ' ORDER BY c.attnum)
            FROM pg_attribute AS c WHERE c.attrelid = relations.view),
        relations.source, row_function);
    PERFORM {schema}.note_routines(old_routines);
    -- Whoever may read the view must be able to call its functions.
    FOR role IN SELECT g.grantee::regrole FROM pg_class AS c, aclexplode(c.relacl) AS g
        WHERE c.oid = relations.view AND g.privilege_type = 'SELECT' AND g.grantee <> 0
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s, %I.guard_column TO %s', row_function,
            {schema_text}, role);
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
