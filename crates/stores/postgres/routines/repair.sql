-- What `postrider init` repairs in a copy of a database, and after TRUNCATE: see src/repair.rs.
--
-- Invariant: a repair deletes no event. Where it cannot tell what was delivered, the feed delivers
-- it again. With nothing to repair, it changes no row and takes no lock that a writer would meet.

-- Lists the outboxes that the catalogue has. `payload` is NULL for an adopted table.
CREATE OR REPLACE FUNCTION {schema}.list_built_outboxes() RETURNS TABLE (outbox text, payload text)
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT n.name, (SELECT substr(y.typname, length('event_') + 1) FROM pg_class AS c
            JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attname = 'payload'
            JOIN pg_type AS y ON y.oid = a.atttypid AND y.typname IN ('event_bytea', 'event_json')
            WHERE c.relnamespace = t.relnamespace AND c.relname = n.name AND c.relkind = 'p')
    FROM pg_class AS t, substring(t.relname::text FROM '^(.*)_tick_lock$') AS n (name)
    WHERE t.relnamespace = to_regnamespace({schema_ident_text}) AND n.name IS NOT NULL
        AND {schema}.is_trusted_role(t.relowner, '{}')
$body$;

-- Writes the rows of the setup again. `partitions` is for outboxes without a saved number. Each
-- outbox gets a new identity, because its numbers may repeat those of another database.
CREATE OR REPLACE FUNCTION {schema}.refill_setup(partitions integer) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    saved pg_catalog.jsonb := {schema}.saved_setup();
BEGIN
    INSERT INTO {schema}.compatibility
        SELECT * FROM jsonb_populate_recordset(NULL::{schema}.compatibility, saved->'compatibility')
        ON CONFLICT DO NOTHING;
    INSERT INTO {schema}.feed (outbox, payload)
        SELECT b.outbox, b.payload FROM {schema}.list_built_outboxes() AS b
        WHERE b.payload IS NOT NULL ON CONFLICT DO NOTHING;
    WITH adopted AS (
        SELECT a.* FROM jsonb_populate_recordset(NULL::{schema}.adopted, saved->'adopted') AS a
        WHERE to_regclass(format('%I.%I', {schema_text}, a.outbox || '_tick')) IS NOT NULL
            AND a.outbox NOT IN (SELECT f.outbox FROM {schema}.feed AS f WHERE f.outbox IN (
                SELECT b.outbox FROM {schema}.list_built_outboxes() AS b WHERE b.payload <> ''))
    ), registered AS (
        INSERT INTO {schema}.feed (outbox, payload) SELECT a.outbox, 'bytea' FROM adopted AS a
        ON CONFLICT DO NOTHING)
    INSERT INTO {schema}.adopted SELECT * FROM adopted ON CONFLICT DO NOTHING;
    INSERT INTO {schema}.generation (outbox, number, partitions, after_stamp)
        SELECT f.outbox, 0,
            coalesce((saved->'partitions'->f.outbox)::integer, refill_setup.partitions), 0
        FROM {schema}.feed AS f ON CONFLICT DO NOTHING;
    INSERT INTO {schema}.table_feed SELECT t.* FROM {schema}.list_saved_feeds() AS t
        JOIN {schema}.feed AS f ON f.outbox = t.outbox ON CONFLICT DO NOTHING;
    INSERT INTO {schema}.allowance
        SELECT a.* FROM jsonb_populate_recordset(NULL::{schema}.allowance, saved->'allowances') AS a
        JOIN {schema}.feed AS f ON f.outbox = a.outbox
        UNION ALL
        SELECT 'session_text', NULL, t.source FROM {schema}.table_feed AS t
        WHERE saved->'session_text' ? t.source::text
        ON CONFLICT DO NOTHING;
    INSERT INTO {schema}.serialised (feed, partition)
        SELECT s.key, generate_series(0, s.value::integer - 1)
        FROM jsonb_each(nullif(saved->'serialised', 'null')) AS s ON CONFLICT DO NOTHING;
END
$body$;

