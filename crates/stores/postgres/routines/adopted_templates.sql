-- Creates the tables and functions of an adopted table from the texts of an ordinary outbox.
--
-- Other roles choose the names that go into these texts. So each name is quoted, filled text is
-- never searched again, and a function's body is quoted as a literal after it was filled.

-- What an ordinary outbox is made from, with its placeholders.
CREATE OR REPLACE FUNCTION {schema}.outbox_template(part text) RETURNS text
LANGUAGE sql IMMUTABLE
RETURN CASE part WHEN 'ticks' THEN {ticks_template_text} || {first_tick_template_text}
    WHEN 'functions' THEN {functions_template_text}
    WHEN 'locks' THEN {locks_template_text}
    WHEN 'ripe' THEN {ripe_template_text}
    WHEN 'notes' THEN {notes_template_text}
    WHEN 'passed' THEN {passed_template_text}
    WHEN 'retention' THEN {adopted_retention_template_text} END;

-- Replaces the placeholders of a text in one pass. It must have no comment and no quoted body.
CREATE OR REPLACE FUNCTION {schema}.fill_template(template text, a {schema}.adopted) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    placeholder constant pg_catalog.text := '[{]([a-z_]+)[}]';
BEGIN
    RETURN (SELECT string_agg(p.before || CASE coalesce(p.name[1], '')
            WHEN '' THEN ''
            WHEN 'schema' THEN quote_ident({schema_text})
            WHEN 'schema_text' THEN quote_literal({schema_text})
            WHEN 'outbox_text' THEN quote_literal(a.outbox)
            WHEN 'outbox_seq_text' THEN quote_literal(a.sequence)
            WHEN 'outbox_keys_text'
                THEN quote_literal(format('%I.%I', {schema_text}, a.outbox || '_keys'))
            WHEN 'row_security' THEN 'on'
            WHEN 'payload_out' THEN 'l.payload'
            WHEN 'record_bytes' THEN '{record_bytes}'
            WHEN 'text_settings' THEN CASE WHEN {schema}.is_from_version_12(a.outbox) THEN ''
                ELSE '{text_settings}' END
            WHEN 'deletes' THEN coalesce((a.mapping->'delete')::boolean, false)::text
            WHEN 'passed_rows' THEN CASE WHEN a.columns
                THEN 'l.seq <= h.floor OR pg_visible_in_snapshot(l.xid, h.snap)' ELSE 'true' END
            ELSE quote_ident(a.outbox || substr(p.name[1], length('outbox') + 1)) END,
            '' ORDER BY p.n)
        FROM ROWS FROM (regexp_split_to_table(template, placeholder),
            regexp_matches(template, placeholder, 'g')) WITH ORDINALITY AS p (before, name, n));
END
$body$;

-- Fills one part of outbox_template and runs it.
CREATE OR REPLACE FUNCTION {schema}.run_template(part text, a {schema}.adopted) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    template pg_catalog.text := {schema}.outbox_template(part);
    names    pg_catalog.name[] := ARRAY(SELECT a.outbox || m[1]
        FROM regexp_matches(template, '[{]outbox([a-z_]*)(?<!_text)[}]', 'g') AS m);
    taken    pg_catalog.record;
