-- Keeps event ids unique where an adopted table's id is an integer from a sequence.
--
-- Such an event's id is a hash of the outbox's identity and the number. A copy of the database,
-- from a dump, a standby or a template, draws the numbers that the original and other copies draw
-- too. So each copy begins an epoch: numbers above the last one that it came with are hashed with a
-- new salt. `memberships` lists the epochs, newest first. A sequence that is set back in place
-- stops the outbox until `init` renews the identity.
--
-- Invariant: no row is handed out before id_mark covers it, so an epoch changes no id that this
-- history has delivered. A mark's horizon is at or after every transaction whose row it covers.

-- Returns the quoted columns of the id and the number, and the id's sequence; NULL without one.
CREATE OR REPLACE FUNCTION {schema}.find_id_numbering(
    outbox text, OUT source regclass, OUT id text, OUT seq text, OUT sequence regclass
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a {schema}.adopted%ROWTYPE;
    m pg_catalog.jsonb;
BEGIN
    -- Spares each tick of a table with other ids the look at its columns.
    IF (strpos({schema}.read_row_header(outbox)->>'fields', 'md5(') > 0) IS NOT TRUE THEN
        RETURN;
    END IF;
    SELECT * INTO STRICT a FROM {schema}.adopted AS k WHERE k.outbox = find_id_numbering.outbox;
    source := ({schema}.find_adopted(outbox)).source;
    m := {schema}.translate_mapping(a);
    seq := quote_ident(CASE WHEN a.columns THEN 'postrider_seq'
        ELSE coalesce(m->>'number', 'id') END);
    SELECT quote_ident(c.attname), {schema}.sequence_of(source, c.attname) INTO id, sequence
    FROM pg_attribute AS c WHERE c.attrelid = source AND c.attname = coalesce(m->>'id', 'id')::name
        AND c.atttypid IN ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype);
    IF NOT has_sequence_privilege(sequence, 'SELECT, USAGE') THEN
        sequence := NULL;
    END IF;
END
$body$;

