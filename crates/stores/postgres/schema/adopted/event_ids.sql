-- Keeps event ids unique when an adopted table identifies its rows by integers.
--
-- Receivers drop an event whose UUID they have seen before. For such a table, the UUID is a hash of
-- the row's integer id and a random value of the outbox, feed.identity. So an event is lost if its
-- integer was used before. That can happen in two ways:
--
-- 1. The database is a copy: a restored dump, a promoted standby or a clone of a template. Its
--    sequence returns values that the original may have used too. The copy therefore begins an
--    "epoch": ids above the last copied id are hashed with an additional random salt.
-- 2. The sequence is reset in the same database. Delivery then stops until `postrider init` calls
--    renew_event_ids, which replaces feed.identity and so changes all UUIDs.
--
-- To detect both cases, mark_event_ids compares the sequence and the server with the outbox's row
-- in the table id_mark, and then updates that row. Start reading at that function.
--
-- Invariants:
--
-- - A row is delivered only after id_mark has recorded a sequence value at or above the row's id. A
--   new epoch begins above that value, so the events delivered before the copy keep their UUIDs.
-- - id_mark.horizon is at least the id of every transaction whose rows were visible when id_mark
--   was written. So a row with a higher transaction id was committed afterwards.

-- Returns an adopted table (`source`), the quoted names of its integer id column (`id`) and of the
-- column that orders its rows (`seq`), and the sequence that fills the id. All are NULL if the id
-- is not an integer. `sequence` is NULL if there is none, or the current role may not read it.
CREATE OR REPLACE FUNCTION {schema}.find_id_numbering(
    outbox text, OUT source regclass, OUT id text, OUT seq text, OUT sequence regclass
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    names pg_catalog.record;
BEGIN
    -- The view calls md5 only for integer ids. Testing for that call saves tables with other ids
    -- the catalogue queries below, which would run for every tick.
    IF (strpos({schema}.read_row_header(outbox)->>'fields', 'md5(') > 0) IS NOT TRUE THEN
        RETURN;
    END IF;
    source := ({schema}.find_adopted(outbox)).source;
    names := {schema}.find_number_columns(outbox);
    seq := quote_ident(names.seq);
    SELECT quote_ident(c.attname), {schema}.sequence_of(source, c.attname) INTO id, sequence
    FROM pg_attribute AS c WHERE c.attrelid = source AND c.attname = names.id::name
        AND c.atttypid IN ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype);
    IF NOT has_sequence_privilege(sequence, 'SELECT, USAGE') THEN
        sequence := NULL;
    END IF;
END
$body$;

