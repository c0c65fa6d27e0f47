-- Finds and repairs outbox rows that readers would skip because the sequence was set back.
--
-- Readers follow ticks. A tick stores a snapshot, the sequence's value at that time (seq_hi), and
-- the id of the transaction that created it (own). Readers assume that transactions that begin
-- after a tick only write rows above its seq_hi. NAME_audit checks this with the functions below.

-- Raises undefined_object unless the outbox exists.
CREATE OR REPLACE FUNCTION {schema}.known_outbox(outbox text) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF NOT EXISTS (SELECT FROM {schema}.feed f WHERE f.outbox = known_outbox.outbox) THEN
        RAISE EXCEPTION 'there is no outbox "%"', left(outbox, 64)
            USING ERRCODE = 'undefined_object',
                HINT = 'List the outboxes with postrider.outboxes(), or create one with'
                    ' `postrider init`.';
    END IF;
END
$body$;

-- Returns the table that holds an outbox's rows, the quoted names of its columns for the
-- transaction id and the sequence value, and its sequence. `xid` is NULL if the table has no such
-- column.
CREATE OR REPLACE FUNCTION {schema}.find_numbering(
    outbox text, OUT source regclass, OUT xid text, OUT seq text, OUT sequence regclass
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF {schema}.has_all_features() THEN
        SELECT * INTO source, xid, seq, sequence FROM {schema}.hook_find_numbering(outbox);
    END IF;
    IF source IS NULL AND EXISTS (SELECT FROM {schema}.feed AS f WHERE f.outbox = $1) THEN
        source := format('%I.%I', {schema_text}, outbox)::regclass;
        xid := 'xid';
        seq := 'seq';
        sequence := format('%I.%I', {schema_text}, outbox || '_seq')::regclass;
    END IF;
END
$body$;

-- Returns the relation that has the columns xid, seq, tableoid, ctid and xmin for every row of an
-- outbox. For an adopted table, that is a view that includes its deleted rows.
CREATE OR REPLACE FUNCTION {schema}.find_outbox_rows(outbox text) RETURNS regclass
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT format('%I.%I', {schema_text}::text,
        CASE ({schema}.find_numbering(outbox)).xid WHEN 'xid' THEN outbox
            ELSE outbox || '_rows' END)::regclass
$body$;

-- Returns whether the row with sequence value `seq` was written after the tick with the given
-- system identifier and transaction id. Returns false if that tick was created in another cluster.
CREATE OR REPLACE FUNCTION {schema}.is_written_after(
    outbox text, seq bigint, system bigint, own xid8
) RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    is_later       boolean;
    current_system bigint := {schema}.read_system_id();
BEGIN
    EXECUTE format('SELECT EXISTS (SELECT FROM %s AS o WHERE o.seq = $1'
        ' AND %I.is_newer_version(o.xmin, $2))', {schema}.find_outbox_rows(outbox), {schema_text})
        INTO is_later USING seq, own;
    IF is_later AND -1 IN (system, current_system) THEN
        -- The system identifier is unavailable (-1). Check instead that the tick was not restored
        -- from elsewhere: a restore would have made its xmin differ from `own`.
        EXECUTE format('SELECT EXISTS (SELECT FROM %I.%I AS t WHERE t.system = $1 AND t.own = $2'
            ' AND t.xmin = t.own::xid)', {schema_text}, outbox || '_tick')
            INTO is_later USING system, own;
        RETURN is_later;
    END IF;
    RETURN is_later AND system = current_system;
END
$body$;

-- Counts the rows that readers would miss, given a tick's seq_hi (`head`) and the sequence's
-- current value (`drawn`). These are rows up to both values that were written after transaction
-- `own`, and rows above both values. It examines at most 100,000 rows of each kind.
CREATE OR REPLACE FUNCTION {schema}.count_misnumbered(
    outbox text, head bigint, drawn bigint, own xid8
) RETURNS bigint LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    total bigint;
BEGIN
    EXECUTE format('SELECT count(*) FROM ((SELECT %2$I.is_newer_version(o.xmin, $3) FROM %1$s AS o'
        ' WHERE o.seq <= least($1, $2) ORDER BY o.seq DESC LIMIT $4) UNION ALL (SELECT true'
        ' FROM %1$s AS o WHERE o.seq > greatest($1, $2) LIMIT $4)) AS r (counts) WHERE r.counts',
        {schema}.find_outbox_rows(outbox), {schema_text}) INTO total USING head, drawn, own, 100000;
    RETURN total;
END
$body$;

-- Sorts rows that were numbered before and after a reset of the sequence. The query `rows` returns
-- their tableoid, ctid, transaction id and number. `head` and `own` are the sequence value and the
-- transaction id of the newest tick. The reset is dated by the first row that reuses a number.
CREATE OR REPLACE FUNCTION {schema}.list_in_write_order(rows text, head bigint, own xid8)
RETURNS TABLE (leaf oid, place tid)
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN QUERY EXECUTE format('SELECT r.leaf, r.place FROM (SELECT o.*,'
        ' o.seq <= $1 AND o.xid > $2 OR rank() OVER (PARTITION BY o.seq ORDER BY o.xid) > 1'
        ' FROM (%s) AS o (leaf, place, xid, seq)) AS r (leaf, place, xid, seq, is_reused)'
        ' ORDER BY bool_or(r.is_reused) OVER (ORDER BY r.xid), r.seq, r.xid', rows)
        USING head, own;
END
$body$;

-- Repairs an outbox whose sequence was set back (error PR006). It moves the sequence past the
-- newest tick, and gives new numbers to the rows written since then, in their order. Returns how
-- many rows it changed. Writers and ticks wait until the transaction ends. If an adopted
-- table's integer ids were set back too, all its events get new ids.
--
-- Errors: undefined_object (42704) if the outbox does not exist; PR007 outside READ COMMITTED, or
-- for an adopted table without `add_columns`; PR010 if the update could run an untrusted role's
-- code.
CREATE OR REPLACE FUNCTION {schema}.renumber(outbox text) RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    numbering       pg_catalog.record := {schema}.find_numbering(outbox);
    all_rows        pg_catalog.regclass;
    kept_rows       pg_catalog.regclass :=
        to_regclass(format('%I.%I', {schema_text}, outbox || '_kept'));
    tick_snapshot   pg_catalog.pg_snapshot;
    tick_floor      bigint;
    tick_xid        pg_catalog.xid8;
    tick_seq_hi     bigint;
    tick_xmin       pg_catalog.xid;
    row_table       pg_catalog.oid;
    row_id          pg_catalog.tid;
    renumbered_rows bigint := 0;
    are_ids_reused  boolean := false;
BEGIN
    PERFORM {schema}.known_outbox(outbox);
    IF numbering.xid IS NULL OR current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'the function renumber needs a READ COMMITTED transaction, and a table'
            ' with transaction ids'
            USING ERRCODE = 'PR007';
    END IF;
    EXECUTE format('LOCK TABLE %I.%I, %s IN SHARE ROW EXCLUSIVE MODE', {schema_text},
        outbox || '_tick_lock', numbering.source);
    IF {schema}.has_all_features() THEN
        are_ids_reused := {schema}.hook_before_renumber(outbox, numbering.source);
    END IF;
    EXECUTE format('SELECT snap, floor, own, seq_hi, xmin FROM %I.%I ORDER BY stamp DESC LIMIT 1',
        {schema_text}, outbox || '_tick')
        INTO STRICT tick_snapshot, tick_floor, tick_xid, tick_seq_hi, tick_xmin;
    all_rows := {schema}.find_outbox_rows(outbox);
    -- Advance the sequence past all used values. Ignore values from 2^62 up, so that one forged row
    -- with a huge value cannot exhaust the sequence.
    EXECUTE format('SELECT setval($1, greatest(max(o.seq), pg_sequence_last_value($1), $2, 1))'
        ' FROM %s AS o WHERE o.seq < 1::bigint << 62', all_rows)
        USING numbering.sequence, tick_seq_hi;
    -- Give new sequence values to the rows written after the newest tick. If that tick was restored
    -- (its xmin differs from `own`), renumber only the rows appended since the restore.
    FOR row_table, row_id IN EXECUTE format(CASE WHEN tick_xmin <> tick_xid::xid
            THEN 'SELECT o.leaf, o.place FROM %I.list_new_rows($1, $2, NULL) AS o ORDER BY o.seq'
            ELSE 'SELECT o.leaf, o.place FROM %I.list_in_write_order($3, $4, $5) AS o' END,
        {schema_text})
        USING outbox, tick_xmin, format('SELECT o.tableoid, o.ctid, o.xid, o.seq FROM %1$s AS o'
            ' WHERE o.seq > %3$s OR NOT pg_visible_in_snapshot(o.xid, %4$L)'
            ' AND (o.seq > %5$s OR %2$I.is_newer_version(o.xmin, %6$L))', all_rows, {schema_text},
            tick_seq_hi, tick_snapshot, tick_floor, tick_xid), tick_seq_hi, tick_xid
    LOOP
        EXECUTE CASE WHEN row_table = kept_rows
            THEN format('UPDATE %s SET xid = pg_current_xact_id(), seq = nextval($3)', kept_rows)
            ELSE format('UPDATE %s SET %s = DEFAULT, %s = DEFAULT', numbering.source, numbering.xid,
                numbering.seq) END || ' WHERE tableoid = $1 AND ctid = $2'
            USING row_table, row_id, numbering.sequence;
        renumbered_rows := renumbered_rows + 1;
    END LOOP;
    IF are_ids_reused THEN
        PERFORM {schema}.renew_event_ids(outbox);
    END IF;
    RETURN renumbered_rows;
END
$body$;

-- Returns whether all consumers of an outbox read the WAL, and so do not rely on sequence values.
CREATE OR REPLACE FUNCTION {schema}.is_log_only(outbox text) RETURNS boolean
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT bool_and(c.partition = 'wal') IS TRUE FROM {schema}.checkpoint AS c WHERE c.outbox = $1
$body$;