-- Records as ours the routines that this upgrade has replaced, and the grants that roles have.
CREATE OR REPLACE FUNCTION {schema}.refill_records() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    INSERT INTO {schema}.routine SELECT p.oid::regprocedure::text FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text}) AND (age(p.xmin) <= 0
                    AND p.ctid <> ALL (current_setting('postrider.rows_before')::tid[])
                -- An upgrade keeps the function behind an adopted table's view.
                OR p.oid IN (SELECT to_regprocedure(format('%I.%I(anyelement)', {schema_text},
                    a.outbox || '_row')) FROM {schema}.adopted AS a))
            AND ({schema}.is_trusted_role(p.proowner, '{}') OR p.proowner IN (
                SELECT c.relowner FROM {schema}.adopted AS a JOIN pg_class AS c
                    ON c.oid = format('%I.%I', {schema_text}, a.outbox || '_tick')::regclass))
        ON CONFLICT DO NOTHING;
    PERFORM {schema}.record_held_parts(
        '{writer,inserter,emitter,reader,relay,documents,inbox}');
END
$body$;

-- Records the parts whose privileges a role has in full. So it gains only future objects.
CREATE OR REPLACE FUNCTION {schema}.record_held_parts(parts text[]) RETURNS void
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp SET jit = off AS $body$
    WITH needed AS MATERIALIZED (
        SELECT n.part, m[2] AS kind, split_part(m[1], ' (', 1) AS privileges, o.acls
        FROM unnest(parts) AS n (part), {schema}.privileges_of(n.part) AS p,
            regexp_match(p, '^([A-Za-z_,() ]+?) ON (FUNCTION|TABLE|SEQUENCE) (.*)$') AS m,
            -- What is new does not count: nobody has privileges on it yet.
            LATERAL (SELECT f.proacl FROM pg_proc AS f WHERE f.proacl IS NOT NULL
                    AND f.oid = CASE m[2] WHEN 'FUNCTION' THEN to_regprocedure(m[3]) END
                UNION ALL
                SELECT c.relacl || ARRAY(SELECT unnest(a.attacl) FROM pg_attribute AS a
                    WHERE a.attrelid = c.oid AND n.part = 'inserter')
                FROM pg_class AS c WHERE (c.relacl IS NOT NULL OR age(c.xmin) > 0)
                    AND c.oid = CASE WHEN m[2] <> 'FUNCTION' THEN to_regclass(m[3]) END
            ) AS o (acls)
    ), held AS (
        SELECT r.rolname::text AS role, n.part FROM pg_namespace AS s, aclexplode(s.nspacl) AS a,
            pg_roles AS r, needed AS n, string_to_table(n.privileges, ', ') AS privilege
        WHERE s.oid = to_regnamespace({schema_ident_text}) AND r.oid = a.grantee
            AND NOT {schema}.is_trusted_role(r.oid, '{}')
        GROUP BY 1, 2
        HAVING (n.part <> 'inserter' OR bool_or(n.kind = 'TABLE')) AND bool_and(EXISTS (
            SELECT FROM unnest(n.acls) AS o (acl), aclexplode(ARRAY[o.acl]) AS e
            WHERE e.grantee = r.oid AND e.privilege_type = privilege)))
    INSERT INTO {schema}.role_grant (role, part, let_in) SELECT h.role, h.part, false FROM held AS h
    WHERE h.part <> 'reader' OR (h.role, 'relay') NOT IN (SELECT * FROM held)
    ON CONFLICT DO NOTHING
$body$;

-- Whether the privileges are PostgreSQL's defaults again, as after a restore with --no-acl.
CREATE OR REPLACE FUNCTION {schema}.has_lost_privileges() RETURNS boolean
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT has_function_privilege('public', {schema_ident_text} || '.apply_grants()', 'EXECUTE')
        OR EXISTS (SELECT FROM pg_namespace AS n, {schema}.role_grant AS g
            JOIN pg_roles AS r ON r.rolname = g.role
            WHERE n.oid = to_regnamespace({schema_ident_text}) AND n.nspacl IS NULL)
