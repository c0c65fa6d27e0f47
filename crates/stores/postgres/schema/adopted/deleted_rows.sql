-- The rarer ways into and out of NAME_kept, which all adopted tables share: rows that the mapping
-- does not fit, the rows of a TRUNCATE, and rows that no tick includes.

-- Returns the adopted table if NAME_row reads each of its columns by the right name and as the
-- right kind. Otherwise it returns NULL, and a deleted row is saved whole.
--
-- It is declared IMMUTABLE so that it runs once, at planning. Its result is then a constant in the
-- plan, which makes the server plan again when that table is altered. An older plan would read a
-- dropped column as NULL.
CREATE OR REPLACE FUNCTION {schema}.find_fitting_table(outbox text) RETURNS regclass
LANGUAGE plpgsql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    source pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
    header pg_catalog.jsonb := {schema}.read_row_header(outbox);
BEGIN
    RETURN (SELECT source FROM {schema}.locate_columns(source, header) AS c
        LEFT JOIN pg_attribute AS a ON a.attrelid = source AND a.attnum = c.number
        HAVING bool_and((c.name = c.noted->>'name'
            AND (c.kind = c.noted->>'kind' OR ARRAY[c.kind, c.noted->>'kind'] <@ '{json,jsonb}')
            -- The text of such a column must follow the reader's settings, not the application's.
            AND NOT ({schema}.is_from_version_12(outbox) AND {schema}.has_session_text(a.atttypid)
                AND strpos(header->>'fields', quote_ident(c.noted->>'alias') || ')::text') > 0)
        ) IS TRUE));
END
$body$;

