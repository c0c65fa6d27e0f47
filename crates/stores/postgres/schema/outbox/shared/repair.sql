-- Repairs that `postrider init` runs after a restore, or after Postrider's tables were truncated.
-- Either can lose configuration rows, privileges, sequence values, or ticks (the stored snapshots
-- that order an outbox's events).
--
-- Invariant: a repair deletes no event. If it cannot tell whether an event was delivered, the event
-- is delivered again. With nothing to repair, it changes no row and blocks no writer.

-- Finds the outboxes and their payload types in the system catalogues, which works even if
-- Postrider's tables are empty. `payload` is NULL for an application table adopted as an outbox.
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

-- Restores lost configuration rows from saved_setup() and the system catalogues. `partitions` is
-- the number of feed partitions for an outbox with no saved number. Each restored outbox gets a new
-- feed.identity, because it may reuse sequence values of the database that it was copied from.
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
    IF {schema}.has_all_features() THEN
        PERFORM {schema}.hook_refill_setup(saved);
    END IF;
    INSERT INTO {schema}.generation (outbox, number, partitions, after_stamp)
        SELECT f.outbox, 0,
            coalesce((saved->'partitions'->f.outbox)::integer, refill_setup.partitions), 0
        FROM {schema}.feed AS f ON CONFLICT DO NOTHING;
END
$body$;

-- Rebuilds the tables `routine` and `role_grant` after their rows were lost. The functions that
-- this transaction has just written count as Postrider's. Grants are inferred from existing
-- privileges.
CREATE OR REPLACE FUNCTION {schema}.refill_records() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    -- An outbox for which Postrider has created no event table is an adopted application table.
    adopted pg_catalog.text[] := ARRAY(SELECT f.outbox FROM {schema}.feed AS f
        EXCEPT SELECT b.outbox FROM {schema}.list_built_outboxes() AS b WHERE b.payload <> '');
BEGIN
    INSERT INTO {schema}.routine SELECT p.oid::regprocedure::text FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text})
            AND ({schema}.is_own_version(p.xmin)
                    AND p.ctid <> ALL (current_setting('postrider.rows_before')::tid[])
                -- An adopted table's function NAME_row is Postrider's too, but is not rewritten by
                -- an upgrade, so it must be found by name.
                OR p.oid IN (SELECT to_regprocedure(format('%I.%I(anyelement)', {schema_text},
                    a.outbox || '_row')) FROM unnest(adopted) AS a (outbox)))
            AND ({schema}.is_trusted_role(p.proowner, '{}') OR p.proowner IN (
                SELECT c.relowner FROM unnest(adopted) AS a (outbox) JOIN pg_class AS c
                    ON c.oid = format('%I.%I', {schema_text}, a.outbox || '_tick')::regclass))
        ON CONFLICT DO NOTHING;
    PERFORM {schema}.record_held_parts(
        '{writer,inserter,emitter,reader,relay,documents,inbox}');
END
$body$;