$body$;

-- The grants whose role has no privilege here, because it was dropped or renamed.
CREATE OR REPLACE FUNCTION {schema}.list_orphaned_grants() RETURNS SETOF {schema}.role_grant
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT r.* FROM {schema}.role_grant AS r WHERE r.role NOT IN (
        SELECT pg_get_userbyid(a.grantee) FROM (
            SELECT p.pronamespace, p.proacl FROM pg_proc AS p
            UNION ALL SELECT c.relnamespace, c.relacl FROM pg_class AS c
        ) AS o (namespace, acl), aclexplode(o.acl) AS a
        WHERE o.namespace = to_regnamespace({schema_ident_text}))
$body$;

-- Starts a feed at the table's first row. The tick belongs to no cluster, so an anchor follows it.
CREATE OR REPLACE FUNCTION {schema}.restart_feed(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    ticks pg_catalog.text := format('%I.%I', {schema_text}, outbox || '_tick');
BEGIN
    EXECUTE format('LOCK TABLE %I.%I, %1$I.%3$I IN SHARE UPDATE EXCLUSIVE MODE', {schema_text},
        outbox || '_tick_lock', outbox || '_prune_lock');
    EXECUTE format('WITH old AS (DELETE FROM %1$s RETURNING stamp) INSERT INTO %1$s'
        ' (stamp, seq_lo, seq_hi, floor, system, own, timeline, generation, anchor, snap)'
        ' SELECT greatest(max(stamp) + 1, $1), 0, 0, 0, 0, pg_current_xact_id(), 0, 0, false,'
        ' pg_current_snapshot() FROM old', ticks)
        USING (extract(epoch FROM clock_timestamp()) * 1000)::bigint << 16;
    IF ({schema}.find_numbering(outbox)).xid IS NULL THEN
        EXECUTE format('DELETE FROM %I.%I', {schema_text}, outbox || '_candidate');
    END IF;
    UPDATE {schema}.checkpoint AS c SET position = decode(repeat('00', 16), 'hex')
        WHERE c.outbox = restart_feed.outbox AND c.partition <> 'wal' AND NOT c.ended;
    -- A relay that is still running must read its checkpoints again.
    UPDATE {schema}.lease AS l SET released = true WHERE l.outbox = restart_feed.outbox;
END
$body$;

-- Gives all events of an adopted table new ids, if their ids are made from numbers. Call it when
-- those numbers have started again, because receivers would drop the new events as duplicates.
-- Unlike adopt_table, it does not approve a trigger that was added to the table.
CREATE OR REPLACE FUNCTION {schema}.renew_event_ids(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a      {schema}.adopted%ROWTYPE;
    target pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
BEGIN
    SELECT k.* INTO a FROM {schema}.adopted AS k JOIN pg_attribute AS c ON c.attrelid = target
        AND c.attname = coalesce({schema}.translate_mapping(k)->>'id', 'id')::name
        AND c.atttypid IN ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype)
    WHERE k.outbox = renew_event_ids.outbox AND to_regclass(k.source) = c.attrelid;
    IF FOUND THEN
        DELETE FROM {schema}.id_mark AS m WHERE m.outbox = a.outbox;
        -- The view has the identity in its text.
        UPDATE {schema}.feed AS f SET identity = DEFAULT WHERE f.outbox = a.outbox;
        PERFORM {schema}.adopt_table(target, {schema}.translate_mapping(a), a.columns, a.outbox);
        -- The log's reader must know which rows are older: their numbers may repeat.
        UPDATE {schema}.adopted AS k SET hooks = a.hooks, memberships = k.memberships
                || jsonb_build_object('id_sequence', {schema}.describe_id_sequence(a.outbox),
                    'ids_renewed_ms', (extract(epoch FROM clock_timestamp()) * 1000)::bigint)
            WHERE k.outbox = a.outbox;
    END IF;
END
$body$;

-- Repairs an adopted table without transaction ids whose sequence is behind. Returns what it did.
-- NULL if old rows stand beside new ones behind the head: a person must choose to repeat them.
CREATE OR REPLACE FUNCTION {schema}.repair_plain_numbers(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    n       pg_catalog.record := {schema}.find_numbering(outbox);
    p       pg_catalog.record;
    top     bigint;
    has_old boolean;
    is_used boolean;
BEGIN
    EXECUTE format('LOCK TABLE %I.%I, %s IN SHARE ROW EXCLUSIVE MODE', {schema_text},
        outbox || '_tick_lock', n.source);
    EXECUTE format('SELECT t.seq_hi, t.own, t.xmin = t.own::xid AS is_own FROM %I.%I AS t'
        ' ORDER BY t.stamp DESC LIMIT 1', {schema_text}, outbox || '_tick') INTO STRICT p;
    EXECUTE format('SELECT (SELECT max(o.%2$s) FROM %1$s AS o), EXISTS (SELECT FROM %1$s AS o'
        ' WHERE NOT %3$I.is_newer_version(o.xmin, $1))', n.source, n.seq, {schema_text})
        INTO top, has_old USING p.own;
    is_used := pg_sequence_last_value(n.sequence) IS NOT NULL;
    IF is_used AND p.is_own AND has_old THEN
        RETURN NULL;
    END IF;
    PERFORM setval(n.sequence, greatest(top, pg_sequence_last_value(n.sequence),
        CASE WHEN NOT is_used THEN p.seq_hi END, 1));
    IF NOT is_used AND {schema}.find_problem(outbox) IS NULL THEN
        RETURN format('moved sequence %s past the numbers that were used', n.sequence);
    END IF;
    PERFORM {schema}.restart_feed(outbox);
    PERFORM {schema}.renew_event_ids(outbox);
    RETURN format('numbers of %s were used twice, so all its rows will be delivered', n.source);
END
$body$;

CREATE OR REPLACE FUNCTION {schema}.find_problem(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    problem pg_catalog.text;
BEGIN
    EXECUTE format('SELECT %I.%I()', {schema_text}, outbox || '_problem') INTO problem;
    RETURN problem;
END
$body$;

-- Repairs the numbers of an outbox, and returns what it did. Writers wait meanwhile, and for at
-- most 500 ms before. It leaves alone a table that is unsafe to use, which status reports.
CREATE OR REPLACE FUNCTION {schema}.repair_numbers(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    n       pg_catalog.record;
    problem pg_catalog.text;
    moved   bigint;
    is_used boolean;
BEGIN
    n := {schema}.find_numbering(outbox);
    IF n.xid = 'xid' AND (pg_sequence_last_value(n.sequence) IS NULL OR pg_sequence_last_value(
        to_regclass(format('%I.%I', {schema_text}, outbox || '_segment'))) IS NULL)
    THEN
        PERFORM {schema}.resume_sequences(outbox);
    END IF;
    problem := {schema}.find_problem(outbox);
    IF (problem ~ 'was reset' OR problem ~ 'reads no further'
        AND pg_sequence_last_value(n.sequence) IS NULL) IS NOT TRUE
    THEN
        RETURN NULL;
    END IF;
    PERFORM set_config('lock_timeout', '500ms', true);
    PERFORM {schema}.check_table_trust(n.source, ARRAY[a.trusted_owner], false)
        FROM {schema}.adopted AS a WHERE a.outbox = repair_numbers.outbox;
    IF n.xid IS NULL THEN
        RETURN {schema}.repair_plain_numbers(outbox);
    END IF;
    moved := {schema}.renumber(outbox);
    EXECUTE format('SELECT EXISTS (SELECT FROM %s)', n.source) INTO is_used;
    IF moved > 0 OR NOT is_used THEN
        PERFORM {schema}.renew_event_ids(outbox);
    END IF;
    RETURN format('moved sequence %s past the numbers that were used; events with new numbers: %s',
        n.sequence, moved);
EXCEPTION WHEN SQLSTATE 'PR010' OR insufficient_privilege OR undefined_table OR invalid_schema_name
THEN
    RETURN NULL;
END
$body$;

-- Whether an adopted table's ids were set back. Leaves alone a table that is unsafe to use.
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

-- Starts the feeds that have no tick, and returns their names.
CREATE OR REPLACE FUNCTION {schema}.restart_emptied_feeds() RETURNS SETOF text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    name      pg_catalog.text;
    has_ticks boolean;
BEGIN
    FOR name IN SELECT f.outbox FROM {schema}.feed AS f JOIN pg_class AS c
            ON c.oid = to_regclass(format('%I.%I', {schema_text}, f.outbox || '_tick'))
        WHERE has_table_privilege(c.oid, 'INSERT') ORDER BY 1
    LOOP
        EXECUTE format('SELECT EXISTS (SELECT FROM %I.%I)', {schema_text}, name || '_tick')
            INTO has_ticks;
        CONTINUE WHEN has_ticks;
        PERFORM {schema}.restart_feed(name);
        PERFORM {schema}.renew_event_ids(name);
        RETURN NEXT name;
    END LOOP;
END
$body$;

-- Repairs what copies and TRUNCATE break, once the setup has its rows. Returns a sentence for each
-- repair.
CREATE OR REPLACE FUNCTION {schema}.repair(outbox text) RETURNS SETOF text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    done pg_catalog.text;
BEGIN
    done := CASE WHEN {schema}.has_lost_privileges()
        THEN 'took Postrider''s functions from PUBLIC, and gave the roles their privileges again'
        WHEN EXISTS (SELECT FROM {schema}.list_orphaned_grants())
        THEN 'updated the grants of roles that were renamed or dropped' END;
    IF done IS NOT NULL THEN
        LOCK TABLE {schema}.migration IN SHARE UPDATE EXCLUSIVE MODE;
        PERFORM {schema}.apply_grants();
        RETURN NEXT done;
    END IF;
    RETURN QUERY SELECT format('started the feed of outbox "%s" at its first event', name)
        FROM {schema}.restart_emptied_feeds() AS name;
    RETURN QUERY SELECT r FROM {schema}.repair_numbers(outbox) AS r WHERE r IS NOT NULL;
    IF {schema}.find_id_problem(outbox) IS NOT NULL OR {schema}.needs_new_ids(outbox) THEN
        PERFORM {schema}.renew_event_ids(outbox);
        RETURN NEXT format('gave the events of outbox "%s" new ids', outbox);
    END IF;
    IF {schema}.resume_shared_sequences() THEN
        RETURN NEXT 'moved the sequences of dead letters and documents past their rows';
    END IF;
    PERFORM {schema}.save_setup();
END
$body$;

-- Gives the outboxes of earlier versions their default segment and their trigger. It tries each for
-- 25 ms, so that no writer waits for longer; a relay or the next init tries again.
CREATE OR REPLACE FUNCTION {schema}.renew_default_segments() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET lock_timeout = '25ms' AS $body$
DECLARE
    name pg_catalog.text;
BEGIN
    FOR name IN SELECT f.outbox FROM {schema}.feed AS f
        JOIN pg_class AS c ON c.oid = to_regclass(format('%I.%I', {schema_text}, f.outbox))
        JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attname = 'segment'
        JOIN pg_attrdef AS d ON d.adrelid = c.oid AND d.adnum = a.attnum
        WHERE c.relkind = 'p' AND pg_has_role(c.relowner, 'USAGE')
            AND d.adbin::text NOT LIKE '%COALESCE%'
    LOOP
        BEGIN
            PERFORM {schema}.set_default_segment(name);
            PERFORM {schema}.watch_keys(name);
        EXCEPTION WHEN lock_not_available THEN
            NULL;
        END;
    END LOOP;
END
$body$;

-- Lets a relay do that after a migration tool's upgrade. In the tool's transaction, the lock would
-- stop all appends until the commit.
CREATE OR REPLACE FUNCTION {schema}.finish_upgrade() RETURNS void
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT {schema}.limit_idle_time(interval '5 seconds');
    SELECT {schema}.renew_default_segments()
$body$;
