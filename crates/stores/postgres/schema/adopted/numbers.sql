-- Checks and repairs the numbers of an adopted table's rows.
--
-- A row's "number" is the sequence value that orders it. Each tick (a batch of newly committed
-- rows) records the highest number so far in `seq_hi`. Readers never go back, so they would skip a
-- new row that reuses a lower number.

-- Returns the highest row number between `least_seq` and `most`, and a hash of that row's id. Kept
-- rows count too. Without such a row, `seq` is `least_seq`. Returns NULLs if the number has no
-- index, because a scan for each tick would cost too much. It queries the table directly, because
-- the view's cast to bigint prevents the use of an index on an integer column.
CREATE OR REPLACE FUNCTION {schema}.find_last_row(
    outbox text, least_seq bigint, most bigint, OUT seq bigint, OUT id uuid
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    adopted pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
    names   pg_catalog.record;
BEGIN
    SELECT a.number, (SELECT 'o.' || quote_ident(c.attname) FROM pg_attribute AS c
            WHERE c.attrelid = adopted AND c.attname = coalesce(a.mapping->>'id', 'id')::name) AS id
        INTO names FROM {schema}.adopted AS a WHERE a.outbox = find_last_row.outbox
            AND EXISTS (SELECT FROM pg_index AS i
                JOIN pg_attribute AS c ON c.attrelid = i.indrelid AND c.attnum = i.indkey[0]
                WHERE i.indrelid = adopted AND i.indisvalid AND i.indpred IS NULL
                    AND quote_ident(c.attname) = a.number);
    IF FOUND THEN
        -- If two rows have the same number, take the newer row, which reveals the reuse.
        EXECUTE format('SELECT r.seq, md5(r.id)::uuid FROM ('
            'SELECT o.%1$s, concat(%2$s), o.xmin FROM %3$s AS o'
            ' WHERE o.%1$s = (SELECT max(m.%1$s) FROM %3$s AS m WHERE m.%1$s BETWEEN $1 AND $2)'
            ' UNION ALL SELECT k.seq, coalesce(k.id_number::text, k.id::text, ''''),'
            ' %4$I.choose_older_version(k.written, k.xmin) FROM %4$I.%5$I AS k'
            ' WHERE k.seq = (SELECT max(m.seq) FROM %4$I.%5$I AS m WHERE m.seq BETWEEN $1 AND $2)'
            ') AS r (seq, id, version) ORDER BY r.seq DESC, %4$I.widen_xid(r.version) DESC LIMIT 1',
            names.number, coalesce(names.id, 'NULL'), adopted, {schema_text}, outbox || '_kept')
            INTO seq, id USING least_seq, most;
        seq := coalesce(seq, least_seq);
    END IF;
END
$body$;

-- Returns a hash of a sequence's definition, to recognise a RESTART. RESTART gives the sequence a
-- new file and keeps this hash. Other causes of a new file, such as a restore, change the hash.
CREATE OR REPLACE FUNCTION {schema}.hash_sequence(sequence regclass) RETURNS integer
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT hashtext(concat(s, c.relpersistence)) FROM pg_sequence AS s
        JOIN pg_class AS c ON c.oid = s.seqrelid WHERE s.seqrelid = sequence);
END
$body$;

-- Raises PR010 if another table has taken the name of an adopted one. A rename alone is harmless.
-- `numbers` names the sequence that the calling routine was made for; it must still be the table's.
-- The columns that add_columns has added must still be defined as they were.
CREATE OR REPLACE FUNCTION {schema}.check_table_name(outbox text, numbers text) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption      {schema}.adopted%ROWTYPE;
    adopted_table pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
    row_sequence  pg_catalog.regclass := to_regclass(numbers);
BEGIN
    SELECT * INTO STRICT adoption FROM {schema}.adopted AS k
        WHERE k.outbox = check_table_name.outbox;
    IF adoption.sequence <> numbers THEN
        -- adopt_table switched to a new table while the caller waited for a lock. The caller still
        -- uses the old table's sequence, and would skip the new table's rows.
        RAISE EXCEPTION 'outbox "%" moved to another table during this call; retry', adoption.outbox
            USING ERRCODE = 'serialization_failure';
    END IF;
    IF to_regclass(adoption.source) <> adopted_table THEN
        -- Allow a view under the old name: migrations often add one to keep old writers working.
        IF (SELECT c.relkind FROM pg_class AS c WHERE c.oid = to_regclass(adoption.source)) <> 'v'
        THEN
            RAISE EXCEPTION USING ERRCODE = 'PR010', MESSAGE = format('the name %1$s now belongs'
                ' to another table, but outbox "%2$s" still reads %3$s; to read the new table,'
                ' run SELECT %4$I.adopt_table(%1$L, %5$L, %6$L, %2$L)', adoption.source,
                adoption.outbox, adopted_table, {schema_text}, adoption.mapping,
                adoption.columns::text);
        END IF;
    END IF;
    -- The sequence is found by name, so check that it still belongs to the table. The values of an
    -- unrelated sequence could move readers past rows that are not yet written.
    IF adopted_table IS NOT NULL AND NOT EXISTS (
        SELECT FROM pg_depend AS d WHERE d.classid = 'pg_class'::regclass AND d.objid = row_sequence
            AND d.refclassid = 'pg_class'::regclass AND d.refobjid = adopted_table
        UNION ALL
        SELECT FROM pg_attrdef AS e
        JOIN pg_depend AS d ON d.classid = 'pg_attrdef'::regclass AND d.objid = e.oid
        WHERE e.adrelid = adopted_table AND d.refclassid = 'pg_class'::regclass
            AND d.refobjid = row_sequence)
    THEN
        RAISE EXCEPTION 'outbox "%" needs the sequence %, but table % has no such sequence;'
            ' restore the sequence''s previous name and schema',
            adoption.outbox, numbers, adopted_table USING ERRCODE = 'PR010';
    END IF;
    -- A tick would pass a row whose transaction id or number is missing, or was set by hand. While
    -- no tick is made, such rows wait.
    IF adoption.columns AND EXISTS (SELECT FROM pg_attribute AS x
        JOIN pg_attribute AS s ON s.attrelid = x.attrelid AND s.attname = 'postrider_seq'
        LEFT JOIN pg_attrdef AS d ON d.adrelid = x.attrelid AND d.adnum = x.attnum
        WHERE x.attrelid = adopted_table AND x.attname = 'postrider_xid'
            AND (replace(pg_get_expr(d.adbin, d.adrelid), '"', '') = 'pg_current_xact_id()'
                AND x.attnotnull AND x.attnum < s.attnum AND s.attidentity = 'a') IS NOT TRUE)
    THEN
        RAISE EXCEPTION 'in %, the columns postrider_xid and postrider_seq were changed, so the'
            ' feed could skip rows; restore them: postrider_xid comes first, with NOT NULL DEFAULT'
            ' pg_current_xact_id(), and postrider_seq is GENERATED ALWAYS AS IDENTITY',
            adopted_table USING ERRCODE = 'PR010';
    END IF;
END
$body$;

-- Raises PR007 if switching the outbox from the table `old` to its replacement would lose events.
-- That is so if undelivered rows exist only in the old table, or if the new table has additional
-- rows with numbers that readers have passed. Writers of both tables wait until commit.
CREATE OR REPLACE FUNCTION {schema}.check_replacement(a {schema}.adopted, old regclass) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    adoption      ALIAS FOR $1;
    tick_table    pg_catalog.text := format('%I.%I', {schema_text}, adoption.outbox || '_tick');
    id_column     pg_catalog.text :=
        ({schema}.mapped_field(adoption.source::regclass, adoption.mapping, 'id',
            '{id}')).expression;
    -- This query counts the rows of one table that another table lacks. Its fourth argument is a
    -- condition that selects the rows either before or after a given tick.
    missing_query pg_catalog.text := 'SELECT count(*), min(d.seq) FROM (SELECT %1$s FROM %2$s AS o,'
        ' %3$s AS t WHERE t.stamp = $1 AND (%4$s) EXCEPT SELECT %1$s FROM %5$s AS o) AS d (seq)';
    columns       pg_catalog.text := format('o.%s::bigint, concat(%s)', adoption.number, id_column)
        || CASE WHEN adoption.columns THEN ', o.postrider_xid' ELSE '' END;
    up_to_tick    pg_catalog.text := CASE WHEN adoption.columns
        THEN 'o.postrider_seq <= t.floor OR pg_visible_in_snapshot(o.postrider_xid, t.snap)'
        ELSE format('o.%s <= t.seq_hi', adoption.number) END;
    newest_stamp  bigint;
    passed_stamp  bigint;
    lost_rows     bigint;
    first_lost    bigint;
BEGIN
    IF old IS NULL OR old = adoption.source::regclass OR {schema}.is_log_only(adoption.outbox) THEN
        RETURN;
    END IF;
    EXECUTE format('LOCK TABLE %s, %s IN SHARE MODE', old, adoption.source);
    PERFORM {schema}.check_table_trust(old, ARRAY[adoption.trusted_owner], false);
    EXECUTE format('SELECT max(stamp), %I.%I() FROM %s', {schema_text},
        adoption.outbox || '_passed', tick_table) INTO newest_stamp, passed_stamp;
    EXECUTE format(missing_query, columns, old, tick_table, 'NOT (' || up_to_tick || ')',
        adoption.source) INTO lost_rows, first_lost USING coalesce(passed_stamp, newest_stamp);
    IF lost_rows > 0 THEN
        RAISE EXCEPTION '% has % undelivered rows (from % = %) that are not in %; copy them there'
            ' with all columns (OVERRIDING SYSTEM VALUE), then call adopt_table again',
            old, lost_rows, adoption.number, first_lost, adoption.source USING ERRCODE = 'PR007';
    END IF;
    EXECUTE format(missing_query, columns, adoption.source, tick_table,
        format('%s OR o.%s <= t.seq_hi', up_to_tick, adoption.number), old)
        INTO lost_rows, first_lost USING newest_stamp;
    IF lost_rows > 0 THEN
        RAISE EXCEPTION '% has % rows (from % = %) that the feed would skip; stop the relay, then'
            ' call release_table and adopt_table to deliver the whole table',
            adoption.source, lost_rows, adoption.number, first_lost USING ERRCODE = 'PR007';
    END IF;
END
$body$;

-- Lists the rows, kept or not, of a table without add_columns that a consumer may lack. A row that
-- was written after the last tick that all have read counts, whatever its number is.
CREATE OR REPLACE FUNCTION {schema}.list_unread_rows(outbox text)
RETURNS TABLE (leaf oid, place tid, is_kept boolean)
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN QUERY EXECUTE format('SELECT r.tableoid, r.ctid, r.is_kept FROM %1$I.%2$I AS r'
        ' LEFT JOIN %1$I.%3$I AS t ON t.stamp = (SELECT %1$I.%4$I()) AND t.xmin = t.own::xid'
        ' WHERE (r.seq <= t.seq_hi AND NOT %1$I.is_newer_version(r.xmin, t.own)) IS NOT TRUE',
        {schema_text}, outbox || '_rows', outbox || '_tick', outbox || '_passed');
END
$body$;

-- Starts the feed of a table without add_columns again, with the rows that a consumer may lack.
-- `head` and `own` are the sequence value and the transaction id of the newest tick.
--
-- The kept rows from before the reset must come first, but no number is left below the new rows,
-- whose numbers belong to the application. So all those rows are copied to NAME_kept, and get new
-- numbers there. The feed starts just below them, as if retention had passed the originals.
CREATE OR REPLACE FUNCTION {schema}.restart_from_kept_rows(outbox text, head bigint, own xid8)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    numbering pg_catalog.record := {schema}.find_numbering(outbox);
    kept      pg_catalog.text := format('%I.%I', {schema_text}, outbox || '_kept');
    start_seq bigint := greatest(pg_sequence_last_value(numbering.sequence), head);
    moved     bigint;
    start_at  pg_catalog.bytea;
BEGIN
    EXECUTE format('SELECT count(%1$I.%2$I(o.*, o.xmin)) FROM %3$s AS o WHERE (o.tableoid, o.ctid)'
        ' IN (SELECT u.leaf, u.place FROM %1$I.list_unread_rows($1) AS u)', {schema_text},
        outbox || '_save', numbering.source) USING outbox;
    EXECUTE format('UPDATE %s AS k SET seq = $1 + n.ordinality'
        ' FROM %I.list_in_write_order($2, $3, $4) WITH ORDINALITY AS n WHERE k.ctid = n.place',
        kept, {schema_text})
        USING start_seq, format('SELECT r.tableoid, r.ctid, %1$I.widen_xid(r.xmin), r.seq'
            ' FROM %1$I.%2$I AS r WHERE r.is_kept', {schema_text}, outbox || '_rows'), head, own;
    GET DIAGNOSTICS moved = ROW_COUNT;
    PERFORM setval(numbering.sequence, start_seq + moved);
    PERFORM {schema}.restart_feed(outbox);
    EXECUTE format('UPDATE %I.%I SET seq_lo = $1, seq_hi = $1, floor = $1'
        ' RETURNING int8send(stamp) || int8send(seq_hi)', {schema_text}, outbox || '_tick')
        INTO STRICT start_at USING start_seq;
    UPDATE {schema}.checkpoint AS c SET position = start_at
        WHERE c.outbox = $1 AND c.partition <> 'wal' AND NOT c.ended;
END
$body$;

-- Repairs a table that was adopted without add_columns after its sequence was reset, and returns a
-- description of the repair. Returns NULL and changes nothing if the table may mix rows from before
-- and after the reset, and no kept row is pending. An operator must then decide whether to deliver
-- the old rows again.
CREATE OR REPLACE FUNCTION {schema}.repair_plain_numbers(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    numbering     pg_catalog.record := {schema}.find_numbering(outbox);
    tick_seq      bigint;
    tick_xid      pg_catalog.xid8;
    is_tick_local boolean;
    highest_seq   bigint;
    has_old_rows  boolean;
    has_kept_rows boolean;
    is_used       boolean;
BEGIN
    EXECUTE format('LOCK TABLE %I.%I, %s IN SHARE ROW EXCLUSIVE MODE', {schema_text},
        outbox || '_tick_lock', numbering.source);
    EXECUTE format('SELECT t.seq_hi, t.own, t.xmin = t.own::xid AS is_own FROM %I.%I AS t'
        ' ORDER BY t.stamp DESC LIMIT 1', {schema_text}, outbox || '_tick')
            INTO STRICT tick_seq, tick_xid, is_tick_local;
    EXECUTE format('SELECT max(r.seq), bool_or(NOT r.is_kept'
        ' AND NOT %I.is_newer_version(r.xmin, $1)) FROM %s AS r', {schema_text},
        {schema}.find_outbox_rows(outbox)) INTO highest_seq, has_old_rows USING tick_xid;
    -- Only this repair ends the error of NAME_check_kept, also if every kept row is delivered.
    has_kept_rows := EXISTS (SELECT FROM {schema}.list_unread_rows(outbox) AS u WHERE u.is_kept)
        OR ({schema}.find_problem(outbox) ~ 'numbers of deleted ones') IS TRUE;
    is_used := pg_sequence_last_value(numbering.sequence) IS NOT NULL;
    IF is_used AND is_tick_local AND has_old_rows AND NOT has_kept_rows THEN
        RETURN NULL;
    END IF;
    PERFORM setval(numbering.sequence, greatest(highest_seq,
        pg_sequence_last_value(numbering.sequence), CASE WHEN NOT is_used THEN tick_seq END, 1));
    IF NOT is_used AND {schema}.find_problem(outbox) IS NULL THEN
        RETURN format('moved sequence %s past the numbers that were used', numbering.sequence);
    END IF;
    -- Every consumer has these rows, and they would be sent again under new ids.
    EXECUTE format('DELETE FROM %1$I.%2$I AS k WHERE NOT EXISTS (SELECT'
        ' FROM %1$I.list_unread_rows($1) AS u WHERE u.is_kept AND u.place = k.ctid)',
        {schema_text}, outbox || '_kept') USING outbox;
    IF has_kept_rows THEN
        PERFORM {schema}.restart_from_kept_rows(outbox, tick_seq, tick_xid);
        RETURN format('numbers of %s were used twice, so its undelivered events got new numbers',
            numbering.source);
    END IF;
    PERFORM {schema}.restart_feed(outbox);
    RETURN format('numbers of %s were used twice, so all its rows will be delivered',
        numbering.source);
END
$body$;
