-- Creates the tables and functions that serve one adopted table. They come from templates: the SQL
-- files in adopted/each and some in outbox, with placeholders for names.
--
-- Other roles choose those names. To prevent SQL injection, each name is quoted, inserted text is
-- never searched for placeholders, and a function's body is quoted as a literal after it is filled.

-- Returns the SQL of one template, with its placeholders still unfilled.
CREATE OR REPLACE FUNCTION {schema}.outbox_template(part text) RETURNS text
LANGUAGE sql IMMUTABLE
RETURN CASE part
    WHEN 'tick_table' THEN {tick_table_template_text}
    WHEN 'lock_tables' THEN {lock_tables_template_text}
    WHEN 'kept_table' THEN {kept_table_template_text}
    WHEN 'ticks' THEN {ticks_template_text}
    WHEN 'sequence_ticks' THEN {sequence_ticks_template_text}
    WHEN 'functions' THEN {functions_template_text} END;

-- Returns the statements that an adopted table runs at a hook of outbox/ticks.sql or
-- outbox/read.sql, or NULL if `hook` is no such placeholder. The statements use the variables of
-- the function that has the hook.
CREATE OR REPLACE FUNCTION {schema}.format_feed_hook(hook text, adopted {schema}.adopted)
RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    outbox        pg_catalog.text := adopted.outbox;
    keys_function pg_catalog.text := format('%I.%I', {schema_text}, outbox || '_keys');
BEGIN
    RETURN CASE hook
        -- The check writes to the catalogue if a column was renamed. A transaction that has written
        -- must not create a tick, so 'busy' asks the caller to try again.
        WHEN 'hook_before_tick' THEN format('PERFORM %1$I.%2$I(session_user, true);'
            ' IF pg_current_xact_id_if_assigned() IS NOT NULL THEN'
            ' SELECT ''busy'', max(t.stamp), 0 INTO outcome, newest, wait_ms FROM %1$I.%3$I AS t;'
            ' RETURN; END IF; PERFORM %1$I.check_table_name(%4$L, %5$L);',
            {schema_text}, outbox || '_check', outbox || '_tick', outbox, adopted.sequence)
        WHEN 'hook_when_quiet' THEN format('PERFORM %I.follow_columns(%L);', {schema_text}, outbox)
        WHEN 'hook_after_tick' THEN format('PERFORM %1$I.follow_columns(%2$L);'
            ' PERFORM %1$I.%3$I(newest);', {schema_text}, outbox, outbox || '_note')
        WHEN 'hook_before_read'
            THEN format('PERFORM %I.%I(session_user);', {schema_text}, outbox || '_check')
        -- NAME_keys checks whether the keys of the rows just read were updated. Only relays may
        -- call it, so other readers skip the check.
        WHEN 'hook_after_read' THEN format('IF has_function_privilege(%L, ''EXECUTE'') THEN'
            ' PERFORM %s(first_stamp, CASE WHEN reached_seq = tick.seq_hi THEN tick.stamp'
            ' ELSE previous.stamp END); END IF;',
            keys_function || '(bigint, bigint)', keys_function) END;
END
$body$;

-- Replaces the placeholders in `template` with the values for an adopted table, in one pass. The
-- text must not contain dollar quotes, because an inserted name could close them.
CREATE OR REPLACE FUNCTION {schema}.fill_template(template text, a {schema}.adopted) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption    ALIAS FOR $2;
    placeholder constant pg_catalog.text := '[{]([a-z_]+)[}]';
BEGIN
    RETURN (SELECT string_agg(p.before || CASE coalesce(p.name[1], '')
            WHEN '' THEN ''
            WHEN 'schema' THEN quote_ident({schema_text})
            WHEN 'schema_text' THEN quote_literal({schema_text})
            WHEN 'outbox_text' THEN quote_literal(adoption.outbox)
            WHEN 'outbox_seq_text' THEN quote_literal(adoption.sequence)
            WHEN 'row_security' THEN 'on'
            WHEN 'payload_out' THEN 'l.payload'
            WHEN 'record_bytes' THEN '{record_bytes}'
            WHEN 'text_settings' THEN CASE WHEN {schema}.is_from_version_12(adoption.outbox) THEN ''
                ELSE '{text_settings}' END
            WHEN 'deletes' THEN coalesce((adoption.mapping->'delete')::boolean, false)::text
            WHEN 'passed_rows' THEN CASE WHEN adoption.columns
                THEN 'l.seq <= horizon.floor OR pg_visible_in_snapshot(l.xid, horizon.snap)'
                ELSE 'true' END
            ELSE coalesce({schema}.format_feed_hook(p.name[1], adoption),
                quote_ident(adoption.outbox || substr(p.name[1], length('outbox') + 1))) END,
            '' ORDER BY p.n)
        FROM ROWS FROM (regexp_split_to_table(template, placeholder),
            regexp_matches(template, placeholder, 'g')) WITH ORDINALITY AS p (before, name, n));
END
$body$;

-- Fills one part of outbox_template and runs it.
CREATE OR REPLACE FUNCTION {schema}.run_template(part text, a {schema}.adopted) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption ALIAS FOR $2;
    template pg_catalog.text := {schema}.outbox_template(part);
    names    pg_catalog.name[] := ARRAY(SELECT adoption.outbox || m[1]
        FROM regexp_matches(template, '[{]outbox([a-z_]*)(?<!_text)[}]', 'g') AS m);
    existing pg_catalog.record;