-- Returns the transaction id, the number and the JSON of a row that the mapping does not fit. If
-- the row has no JSON form, the relay reports it as a dead letter.
CREATE OR REPLACE FUNCTION {schema}.describe_unmapped_row(
    outbox text, deleted anyelement, OUT xid xid8, OUT seq bigint, OUT unmapped text
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    EXECUTE (SELECT format('SELECT %s, ($1).%I', coalesce('($1).' || quote_ident(n.xid), 'NULL'),
        n.seq) FROM {schema}.find_number_columns(outbox) AS n) INTO xid, seq USING deleted;
    unmapped := to_json(deleted)::text;
EXCEPTION WHEN OTHERS THEN
    NULL;
END
$body$;

-- Turns the JSON of a deleted row into a row of the table as it is now. `blank` is a NULL of the
-- table's type, and is returned if the values no longer fit, because one row must not stop a read.
CREATE OR REPLACE FUNCTION {schema}.restore_unmapped_row(blank anyelement, unmapped text)
RETURNS anyelement LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN json_populate_record(blank, unmapped::json);
EXCEPTION WHEN OTHERS THEN
    RETURN blank;
END
$body$;

-- Saves the rows of the table or partition `truncated` that retention has not passed. It also saves
-- those of the partitions below it that have no trigger of their own yet.
CREATE OR REPLACE FUNCTION {schema}.save_truncated_rows(outbox text, truncated regclass)
RETURNS void LANGUAGE plpgsql VOLATILE SET jit = off
{text_settings}
SET search_path = pg_catalog, pg_temp SET row_security = on AS $body$
DECLARE
    passed_seq bigint;
    oldest_xid pg_catalog.xid8;
    part       pg_catalog.regclass;
    source     pg_catalog.text;
    -- The number's column is unknown while Postrider's tables are empty.
    is_pending pg_catalog.text := format('o.tableoid = $3'
        ' AND (%s <= $1 AND NOT %I.may_be_newer_version(o.xmin, $2)) IS NOT TRUE',
        coalesce('o.' || quote_ident(({schema}.find_number_columns(outbox)).seq), 'NULL'),
        {schema_text});
BEGIN
    PERFORM {schema}.check_row_security(outbox, session_user);
    -- The snapshot of a tick from a dump says nothing about this cluster's rows.
    EXECUTE format('SELECT CASE WHEN t.xmin = t.own::xid THEN t.seq_hi END AS seq,'
        ' pg_snapshot_xmin(t.snap) AS xid FROM %I.%I AS t ORDER BY t.stamp LIMIT 1',
        {schema_text}, outbox || '_tick') INTO passed_seq, oldest_xid;
    -- A partition that was detached keeps its trigger, but is no longer listed.
    FOR part IN SELECT t.part FROM {schema}.list_keep_triggers(outbox) AS t
        WHERE t.job = 'truncate' AND (t.part = truncated
            OR NOT t.is_enabled AND t.part IN (SELECT {schema}.list_adopted_parts(truncated)))
    LOOP
        -- The role may have rights only on the table, and not on its partitions.
        source := CASE WHEN has_table_privilege(part, 'SELECT') THEN 'ONLY ' || part
            ELSE ({schema}.find_adopted(outbox)).source::text END;
        -- TRUNCATE has locked the table, so one statement saves all rows if the mapping fits them.
        BEGIN
            IF {schema}.find_fitting_table(outbox) IS NOT NULL THEN
                EXECUTE format('INSERT INTO %1$I.%2$I SELECT r.xid, r.seq, r.created_at, r.id,'
                    ' r.key, r.topic, r.type, r.content_type, r.headers, r.payload,'
                    ' %1$I.%3$I(o.*), o.xmin FROM %5$s AS o, %1$I.%4$I(o.*) AS r'
                    ' WHERE r.seq IS NOT NULL AND %6$s', {schema_text}, outbox || '_kept',
                    outbox || '_row_id', outbox || '_row', source, is_pending)
                    USING passed_seq, oldest_xid, part::oid;
                CONTINUE;
            END IF;
        EXCEPTION WHEN OTHERS THEN
            NULL;
        END;
        EXECUTE format('SELECT count(%I.%I(o.*, o.xmin)) FROM %s AS o WHERE %s', {schema_text},
            outbox || '_save', source, is_pending) USING passed_seq, oldest_xid, part::oid;
    END LOOP;
END
$body$;

-- Undoes what TRUNCATE … RESTART IDENTITY does to postrider_seq, whose new values would repeat
-- those of the kept rows. Call it before the TRUNCATE and after it. The application's own sequences
-- restart as it has asked.
CREATE OR REPLACE FUNCTION {schema}.preserve_row_numbers(source regclass, is_after boolean)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    numbers pg_catalog.regclass := {schema}.sequence_of(source, 'postrider_seq');
    setting pg_catalog.text := 'postrider.number_' || source::oid;
    present bigint := coalesce(pg_sequence_last_value(numbers), 0);
BEGIN
    IF NOT is_after THEN
        PERFORM set_config(setting, present::text, true);
    ELSIF nullif(current_setting(setting, true), '')::bigint > present THEN
        PERFORM setval(numbers, current_setting(setting)::bigint);
    END IF;
END
$body$;

-- Deletes up to `most` kept rows whose number was set by hand above the sequence's value, and
-- returns how many. No tick ever includes such a row, but the log delivers it. It is deleted once
-- it is `keep_ms` old, if all consumers read the log and have received it.
CREATE OR REPLACE FUNCTION {schema}.prune_unticked_rows(outbox text, keep_ms bigint, most integer)
RETURNS bigint LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    deleted bigint;
BEGIN
    IF NOT {schema}.is_log_only(outbox) THEN
        RETURN 0;
    END IF;
    EXECUTE format('DELETE FROM %1$I.%2$I AS k WHERE k.ctid = ANY (ARRAY(SELECT l.ctid'
        ' FROM %1$I.%2$I AS l WHERE l.seq > $1 ORDER BY l.seq LIMIT $2))'
        ' AND extract(epoch FROM now() - k.kept_at) * 1000 >= $3 AND NOT EXISTS (SELECT'
        ' FROM %1$I.checkpoint AS c LEFT JOIN %1$I.wal_base AS b USING (outbox, consumer)'
        ' WHERE c.outbox = $4 AND (b.system = %1$I.read_system_id()'
        ' AND pg_visible_in_snapshot(%1$I.widen_xid(k.written), b.snapshot)) IS NOT TRUE)',
        {schema_text}, outbox || '_kept')
        USING {schema}.log_numbers(outbox), most, keep_ms, outbox;
    GET DIAGNOSTICS deleted = ROW_COUNT;
    RETURN deleted;
END
$body$;