BEGIN
    -- The table may have no column for the time, or NULL in it: then its tick's time stands in.
    template := replace(template, 'l.created_at',
        'coalesce(l.created_at, to_timestamp((t.stamp >> 16) / 1000.0))');
    template := replace(template, '-- Adopted tables check row security here.',
        format('PERFORM {%s}.{%s}(session_user);', 'schema', 'outbox_check'));
    -- If the check had to write, this transaction can't make a tick.
    template := replace(template, '-- Adopted tables prepare a tick here.',
        format('PERFORM {%1$s}.{%2$s}(session_user, true);'
            ' IF pg_current_xact_id_if_assigned() IS NOT NULL THEN'
            ' SELECT %4$L, max(t.stamp), 0 INTO outcome, newest, wait_ms FROM {%1$s}.{%3$s} AS t;'
            ' RETURN; END IF;', 'schema', 'outbox_check', 'outbox_tick', 'busy'));
    template := replace(template, '-- Adopted tables follow their columns here.',
        format('PERFORM {%s}.follow_columns({%s});', 'schema', 'outbox_text'));
    template := replace(template, '-- Adopted tables check their name here.',
        format('PERFORM {%s}.check_table_name({%s}, {%s});', 'schema', 'outbox_text',
            'outbox_seq_text'));
    template := replace(template, '-- Adopted tables note their rows here.',
        format('PERFORM {%s}.{%s}(newest);', 'schema', 'outbox_note'));
    -- Only relays may call this function.
    template := replace(template, '-- Adopted tables compare their keys here.',
        format('IF has_function_privilege({%3$s} || %4$L, %5$L) THEN PERFORM {%1$s}.{%2$s}(base,'
            ' CASE WHEN seq = t.seq_hi THEN t.stamp ELSE p.stamp END); END IF;', 'schema',
            'outbox_keys', 'outbox_keys_text', '(bigint, bigint)', 'EXECUTE'));
    template := regexp_replace(template, '^ *--.*', '', 'gn');
    -- Every second piece between dollar quotes is a body.
    EXECUTE (SELECT string_agg(CASE p.n % 2 WHEN 0 THEN quote_literal(f) ELSE f END,
            '' ORDER BY p.n)
        FROM regexp_split_to_table(template, '[$][a-z]*[$]') WITH ORDINALITY AS p (piece, n)
        CROSS JOIN LATERAL {schema}.fill_template(p.piece, a) AS f);
    -- In a shared schema, OR REPLACE and IF NOT EXISTS leave an object with the role that made it.
    FOR taken IN SELECT * FROM (SELECT proname, pronamespace, proowner FROM pg_proc
            UNION ALL SELECT relname, relnamespace, relowner FROM pg_class) AS o (name, home, owner)
        WHERE o.name = ANY (names) AND o.home = to_regnamespace({schema_ident_text})
    LOOP
        IF NOT {schema}.is_trusted_role(taken.owner, ARRAY[current_user]) THEN
            RAISE EXCEPTION 'outbox "%" needs the name %, but role % owns an object of that name;'
                ' drop or rename that object', a.outbox, taken.name, taken.owner::regrole
                USING ERRCODE = 'PR007';
        END IF;
    END LOOP;
END
$body$;

-- Creates or replaces the functions of an adopted table, and creates its locks if they are missing.
-- Everything belongs to the role that first adopted the table. Bodies are not checked, so that a
-- table that was dropped does not block an upgrade.
CREATE OR REPLACE FUNCTION {schema}.create_adopted_routines(a {schema}.adopted) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET check_function_bodies = off
AS $body$
DECLARE
    caller  pg_catalog.text := current_setting('role');
    adopter pg_catalog.name := (SELECT pg_get_userbyid(c.relowner) FROM pg_class AS c
        WHERE c.oid = format('%I.%I', {schema_text}, a.outbox || '_tick')::regclass);
    is_other boolean := adopter <> current_user;
BEGIN
    IF NOT pg_has_role(adopter, 'MEMBER') THEN
        RAISE EXCEPTION 'cannot change outbox "%": its table was adopted by role %; connect as'
            ' that role or as a superuser', a.outbox, quote_ident(adopter) USING ERRCODE = 'PR007';
    END IF;
    IF is_other THEN
        PERFORM set_config('role', adopter, true);
    END IF;
    PERFORM {schema}.detach_view(a.outbox);
    IF NOT EXISTS (SELECT FROM pg_class AS c WHERE pg_get_userbyid(c.relowner) = adopter
        AND c.oid = to_regclass(format('%I.%I', {schema_text}, a.outbox || '_tick_lock')))
    THEN
        PERFORM {schema}.run_template('locks', a);
    END IF;
    PERFORM {schema}.run_template('functions', a);
    PERFORM {schema}.run_template('passed', a);
    PERFORM {schema}.run_template('retention', a);
    PERFORM {schema}.run_template('notes', a);
    IF NOT a.columns THEN
        PERFORM {schema}.run_template('ripe', a);
    END IF;
    IF is_other THEN
        PERFORM set_config('role', caller, true);
    END IF;
    PERFORM {schema}.claim_event_ids(a.outbox, false);
END
$body$;

-- Brings every adopted table to this version. Each upgrade of the schema calls it. It reads no
-- row of the tables, so it runs no code of their owners.
CREATE OR REPLACE FUNCTION {schema}.renew_adopted() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM {schema}.create_adopted_routines(a) FROM {schema}.adopted AS a;
    -- Before version 20, init gave each publication a column list. It stays where it can save much.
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