-- Puts the epochs into the SQL of an event's fields. The log's reader does the same in Rust.
CREATE OR REPLACE FUNCTION {schema}.salt_event_ids(outbox text, fields text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN coalesce((SELECT replace(fields, format('%L::text', f.identity || '/'), (
            SELECT 'CASE ' || string_agg(format('WHEN o.%I::bigint > %L::bigint THEN %L::text',
                    coalesce(a.mapping->>'id', 'id'), e.epoch->>0,
                    format('%s/%s/', f.identity, e.epoch->>1)), ' ' ORDER BY e.n)
                || format(' ELSE %L::text END', f.identity || '/')
            -- Halfway through an upgrade from version 12, the column is missing.
            FROM jsonb_array_elements(to_jsonb(a) #> '{memberships,id_epochs}')
                WITH ORDINALITY AS e (epoch, n)))
        FROM {schema}.adopted AS a JOIN {schema}.feed AS f ON f.outbox = a.outbox
        WHERE a.outbox = salt_event_ids.outbox), fields);
END
$body$;

-- Whether the sequence is below an id that was used. With `by_rows`, also whether a row shows that
-- it was, and has caught up. Ids that are drawn in advance and inserted late show nothing.
CREATE OR REPLACE FUNCTION {schema}.has_reused_ids(
    outbox text, source regclass, id text, sequence regclass, by_rows boolean
) RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    m     pg_catalog.record;
    proof pg_catalog.text;
    shown boolean := false;
BEGIN
    SELECT k.*, k.xmin = k.own::xid AS is_own, a.columns INTO m FROM {schema}.id_mark AS k
        JOIN {schema}.adopted AS a ON a.outbox = k.outbox
        WHERE k.outbox = has_reused_ids.outbox AND k.used > 0 ORDER BY k.used DESC LIMIT 1;
    IF NOT FOUND OR sequence IS NULL THEN
        RETURN false;
    END IF;
    IF coalesce(pg_sequence_last_value(sequence), 0) < m.used THEN
        RETURN true;
    END IF;
    proof := CASE WHEN pg_relation_filenode(sequence) <> m.sequence_file
            AND {schema}.hash_sequence(sequence) = m.sequence_hash THEN 'o.%2$s <= $1'
        WHEN m.columns AND m.horizon IS NOT NULL THEN 'o.%2$s = $1'
        -- Version 20 kept no horizon, so the row may only have raced with the tick. New ids are
        -- the safe answer where no older row is left whose id they would change.
        WHEN m.columns THEN 'o.%2$s = $1'
            ' AND NOT EXISTS (SELECT FROM %1$s AS e WHERE e.postrider_xid <= $2)' END
        -- An update gives a row a newer version too, but it keeps the id of its insert.
        || CASE WHEN m.columns THEN ' AND o.postrider_xid > $2' ELSE '' END;
    IF by_rows AND m.is_own AND proof IS NOT NULL AND NOT row_security_active(source) THEN
        EXECUTE format('SELECT EXISTS (SELECT FROM %1$s AS o WHERE ' || proof
            || ' AND %3$I.is_newer_version(o.xmin, $2))', source, id, {schema_text})
            INTO shown USING m.used, coalesce(m.horizon, m.own);
    END IF;
    RETURN shown;
END
$body$;

CREATE OR REPLACE FUNCTION {schema}.describe_reused_ids(source text) RETURNS text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT format('the numbers of %s were restarted, so new rows would repeat earlier event ids;'
        ' run `postrider init` as the outbox''s owner', source)
$body$;

-- Says so, with the remedy, if ids were drawn twice or will be; otherwise NULL.
CREATE OR REPLACE FUNCTION {schema}.find_reused_ids(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT {schema}.describe_reused_ids(n.source::text)
        FROM {schema}.find_id_numbering(outbox) AS n
        WHERE {schema}.has_reused_ids(outbox, n.source, n.id, n.sequence, true));
END
$body$;

-- Returns the highest id that came with a dump. A restore builds our index after it has loaded the
-- rows. Where the index is older, only the rows up to number `head` are known to be old.
CREATE OR REPLACE FUNCTION {schema}.find_last_loaded_id(outbox text, head bigint) RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    n    pg_catalog.record := {schema}.find_id_numbering(outbox);
    last bigint;
BEGIN
    EXECUTE format('SELECT max(l.id) FROM (SELECT o.%2$s FROM %1$s AS o WHERE o.%3$s <= $1'
        ' OR NOT %4$I.is_newer_version(o.xmin, $2) ORDER BY o.%3$s DESC LIMIT 1000) AS l (id)',
        n.source, n.id, n.seq, {schema_text}) INTO last
        USING head, (SELECT min({schema}.widen_xid(i.xmin)) FROM pg_index AS i
            WHERE i.indrelid = format('%I.%I', {schema_text}, outbox || '_tick')::regclass);
    RETURN last;
END
$body$;

-- Gives the numbers above `last` new event ids. It waits up to 500 ms for the feed's readers, whose
-- plans have the old ids. No writer uses the table that it locks. `mark` is the ctid of the mark
-- that the caller has read.
CREATE OR REPLACE FUNCTION {schema}.begin_id_epoch(outbox text, last bigint, mark text)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET lock_timeout = '500ms' AS $body$
DECLARE
    header pg_catalog.jsonb;
BEGIN
    EXECUTE format('LOCK TABLE %I.%I', {schema_text}, outbox || '_tick');
    -- Another session was first, and may have handed out the ids of its epoch.
    IF mark IS DISTINCT FROM (SELECT k.ctid::text FROM {schema}.id_mark AS k
        WHERE k.outbox = begin_id_epoch.outbox ORDER BY k.xmin = k.own::xid LIMIT 1)
    THEN
        RETURN;
    END IF;
    UPDATE {schema}.adopted AS a SET memberships = a.memberships || jsonb_build_object('id_epochs',
            jsonb_build_array(jsonb_build_array(last, gen_random_uuid()))
            || jsonb_path_query_array(a.memberships, 'strict $.id_epochs[*] ? (@[0] < $last)',
                jsonb_build_object('last', last), true))
        WHERE a.outbox = begin_id_epoch.outbox;
    header := {schema}.read_row_header(outbox);
    PERFORM {schema}.write_row_function(outbox, header->>'fields',
            jsonb_agg(c.noted || jsonb_build_object('number', c.number)))
        FROM {schema}.locate_columns(({schema}.find_adopted(outbox)).source, header) AS c
        HAVING bool_and(c.number IS NOT NULL);
END
$body$;

-- Returns the last number of the newest earlier tick if that tick came with a dump; else NULL.
CREATE OR REPLACE FUNCTION {schema}.find_copied_head(outbox text) RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    head bigint;
BEGIN
    EXECUTE format('SELECT CASE WHEN t.xmin <> t.own::xid THEN t.seq_hi END FROM %I.%I AS t'
        ' WHERE t.own IS DISTINCT FROM pg_current_xact_id_if_assigned()'
        ' ORDER BY t.stamp DESC LIMIT 1', {schema_text}, outbox || '_tick') INTO head;
    RETURN head;
END
$body$;

-- Stores a mark. `before` is the sequence's value in the mark that the caller has read, if any.
CREATE OR REPLACE FUNCTION {schema}.write_id_mark(fresh {schema}.id_mark, before bigint)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    wrote pg_catalog.xid;
BEGIN
    -- A tick has its own id before it reads the rows, so later transactions may be among them. The
    -- lock comes first, because the horizon must also cover what another session has just marked.
    PERFORM FROM {schema}.id_mark AS k WHERE k.outbox = fresh.outbox FOR UPDATE;
    fresh.own := pg_current_xact_id();
    fresh.horizon := greatest(fresh.own,
        (pg_snapshot_xmax(pg_current_snapshot())::text::bigint - 1)::text::xid8);
    fresh.used_ms := ceil(extract(epoch FROM clock_timestamp()) * 1000);
    INSERT INTO {schema}.id_mark SELECT (fresh).* WHERE before IS NULL;
    -- After a savepoint the row gets a later id than the transaction's, and a second round.
    LOOP
        WITH done AS (UPDATE {schema}.id_mark AS k SET used = greatest(k.used, fresh.used),
                used_ms = CASE WHEN fresh.used > k.used THEN fresh.used_ms ELSE k.used_ms END,
                drawn = greatest(nullif(k.drawn, before), fresh.drawn), own = fresh.own,
                sequence_file = fresh.sequence_file, sequence_hash = fresh.sequence_hash,
                timeline = fresh.timeline, horizon = fresh.horizon
            WHERE k.outbox = fresh.outbox RETURNING k.xmin)
        SELECT d.xmin INTO wrote FROM done AS d LIMIT 1;
        EXIT WHEN wrote IS NULL OR wrote = fresh.own::xid;
        fresh.own := {schema}.widen_xid(wrote);
    END LOOP;
END
$body$;

-- Records which database makes the outbox's ids, and returns whether that has changed. Only with
-- `from_other` does it replace another database. Of two concurrent callers, the second waits for
-- the first and gets false.
CREATE OR REPLACE FUNCTION {schema}.claim_event_ids(outbox text, from_other boolean)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    here pg_catalog.jsonb := (SELECT jsonb_build_object('id_database',
            {schema}.read_system_id() || '/' || d.oid)
        FROM pg_database AS d WHERE d.datname = current_database());
    -- Halfway through an upgrade from version 12, the column is missing.
    known pg_catalog.jsonb := (SELECT to_jsonb(a)->'memberships' FROM {schema}.adopted AS a
        WHERE a.outbox = claim_event_ids.outbox);
BEGIN
    IF known IS NULL OR known @> here OR known ? 'id_database' AND NOT from_other THEN
        RETURN false;
    END IF;
    UPDATE {schema}.adopted AS a SET memberships = a.memberships || here
        WHERE a.outbox = claim_event_ids.outbox AND NOT a.memberships @> here;
    RETURN FOUND AND known ? 'id_database';
END
$body$;

-- Call it before rows are handed out; returns why they must wait, or NULL. `seen` is their highest
-- id: 0 before the log's first row, and NULL for the table's rows. `is_repeated` says that the log
-- has two rows with one id. It locks only the mark's row, except in a copy.
CREATE OR REPLACE FUNCTION {schema}.mark_event_ids(outbox text, seen bigint, is_repeated boolean)
RETURNS text LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    n     pg_catalog.record := {schema}.find_id_numbering(outbox);
    m     pg_catalog.record;
    fresh {schema}.id_mark%ROWTYPE;
    head  bigint;
    is_copy boolean := CASE WHEN n.id IS NOT NULL THEN {schema}.claim_event_ids(outbox, true) END;
BEGIN
    IF n.sequence IS NULL THEN
        -- The mapping may have had such ids before.
        DELETE FROM {schema}.id_mark AS k WHERE k.outbox = mark_event_ids.outbox;
        IF is_copy THEN
            -- The application chooses the numbers, so only the earlier ticks show which are old.
            EXECUTE format('SELECT max(t.seq_hi) FROM %I.%I AS t WHERE t.own IS DISTINCT FROM'
                ' pg_current_xact_id()', {schema_text}, outbox || '_tick') INTO head;
            PERFORM {schema}.begin_id_epoch(outbox,
                coalesce({schema}.find_last_loaded_id(outbox, head), 0), NULL);
        END IF;
        RETURN NULL;
    END IF;
    SELECT k.*, k.ctid::text AS place, k.xmin = k.own::xid AS is_own INTO m
        FROM {schema}.id_mark AS k
        WHERE k.outbox = mark_event_ids.outbox ORDER BY k.xmin = k.own::xid LIMIT 1;
    -- The log also shows a row again when an update moves it to another partition.
    IF is_repeated AND (SELECT c.relkind = 'r' FROM pg_class AS c WHERE c.oid = n.source)
        OR {schema}.has_reused_ids(outbox, n.source, n.id, n.sequence, coalesce(seen, 0) = 0)
    THEN
        -- The log keeps the repeated rows, so the problem must stay when the sequence moves on.
        IF m.is_own AND m.used < 9223372036854775807 THEN
            PERFORM {schema}.write_id_mark(ROW(outbox, 9223372036854775807, m.drawn,
                m.sequence_file, m.sequence_hash, m.timeline, NULL, NULL, NULL), m.drawn);
        END IF;
        RETURN {schema}.describe_reused_ids(n.source::text);
    END IF;
    IF seen IS NULL THEN
        EXECUTE format('SELECT max(l.id) FROM (SELECT o.%2$s FROM %1$s AS o'
            ' ORDER BY o.%3$s DESC LIMIT 100) AS l (id)', n.source, n.id, n.seq) INTO seen;
    END IF;
    fresh := ROW(outbox, 0, coalesce(pg_sequence_last_value(n.sequence), 0),
        pg_relation_filenode(n.sequence), {schema}.hash_sequence(n.sequence),
        -- Without a timeline, each start of the server may be that of a copy.
        coalesce({schema}.read_timeline(), extract(epoch FROM pg_postmaster_start_time())::text),
        NULL, NULL, NULL);
    -- An id above the sequence was set by hand.
    fresh.used := greatest(m.used, CASE WHEN seen <= fresh.drawn THEN seen END, 0);
    head := CASE WHEN m.is_own IS NOT TRUE THEN {schema}.find_copied_head(outbox) END;
    IF is_copy OR NOT m.is_own OR head IS NOT NULL THEN
        PERFORM {schema}.begin_id_epoch(outbox, least(fresh.drawn, greatest(m.drawn, 0,
            CASE WHEN NOT row_security_active(n.source)
                THEN {schema}.find_last_loaded_id(outbox, coalesce(head, 0)) END)), m.place);
    ELSIF m.timeline <> fresh.timeline THEN
        PERFORM {schema}.begin_id_epoch(outbox, least(fresh.drawn, m.drawn), m.place);
    ELSIF (m.used, m.drawn, m.sequence_file) = (fresh.used, fresh.drawn, fresh.sequence_file)
        AND m.horizon IS NOT NULL
    THEN
        RETURN NULL;
    END IF;
    PERFORM {schema}.write_id_mark(fresh, m.drawn);
    RETURN NULL;
END
$body$;