BEGIN
    -- Split at the dollar quotes. Every second piece is then a function body, which is quoted again
    -- as a string literal.
    EXECUTE (SELECT string_agg(CASE p.n % 2 WHEN 0 THEN quote_literal(f) ELSE f END,
            '' ORDER BY p.n)
        FROM regexp_split_to_table(template, '[$][a-z]*[$]') WITH ORDINALITY AS p (piece, n)
        CROSS JOIN LATERAL {schema}.fill_template(p.piece, adoption) AS f);
    -- If another role had already created an object with one of these names, OR REPLACE and IF NOT
    -- EXISTS have kept that role as its owner. The role could change the object, so it must be
    -- trusted.
    FOR existing IN SELECT * FROM (SELECT proname, pronamespace, proowner FROM pg_proc
            UNION ALL SELECT relname, relnamespace, relowner FROM pg_class) AS o (name, home, owner)
        WHERE o.name = ANY (names) AND o.home = to_regnamespace({schema_ident_text})
    LOOP
        IF NOT {schema}.is_trusted_role(existing.owner, ARRAY[current_user]) THEN
            RAISE EXCEPTION 'outbox "%" needs the name %, but role % owns an object of that name;'
                ' drop or rename that object', adoption.outbox, existing.name,
                    existing.owner::regrole
                USING ERRCODE = 'PR007';
        END IF;
    END LOOP;
END
$body$;

-- Creates or replaces the functions and views of an adopted table, and creates missing tables.
-- Everything belongs to the role that first adopted the table. Bodies are not checked, so that a
-- table that was dropped does not block an upgrade.
CREATE OR REPLACE FUNCTION {schema}.create_adopted_routines(a {schema}.adopted) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET check_function_bodies = off
AS $body$
DECLARE
    adoption      ALIAS FOR $1;
    caller        pg_catalog.text := current_setting('role');
    adopter       pg_catalog.name := (SELECT pg_get_userbyid(c.relowner) FROM pg_class AS c
        WHERE c.oid = format('%I.%I', {schema_text}, adoption.outbox || '_tick')::regclass);
    is_other_role boolean := adopter <> current_user;
BEGIN
    IF NOT pg_has_role(adopter, 'MEMBER') THEN
        RAISE EXCEPTION 'cannot change outbox "%": its table was adopted by role %; connect as'
            ' that role or as a superuser', adoption.outbox, quote_ident(adopter)
                USING ERRCODE = 'PR007';
    END IF;
    IF is_other_role THEN
        PERFORM set_config('role', adopter, true);
    END IF;
    -- If the application has a table of this name, CREATE TABLE fails.
    IF NOT EXISTS (SELECT FROM pg_attribute AS c WHERE c.attname = 'unmapped' AND c.attrelid
        = to_regclass(format('%I.%I', {schema_text}, adoption.outbox || '_kept')))
    THEN
        PERFORM {schema}.run_template('kept_table', adoption);
    END IF;
    PERFORM {schema}.build_adopted_views(adoption);
    IF NOT EXISTS (SELECT FROM pg_class AS c WHERE pg_get_userbyid(c.relowner) = adopter
        AND c.oid = to_regclass(format('%I.%I', {schema_text}, adoption.outbox || '_tick_lock')))
    THEN
        PERFORM {schema}.run_template('lock_tables', adoption);
    END IF;
    PERFORM {schema}.run_template('functions', adoption);
    PERFORM {schema}.run_template(
        CASE WHEN adoption.columns THEN 'ticks' ELSE 'sequence_ticks' END, adoption);
    IF is_other_role THEN
        PERFORM set_config('role', caller, true);
    END IF;
    PERFORM {schema}.claim_event_ids(adoption.outbox, false);
END
$body$;

-- Brings every adopted table to this version. Each upgrade of the schema calls it. It reads no
-- row of the tables, so it runs no code of their owners.
CREATE OR REPLACE FUNCTION {schema}.renew_adopted() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM {schema}.create_adopted_routines(a) FROM {schema}.adopted AS a;
    -- Before schema version 20, `init` published only the mapped columns, which blocks changes to
    -- their types. Remove that column list, unless it keeps a column of unlimited size out of the
    -- replication stream.
    PERFORM {schema}.publish_all_columns(a.outbox, p.pubname) FROM {schema}.adopted AS a
    JOIN pg_publication AS p ON p.pubname = ('postrider_' || a.outbox)::name
    JOIN pg_publication_rel AS r
        ON r.prpubid = p.oid AND r.prrelid = ({schema}.find_adopted(a.outbox)).source
    JOIN pg_class AS c ON c.oid = r.prrelid
    WHERE pg_has_role(p.pubowner, 'USAGE') AND pg_has_role(c.relowner, 'USAGE')
        AND to_jsonb(r)->'prattrs' = ({schema}.find_mapped_columns(a.outbox)).numbers
        AND to_jsonb(r)->>'prqual' IS NULL
        AND NOT EXISTS (SELECT FROM pg_attribute AS x WHERE x.attrelid = c.oid
            AND NOT x.attisdropped AND x.attlen < 0 AND x.atttypmod < 0
            AND NOT to_jsonb(r)->'prattrs' @> to_jsonb(x.attnum));
END
$body$;