-- Makes an outbox deliver all its rows again: replaces its ticks with one initial tick, and resets
-- the checkpoints. That tick has the system identifier 0, which matches no cluster. The next call
-- of NAME_tick therefore acts as after a restore, and includes rows with any transaction id.
CREATE OR REPLACE FUNCTION {schema}.restart_feed(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    tick_table pg_catalog.text := format('%I.%I', {schema_text}, outbox || '_tick');
BEGIN
    EXECUTE format('LOCK TABLE %I.%I, %1$I.%3$I IN SHARE UPDATE EXCLUSIVE MODE', {schema_text},
        outbox || '_tick_lock', outbox || '_prune_lock');
    EXECUTE format('WITH old AS (DELETE FROM %1$s RETURNING stamp) INSERT INTO %1$s'
        ' (stamp, seq_lo, seq_hi, floor, system, own, timeline, generation, anchor, snap)'
        ' SELECT greatest(max(stamp) + 1, $1), 0, 0, 0, 0, pg_current_xact_id(), 0, 0, false,'
        ' pg_current_snapshot() FROM old', tick_table)
        USING (extract(epoch FROM clock_timestamp()) * 1000)::bigint << 16;
    UPDATE {schema}.checkpoint AS c SET position = decode(repeat('00', 16), 'hex')
        WHERE c.outbox = restart_feed.outbox AND c.partition <> 'wal' AND NOT c.ended;
    -- Releasing the leases forces running relays to read the reset checkpoints.
    UPDATE {schema}.lease AS l SET released = true WHERE l.outbox = restart_feed.outbox;
    IF {schema}.has_all_features() THEN
        PERFORM {schema}.hook_restart_feed(outbox);
    END IF;
END
$body$;

-- Returns why some rows of the named outbox cannot be read, or NULL if no problem is found.
CREATE OR REPLACE FUNCTION {schema}.find_problem(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    problem pg_catalog.text;
BEGIN
    EXECUTE format('SELECT %I.%I()', {schema_text}, outbox || '_problem') INTO problem;
    RETURN problem;
END
$body$;

-- Repairs an outbox whose sequence is behind the values already used, and returns a description of
-- the repair, or NULL. It waits up to 500 ms for each lock, and then blocks writers. It skips a
-- table that is missing, inaccessible or unsafe to use; `postrider status` reports such a table.
CREATE OR REPLACE FUNCTION {schema}.repair_numbers(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    numbering       pg_catalog.record;
    problem         pg_catalog.text;
    renumbered_rows bigint;
BEGIN
    numbering := {schema}.find_numbering(outbox);
    IF numbering.xid = 'xid' AND (pg_sequence_last_value(numbering.sequence) IS NULL
        OR pg_sequence_last_value(
            to_regclass(format('%I.%I', {schema_text}, outbox || '_segment'))) IS NULL)
    THEN
        PERFORM {schema}.resume_sequences(outbox);
    END IF;
    problem := {schema}.find_problem(outbox);
    IF (problem ~ 'was reset' OR problem ~ 'reads no further'
        AND pg_sequence_last_value(numbering.sequence) IS NULL) IS NOT TRUE
    THEN
        RETURN NULL;
    END IF;
    PERFORM set_config('lock_timeout', '500ms', true);
    IF numbering.xid IS DISTINCT FROM 'xid' THEN
        RETURN {schema}.hook_repair_numbers(outbox);
    END IF;
    renumbered_rows := {schema}.renumber(outbox);
    RETURN format('moved sequence %s past the numbers that were used; events with new numbers: %s',
        numbering.sequence, renumbered_rows);
EXCEPTION WHEN SQLSTATE 'PR010' OR insufficient_privilege OR undefined_table OR invalid_schema_name
THEN
    RETURN NULL;
END
$body$;

-- Restarts delivery from the first row for each outbox whose tick table is empty, and returns the
-- names of those outboxes.
CREATE OR REPLACE FUNCTION {schema}.restart_emptied_feeds() RETURNS SETOF text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    outbox_name pg_catalog.text;
    has_ticks   boolean;
BEGIN
    FOR outbox_name IN SELECT f.outbox FROM {schema}.feed AS f JOIN pg_class AS c
            ON c.oid = to_regclass(format('%I.%I', {schema_text}, f.outbox || '_tick'))
        WHERE has_table_privilege(c.oid, 'INSERT') ORDER BY 1
    LOOP
        EXECUTE format('SELECT EXISTS (SELECT FROM %I.%I)', {schema_text}, outbox_name || '_tick')
            INTO has_ticks;
        CONTINUE WHEN has_ticks;
        PERFORM {schema}.restart_feed(outbox_name);
        RETURN NEXT outbox_name;
    END LOOP;
END
$body$;

-- Repairs privileges, ticks, sequences and triggers, and returns a sentence for each repair. If the
-- configuration rows were lost, refill_setup must run first.
CREATE OR REPLACE FUNCTION {schema}.repair(outbox text) RETURNS SETOF text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    grant_repair pg_catalog.text;
BEGIN
    grant_repair := CASE WHEN {schema}.has_lost_privileges()
        THEN 'took Postrider''s functions from PUBLIC, and gave the roles their privileges again'
        WHEN EXISTS (SELECT FROM {schema}.list_orphaned_grants())
        THEN 'updated the grants of roles that were renamed or dropped' END;
    IF grant_repair IS NOT NULL THEN
        LOCK TABLE {schema}.migration IN SHARE UPDATE EXCLUSIVE MODE;
        PERFORM {schema}.apply_grants();
        RETURN NEXT grant_repair;
    END IF;
    RETURN QUERY SELECT format('started the feed of outbox "%s" at its first event', name)
        FROM {schema}.restart_emptied_feeds() AS name;
    RETURN QUERY SELECT r FROM {schema}.repair_numbers(outbox) AS r WHERE r IS NOT NULL;
    IF {schema}.has_all_features() THEN
        RETURN QUERY SELECT {schema}.hook_repair_ids(outbox);
        RETURN QUERY SELECT {schema}.hook_add_triggers();
    END IF;
    IF {schema}.resume_shared_sequences() THEN
        RETURN NEXT 'moved the sequences of dead letters and documents past their rows';
    END IF;
    PERFORM {schema}.save_setup();
END
$body$;