-- Takes `fields`, the SELECT list that turns a row into an event, and returns it with a CASE that
-- hashes each id with the salt of its epoch. The epochs are stored newest first, as pairs of the
-- last id before the epoch and the salt. postgres-wal must compute the same UUIDs in Rust.
CREATE OR REPLACE FUNCTION {schema}.salt_event_ids(outbox text, fields text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN coalesce((SELECT replace(fields, format('%L::text', f.identity || '/'), (
            SELECT 'CASE ' || string_agg(format('WHEN o.%I::bigint > %L::bigint THEN %L::text',
                    coalesce(a.mapping->>'id', 'id'), e.epoch->>0,
                    format('%s/%s/', f.identity, e.epoch->>1)), ' ' ORDER BY e.n)
                || format(' ELSE %L::text END', f.identity || '/')
            -- to_jsonb avoids an error if an upgrade has not yet added the column `memberships`.
            FROM jsonb_array_elements(to_jsonb(a) #> '{memberships,id_epochs}')
                WITH ORDINALITY AS e (epoch, n)))
        FROM {schema}.adopted AS a JOIN {schema}.feed AS f ON f.outbox = a.outbox
        WHERE a.outbox = salt_event_ids.outbox), fields);
END
$body$;

-- Returns whether a row after the previous tick has the integer id of a kept row, but is another
-- event. That reveals a reset of the sequence while deleted rows were pending, whose ids id_mark
-- has never seen.
CREATE OR REPLACE FUNCTION {schema}.has_reused_kept_ids(outbox text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET jit = off AS $body$
DECLARE
    kept      pg_catalog.text := format('%I.%I', {schema_text}, outbox || '_kept');
    numbering pg_catalog.record;
    head      bigint;
    new_seq   bigint;
    old_seq   bigint;
    is_other  boolean;
BEGIN
    EXECUTE format('SELECT t.seq_hi FROM %I.%I AS t WHERE (SELECT max(k.id_number) FROM %s AS k)'
        ' IS NOT NULL AND t.own IS DISTINCT FROM pg_current_xact_id_if_assigned()'
        ' ORDER BY t.stamp DESC LIMIT 1', {schema_text}, outbox || '_tick', kept) INTO head;
    IF head IS NULL THEN
        RETURN false;
    END IF;
    numbering := {schema}.find_id_numbering(outbox);
    FOR new_seq, old_seq IN EXECUTE format('SELECT r.seq, t.seq FROM ((SELECT o.%1$s, o.%2$s'
        ' FROM %3$s AS o WHERE o.%2$s > $1 ORDER BY 2 LIMIT 100000) UNION ALL (SELECT k.id_number,'
        ' k.seq FROM %4$s AS k WHERE k.seq > $1 ORDER BY 2 LIMIT 100000)) AS r (id, seq),'
        ' LATERAL (SELECT k.seq FROM %4$s AS k WHERE k.id_number = r.id AND k.seq <> r.seq'
        ' LIMIT 1) AS t LIMIT 100', numbering.id, numbering.seq, numbering.source, kept) USING head
    LOOP
        -- A row that is deleted and inserted again unchanged is the same event.
        EXECUTE format('SELECT count(DISTINCT (e.created_at, e.key, e.topic, e.type, e.payload))'
            ' > 1 FROM %I.%I AS e WHERE e.seq IN ($1, $2)', {schema_text}, outbox)
            INTO is_other USING new_seq, old_seq;
        IF is_other THEN
            RETURN true;
        END IF;
    END LOOP;
    RETURN false;
END
$body$;

-- Returns whether the id's sequence was reset, which shows as a value below the highest id in use.
-- The sequence may have passed that id again since the reset. With `by_rows`, the function
-- therefore also looks for a recently written row with an old id.
CREATE OR REPLACE FUNCTION {schema}.has_reused_ids(
    outbox text, source regclass, id text, sequence regclass, by_rows boolean
) RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    recorded        pg_catalog.record;
    reuse_condition pg_catalog.text;
    is_reused       boolean := false;
    query           pg_catalog.text;
BEGIN
    IF by_rows AND sequence IS NOT NULL AND NOT row_security_active(source) THEN
        IF {schema}.has_reused_kept_ids(outbox) THEN
            RETURN true;
        END IF;
    END IF;
    SELECT k.*, k.xmin = k.own::xid AS is_local, a.columns INTO recorded FROM {schema}.id_mark AS k
        JOIN {schema}.adopted AS a ON a.outbox = k.outbox
        WHERE k.outbox = has_reused_ids.outbox AND k.used > 0 ORDER BY k.used DESC LIMIT 1;
    IF NOT FOUND OR sequence IS NULL THEN
        RETURN false;
    END IF;
    IF coalesce(pg_sequence_last_value(sequence), 0) < recorded.used THEN
        RETURN true;
    END IF;
    -- Choose which ids prove a reset when a new row has them. After RESTART, which gives the
    -- sequence a new file, any id up to the highest recorded one does. Otherwise only that highest
    -- id does, because an application may fetch a lower id early and insert it late.
    reuse_condition := CASE WHEN pg_relation_filenode(sequence) <> recorded.sequence_file
            AND {schema}.hash_sequence(sequence) = recorded.sequence_hash THEN 'o.%2$s <= $1'
        WHEN recorded.columns AND recorded.horizon IS NOT NULL THEN 'o.%2$s = $1'
        -- Schema version 20 recorded no horizon, so the row may be the first with this id,
        -- committed while id_mark was written. Assume a reset only if the table has no older row,
        -- because the repair would change the UUIDs of older rows.
        WHEN recorded.columns THEN 'o.%2$s = $1'
            ' AND NOT EXISTS (SELECT FROM %1$s AS e WHERE e.postrider_xid <= $2)' END
        -- An UPDATE also gives a row a new xmin. postrider_xid is new only after an INSERT.
        || CASE WHEN recorded.columns THEN ' AND o.postrider_xid > $2' ELSE '' END;
    -- Transaction ids are comparable only if id_mark was written here, not loaded from a dump.
    IF by_rows AND recorded.is_local AND reuse_condition IS NOT NULL
        AND NOT row_security_active(source)
    THEN
        query := 'EXISTS (SELECT FROM %1$s AS o WHERE ' || reuse_condition
            || ' AND %3$I.is_newer_version(o.xmin, $2))';
        EXECUTE format('SELECT %s OR %s', format(query, source, id, {schema_text}),
            CASE WHEN recorded.horizon IS NULL THEN 'false' ELSE format(query,
                format('(SELECT k.id_number, k.xid AS postrider_xid,'
                    ' %1$I.choose_older_version(k.written, k.xmin) AS xmin FROM %1$I.%2$I AS k)',
                    {schema_text}, outbox || '_kept'), 'id_number', {schema_text}) END)
            INTO is_reused USING recorded.used, coalesce(recorded.horizon, recorded.own);
    END IF;
    RETURN is_reused;
END
$body$;

-- Returns the error message for a table whose id sequence was reset.
CREATE OR REPLACE FUNCTION {schema}.describe_reused_ids(source text) RETURNS text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT format('the numbers of %s were restarted, so new rows would repeat earlier event ids;'
        ' run `postrider init` as the outbox''s owner', source)
$body$;

-- Returns an error message with a remedy if the sequence of an adopted table's ids was reset, so
-- that ids repeat. Otherwise returns NULL.
CREATE OR REPLACE FUNCTION {schema}.find_reused_ids(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT {schema}.describe_reused_ids(n.source::text)
        FROM {schema}.find_id_numbering(outbox) AS n
        WHERE {schema}.has_reused_ids(outbox, n.source, n.id, n.sequence, true));
END
$body$;

-- Returns the highest id among the rows that were loaded from a dump.
--
-- A restore creates indexes after it has loaded the rows. So a row counts as loaded if it is no
-- newer than the indexes of the tick table. A data-only restore creates no index, so rows also
-- count up to `head`, the last sequence value that the dump's ticks include.
CREATE OR REPLACE FUNCTION {schema}.find_last_loaded_id(outbox text, head bigint) RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    numbering pg_catalog.record := {schema}.find_id_numbering(outbox);
    last_id   bigint;
BEGIN
    EXECUTE format('SELECT max(l.id) FROM (SELECT o.%2$s FROM %1$s AS o WHERE o.%3$s <= $1'
        ' OR NOT %4$I.is_newer_version(o.xmin, $2) ORDER BY o.%3$s DESC LIMIT 1000) AS l (id)',
        numbering.source, numbering.id, numbering.seq, {schema_text}) INTO last_id
        USING head, (SELECT min({schema}.widen_xid(i.xmin)) FROM pg_index AS i
            WHERE i.indrelid = format('%I.%I', {schema_text}, outbox || '_tick')::regclass);
    RETURN last_id;
END
$body$;

-- Begins an epoch: ids above `last` get a new salt, and so new UUIDs. `mark` is the ctid of the
-- id_mark row on which the caller based this decision.
--
-- Running reads still compute the old UUIDs, so the function waits up to 500 ms for them by locking
-- the outbox's view. The application's writers do not use the view, and are not blocked.
CREATE OR REPLACE FUNCTION {schema}.begin_id_epoch(outbox text, last bigint, mark text)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET lock_timeout = '500ms' AS $body$
DECLARE
    header pg_catalog.jsonb;
BEGIN
    -- This statement changes nothing. LOCK TABLE would also lock the tables behind the view.
    EXECUTE format('ALTER VIEW %I.%I RESET (check_option)', {schema_text}, outbox);
    -- If the id_mark row has changed, another session has already begun the epoch. Events may have
    -- been delivered with that session's salt, so the salt must stay.
    IF mark IS DISTINCT FROM (SELECT k.ctid::text FROM {schema}.id_mark AS k
        WHERE k.outbox = begin_id_epoch.outbox ORDER BY k.xmin = k.own::xid LIMIT 1)
    THEN
        RETURN;
    END IF;
    -- Put the new epoch first, and keep the earlier epochs that begin at a lower id.
    UPDATE {schema}.adopted AS a SET memberships = a.memberships || jsonb_build_object('id_epochs',
            jsonb_build_array(jsonb_build_array(last, gen_random_uuid()))
            || jsonb_path_query_array(a.memberships, 'strict $.id_epochs[*] ? (@[0] < $last)',
                jsonb_build_object('last', last), true))
        WHERE a.outbox = begin_id_epoch.outbox;
    -- The salts are constants in the function behind the outbox's view, so recreate that function.
    header := {schema}.read_row_header(outbox);
    PERFORM {schema}.write_row_function(outbox, header->>'fields',
            jsonb_agg(c.noted || jsonb_build_object('number', c.number)))
        FROM {schema}.locate_columns(({schema}.find_adopted(outbox)).source, header) AS c
        HAVING bool_and(c.number IS NOT NULL);
END
$body$;

-- If the newest tick was loaded from a dump, returns the last sequence value that it includes.
-- Otherwise returns NULL. A loaded tick's xmin differs from the transaction id stored in its column
-- `own`. A tick that the current transaction has just created is ignored.
CREATE OR REPLACE FUNCTION {schema}.find_copied_head(outbox text) RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    copied_seq bigint;
BEGIN
    EXECUTE format('SELECT CASE WHEN t.xmin <> t.own::xid THEN t.seq_hi END FROM %I.%I AS t'
        ' WHERE t.own IS DISTINCT FROM pg_current_xact_id_if_assigned()'
        ' ORDER BY t.stamp DESC LIMIT 1', {schema_text}, outbox || '_tick') INTO copied_seq;
    RETURN copied_seq;
END
$body$;

-- Writes `fresh` to the outbox's row in id_mark, and locks that row until commit. `before` is the
-- sequence value (`drawn`) that the caller read from the row, or NULL if there was no row. If
-- another session has stored a higher value since then, the higher value stays.
CREATE OR REPLACE FUNCTION {schema}.write_id_mark(fresh {schema}.id_mark, before bigint)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    row_xmin pg_catalog.xid;
BEGIN
    -- The caller may have seen rows of transactions with higher ids than its own, so the horizon
    -- comes from a new snapshot. Lock the row before taking that snapshot, because the horizon must
    -- also cover the rows that a concurrent caller has just recorded.
    PERFORM FROM {schema}.id_mark AS k WHERE k.outbox = fresh.outbox FOR UPDATE;
    fresh.own := pg_current_xact_id();
    fresh.horizon := greatest(fresh.own,
        (pg_snapshot_xmax(pg_current_snapshot())::text::bigint - 1)::text::xid8);
    fresh.used_ms := ceil(extract(epoch FROM clock_timestamp()) * 1000);
    INSERT INTO {schema}.id_mark SELECT (fresh).* WHERE before IS NULL;
    -- `own` must equal the row's xmin, or the row would look as if it came from a dump. After a
    -- savepoint, xmin is the subtransaction's id, so a second pass stores that id in `own`.
    LOOP
        WITH done AS (UPDATE {schema}.id_mark AS k SET used = greatest(k.used, fresh.used),
                used_ms = CASE WHEN fresh.used > k.used THEN fresh.used_ms ELSE k.used_ms END,
                drawn = greatest(nullif(k.drawn, before), fresh.drawn), own = fresh.own,
                sequence_file = fresh.sequence_file, sequence_hash = fresh.sequence_hash,
                timeline = fresh.timeline, horizon = fresh.horizon
            WHERE k.outbox = fresh.outbox RETURNING k.xmin)
        SELECT d.xmin INTO row_xmin FROM done AS d LIMIT 1;
        EXIT WHEN row_xmin IS NULL OR row_xmin = fresh.own::xid;
        fresh.own := {schema}.widen_xid(row_xmin);
    END LOOP;
END
$body$;

-- Records the current cluster and database as the origin of the outbox's event ids. Returns true if
-- that replaced another origin, which means that this database is a copy. Another origin is
-- replaced only with `from_other`. Of two concurrent callers, the second waits and gets false.
CREATE OR REPLACE FUNCTION {schema}.claim_event_ids(outbox text, from_other boolean)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    this_database pg_catalog.jsonb := (SELECT jsonb_build_object('id_database',
            {schema}.read_system_id() || '/' || d.oid)
        FROM pg_database AS d WHERE d.datname = current_database());
    -- to_jsonb avoids an error if an upgrade has not yet added the column `memberships`.
    recorded      pg_catalog.jsonb := (SELECT to_jsonb(a)->'memberships' FROM {schema}.adopted AS a
        WHERE a.outbox = claim_event_ids.outbox);
BEGIN
    IF recorded IS NULL OR recorded @> this_database OR recorded ? 'id_database' AND NOT from_other
    THEN
        RETURN false;
    END IF;
    UPDATE {schema}.adopted AS a SET memberships = a.memberships || this_database
        WHERE a.outbox = claim_event_ids.outbox AND NOT a.memberships @> this_database;
    RETURN FOUND AND recorded ? 'id_database';
END
$body$;

-- Checks that new rows will get unused UUIDs, and updates id_mark. Call it before the rows are
-- delivered. Returns NULL if delivery may continue, or an error message if the sequence was reset.
-- It locks only the id_mark row, unless it finds that the database is a copy and begins an epoch.
--
-- - `seen`: the highest id that the caller has read from the WAL, or 0 if it has read no row yet.
--   With NULL, the function looks up the highest id in the table.
-- - `is_repeated`: whether the caller has found two inserts with the same id in the WAL.
CREATE OR REPLACE FUNCTION {schema}.mark_event_ids(outbox text, seen bigint, is_repeated boolean)
RETURNS text LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    numbering  pg_catalog.record := {schema}.find_id_numbering(outbox);
    recorded   pg_catalog.record;
    fresh      {schema}.id_mark%ROWTYPE;
    copied_seq bigint;
    is_copy    boolean :=
        CASE WHEN numbering.id IS NOT NULL THEN {schema}.claim_event_ids(outbox, true) END;
BEGIN
    IF numbering.sequence IS NULL THEN
        -- There is no sequence to watch. Delete what was recorded under an earlier mapping.
        DELETE FROM {schema}.id_mark AS k WHERE k.outbox = mark_event_ids.outbox;
        IF is_copy THEN
            -- The application assigns the ids itself, so no sequence value shows where the copied
            -- rows end. Use the last row that an earlier tick includes.
            EXECUTE format('SELECT max(t.seq_hi) FROM %I.%I AS t WHERE t.own IS DISTINCT FROM'
                ' pg_current_xact_id()', {schema_text}, outbox || '_tick') INTO copied_seq;
            PERFORM {schema}.begin_id_epoch(outbox,
                coalesce({schema}.find_last_loaded_id(outbox, copied_seq), 0), NULL);
        END IF;
        RETURN NULL;
    END IF;
    -- A data-only restore can add a second row. Prefer that row, because it reveals the restore.
    SELECT k.*, k.ctid::text AS row_ctid, k.xmin = k.own::xid AS is_local INTO recorded
        FROM {schema}.id_mark AS k
        WHERE k.outbox = mark_event_ids.outbox ORDER BY k.xmin = k.own::xid LIMIT 1;
    -- A repeated id in the WAL proves a reset only for an unpartitioned table. An UPDATE that moves
    -- a row to another partition also appears there as a second insert.
    IF is_repeated AND (SELECT c.relkind = 'r' FROM pg_class AS c WHERE c.oid = numbering.source)
        OR {schema}.has_reused_ids(outbox, numbering.source, numbering.id, numbering.sequence,
            coalesce(seen, 0) = 0)
    THEN
        -- Store the largest bigint as the highest used id, so that every check fails until the
        -- repair. The repeated ids stay in the WAL even after the sequence has passed its old
        -- value.
        IF recorded.is_local AND recorded.used < 9223372036854775807 THEN
            PERFORM {schema}.write_id_mark(ROW(outbox, 9223372036854775807, recorded.drawn,
                recorded.sequence_file, recorded.sequence_hash, recorded.timeline,
                NULL, NULL, NULL), recorded.drawn);
        END IF;
        RETURN {schema}.describe_reused_ids(numbering.source::text);
    END IF;
    IF seen IS NULL THEN
        EXECUTE format('SELECT max(l.id) FROM ((SELECT o.%2$s FROM %1$s AS o'
            ' ORDER BY o.%3$s DESC LIMIT 100) UNION ALL (SELECT k.id_number FROM %4$I.%5$I AS k'
            ' ORDER BY k.seq DESC LIMIT 100)) AS l (id)', numbering.source, numbering.id,
            numbering.seq, {schema_text}, outbox || '_kept') INTO seen;
    END IF;
    fresh := ROW(outbox, 0, coalesce(pg_sequence_last_value(numbering.sequence), 0),
        pg_relation_filenode(numbering.sequence), {schema}.hash_sequence(numbering.sequence),
        -- A new timeline reveals a promoted standby or a recovered backup. If the timeline is not
        -- readable, use the server's start time, so that every restart counts as a copy.
        coalesce({schema}.read_timeline(), extract(epoch FROM pg_postmaster_start_time())::text),
        NULL, NULL, NULL);
    -- Ignore an id above the sequence's value. It was set by hand, and recording it would make the
    -- sequence look as if it was reset.
    fresh.used := greatest(recorded.used, CASE WHEN seen <= fresh.drawn THEN seen END, 0);
    copied_seq :=
        CASE WHEN recorded.is_local IS NOT TRUE THEN {schema}.find_copied_head(outbox) END;
    IF is_copy OR NOT recorded.is_local OR copied_seq IS NOT NULL THEN
        -- This database comes from a dump or a template. The copied rows keep their UUIDs.
        PERFORM {schema}.begin_id_epoch(outbox, least(fresh.drawn, greatest(recorded.drawn, 0,
            CASE WHEN NOT row_security_active(numbering.source)
                THEN {schema}.find_last_loaded_id(outbox, coalesce(copied_seq, 0)) END)),
            recorded.row_ctid);
    ELSIF recorded.timeline <> fresh.timeline THEN
        -- After a failover or a recovery, the old primary may have used any id above the recorded
        -- sequence value (`drawn`).
        PERFORM {schema}.begin_id_epoch(outbox, least(fresh.drawn, recorded.drawn),
            recorded.row_ctid);
    ELSIF (recorded.used, recorded.drawn, recorded.sequence_file)
            = (fresh.used, fresh.drawn, fresh.sequence_file)
        AND recorded.horizon IS NOT NULL
    THEN
        RETURN NULL;
    END IF;
    PERFORM {schema}.write_id_mark(fresh, recorded.drawn);
    RETURN NULL;
END
$body$;

-- Returns a JSON object with the state of the sequence that fills an adopted table's ids, or NULL
-- without such a sequence. TRUNCATE … RESTART IDENTITY changes only the member `file`. ALTER
-- SEQUENCE and a restore also change the member `definition`.
CREATE OR REPLACE FUNCTION {schema}.describe_id_sequence(outbox text) RETURNS jsonb
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    source      pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
    id_sequence pg_catalog.regclass;
BEGIN
    SELECT {schema}.sequence_of(source, c.attname) INTO id_sequence
    FROM pg_attribute AS c WHERE c.attrelid = source
        AND c.atttypid IN ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype)
        AND c.attname = (SELECT coalesce({schema}.translate_mapping(a)->>'id', 'id')::name
            FROM {schema}.adopted AS a WHERE a.outbox = describe_id_sequence.outbox);
    RETURN (SELECT jsonb_build_object('definition', c.oid || ':' || s.xmin, 'file', c.relfilenode)
        FROM pg_class AS c JOIN pg_sequence AS s ON s.seqrelid = c.oid WHERE c.oid = id_sequence);
END
$body$;

-- Returns an error message if TRUNCATE … RESTART IDENTITY has reset the id's sequence since
-- check_event_ids recorded its state. Otherwise returns NULL.
CREATE OR REPLACE FUNCTION {schema}.find_id_problem(outbox text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT {schema}.describe_reused_ids(a.source)
        FROM {schema}.adopted AS a, {schema}.describe_id_sequence(a.outbox) AS present
        WHERE a.outbox = find_id_problem.outbox AND a.memberships ? 'id_sequence'
            AND a.memberships #> '{id_sequence,definition}' = present->'definition'
            AND a.memberships #> '{id_sequence,file}' <> present->'file');
END
$body$;

-- Records the state of the id's sequence if the sequence is new or was altered. Then returns an
-- error message if TRUNCATE has reset the sequence, or NULL. The state is valid only in this
-- database, so it goes into adopted.memberships, which save_setup does not copy.
CREATE OR REPLACE FUNCTION {schema}.check_event_ids(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    UPDATE {schema}.adopted AS a
        SET memberships = a.memberships || jsonb_build_object('id_sequence', present)
        FROM {schema}.describe_id_sequence(check_event_ids.outbox) AS present
        WHERE a.outbox = check_event_ids.outbox AND present IS NOT NULL
            AND a.memberships #> '{id_sequence,definition}' IS DISTINCT FROM present->'definition';
    RETURN {schema}.find_id_problem(outbox);
END
$body$;

-- Returns whether the sequence of an adopted table's ids was reset. Returns false without reading
-- the table if reading it could run the code of an untrusted role.
CREATE OR REPLACE FUNCTION {schema}.needs_new_ids(outbox text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM {schema}.check_table_trust(({schema}.find_adopted(a.outbox)).source,
            ARRAY[a.trusted_owner], false)
        FROM {schema}.adopted AS a WHERE a.outbox = needs_new_ids.outbox;
    RETURN {schema}.find_reused_ids(outbox) IS NOT NULL;
EXCEPTION WHEN insufficient_privilege THEN
    RETURN false;
END
$body$;

-- Gives all events of an adopted table new ids, if their ids are made from numbers. Call it when
-- those numbers have started again, because receivers would drop the new events as duplicates.
-- Unlike adopt_table, it does not approve a trigger that was added to the table.
CREATE OR REPLACE FUNCTION {schema}.renew_event_ids(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption {schema}.adopted%ROWTYPE;
    target   pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
BEGIN
    SELECT k.* INTO adoption FROM {schema}.adopted AS k
    JOIN pg_attribute AS c ON c.attrelid = target
        AND c.attname = coalesce({schema}.translate_mapping(k)->>'id', 'id')::name
        AND c.atttypid IN ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype)
    WHERE k.outbox = renew_event_ids.outbox AND to_regclass(k.source) = c.attrelid;
    IF FOUND THEN
        DELETE FROM {schema}.id_mark AS m WHERE m.outbox = adoption.outbox;
        -- New rows will get the integers of the kept rows, so those need ids of their own.
        EXECUTE format('UPDATE %I.%I SET id = gen_random_uuid(), id_number = NULL'
            ' WHERE id_number IS NOT NULL', {schema_text}, outbox || '_kept');
        -- The identity is a constant in the view's SQL, so adopt_table must recreate the view.
        UPDATE {schema}.feed AS f SET identity = DEFAULT WHERE f.outbox = adoption.outbox;
        PERFORM {schema}.adopt_table(target, {schema}.translate_mapping(adoption), adoption.columns,
            adoption.outbox);
        -- Record the time, so that postgres-wal can tell rows from before the renewal, whose ids
        -- may repeat. Restore `hooks`, the approved triggers, which adopt_table has just
        -- overwritten.
        UPDATE {schema}.adopted AS k SET hooks = adoption.hooks, memberships = k.memberships
                || jsonb_build_object('id_sequence', {schema}.describe_id_sequence(adoption.outbox),
                    'ids_renewed_ms', (extract(epoch FROM clock_timestamp()) * 1000)::bigint)
            WHERE k.outbox = adoption.outbox;
    END IF;
END
$body$;
