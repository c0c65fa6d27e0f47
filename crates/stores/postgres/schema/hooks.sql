-- The functions through which the core outbox calls the optional features, such as adopted tables
-- (the application's own outbox tables) and events for later (events scheduled for a time). An
-- installation of the outbox alone lacks them: see outbox/shared/hooks.sql.

-- Returns whether the owner has turned off the protection `what` with the function `allow`. If
-- Postrider's tables were emptied, the answer comes from the backup copy in saved_setup().
CREATE OR REPLACE FUNCTION {schema}.hook_is_allowed(outbox text, what text) RETURNS boolean
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF {schema}.is_emptied() THEN
        RETURN ({schema}.saved_setup()->'allowances'
            @> jsonb_build_array(jsonb_build_object('outbox', outbox, 'what', what))) IS TRUE;
    END IF;
    RETURN EXISTS (SELECT FROM {schema}.allowance AS a
        WHERE a.outbox = hook_is_allowed.outbox AND a.what = hook_is_allowed.what);
END
$body$;

-- Returns the topics that the function `appended` must hide from the calling role. Events from
-- setup_feed contain a table's data, so they are hidden unless the role may read that whole table.
CREATE OR REPLACE FUNCTION {schema}.hook_list_hidden_topics(outbox text) RETURNS text[]
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN ARRAY(SELECT f.topic
        FROM (TABLE {schema}.table_feed UNION ALL
            SELECT * FROM {schema}.list_saved_feeds() WHERE {schema}.is_emptied()) AS f
        JOIN pg_class AS c ON c.oid = f.source
        WHERE f.outbox = hook_list_hidden_topics.outbox
            AND NOT pg_has_role({schema}.calling_role(), c.relowner, 'USAGE')
            AND (c.relrowsecurity
                OR NOT has_table_privilege({schema}.calling_role(), c.oid, 'SELECT')));
END
$body$;

-- Deletes the events for later, and returns their number.
CREATE OR REPLACE FUNCTION {schema}.hook_reset_for_tests() RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    name    pg_catalog.text;
    deleted bigint;
    total   bigint := 0;
BEGIN
    FOR name IN SELECT o.outbox FROM {schema}.list_built_outboxes() AS o
        WHERE o.payload IS NOT NULL ORDER BY 1
    LOOP
        EXECUTE format('DELETE FROM %I.%I', {schema_text},
            {schema}.find_own_relation(name || '_later'));
        GET DIAGNOSTICS deleted = ROW_COUNT;
        total := total + deleted;
    END LOOP;
    RETURN total;
END
$body$;

-- Returns an adopted table, the names of its columns for the transaction id (or NULL) and the
-- sequence value, and its sequence. Returns no row if the outbox is not an adopted table.
CREATE OR REPLACE FUNCTION {schema}.hook_find_numbering(outbox text)
RETURNS TABLE (source regclass, xid text, seq text, sequence regclass)
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN QUERY SELECT coalesce(({schema}.find_adopted(a.outbox)).source,
            format('%I.%I', {schema_text}::text, a.outbox)::regclass),
        CASE WHEN a.columns THEN 'postrider_xid' END, a.number, a.sequence::regclass
    FROM {schema}.adopted AS a WHERE a.outbox = $1;
END
$body$;

-- Raises PR010 if an update of an adopted table could run an untrusted role's code. Otherwise it
-- returns whether the table's integer ids were set back, so that its events need new ids.
CREATE OR REPLACE FUNCTION {schema}.hook_before_renumber(outbox text, source regclass)
RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    obstacle pg_catalog.text := (SELECT {schema}.find_write_obstacle(a.outbox)
        FROM {schema}.adopted AS a WHERE a.outbox = $1);
BEGIN
    IF obstacle IS NOT NULL THEN
        RAISE EXCEPTION 'cannot renumber %: %', source, obstacle USING ERRCODE = 'PR010';
    END IF;
    RETURN {schema}.find_reused_ids(outbox) IS NOT NULL;
END
$body$;

-- Returns the features' settings as JSON. save_setup adds them to its backup copy of the setup,
-- which survives TRUNCATE and a schema-only dump.
CREATE OR REPLACE FUNCTION {schema}.hook_describe_setup() RETURNS jsonb
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN jsonb_build_object(
        'adopted', ARRAY(SELECT to_jsonb(a) || '{"memberships": {}}' FROM {schema}.adopted AS a
            ORDER BY a.outbox),
        'table_feeds', ARRAY(SELECT t FROM {schema}.table_feed AS t
            JOIN pg_class AS c ON c.oid = t.source ORDER BY t.source::text),
        'allowances', ARRAY(SELECT a FROM {schema}.allowance AS a WHERE a.outbox IS NOT NULL
            ORDER BY a.outbox, a.what),
        'session_text', ARRAY(SELECT a.source FROM {schema}.allowance AS a
            JOIN pg_class AS c ON c.oid = a.source ORDER BY a.source::text),
        'serialised', (SELECT jsonb_object_agg(s.feed, s.partitions)
            FROM {schema}.serialised_feeds() AS s));
END
$body$;

-- Restores the features' settings after their tables were emptied. `saved` is the backup copy, with
-- the JSON from hook_describe_setup.
CREATE OR REPLACE FUNCTION {schema}.hook_refill_setup(saved jsonb) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    WITH adopted AS (
        SELECT a.* FROM jsonb_populate_recordset(NULL::{schema}.adopted, saved->'adopted') AS a
        WHERE to_regclass(format('%I.%I', {schema_text}, a.outbox || '_tick')) IS NOT NULL
            AND a.outbox NOT IN (SELECT f.outbox FROM {schema}.feed AS f WHERE f.outbox IN (
                SELECT b.outbox FROM {schema}.list_built_outboxes() AS b WHERE b.payload <> ''))
    ), registered AS (
        INSERT INTO {schema}.feed (outbox, payload) SELECT a.outbox, 'bytea' FROM adopted AS a
        ON CONFLICT DO NOTHING)
    INSERT INTO {schema}.adopted SELECT * FROM adopted ON CONFLICT DO NOTHING;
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

-- Prepares an adopted table for delivery from its first row. It discards the sequence value that
-- was saved for the next tick (adopted/each/sequence_ticks.sql), and renews ids that come from
-- integers.
CREATE OR REPLACE FUNCTION {schema}.hook_restart_feed(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF ({schema}.find_numbering(outbox)).xid IS NULL THEN
        EXECUTE format('DELETE FROM %I.%I', {schema_text}, outbox || '_candidate');
    END IF;
    PERFORM {schema}.renew_event_ids(outbox);
END
$body$;

-- Repairs an adopted table whose sequence was reset, so that readers skip none of its rows. Returns
-- a description of the repair, or NULL if an operator must decide.
CREATE OR REPLACE FUNCTION {schema}.hook_repair_numbers(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    numbering pg_catalog.record := {schema}.find_numbering(outbox);
    moved     bigint;
    has_rows  boolean;
BEGIN
    PERFORM {schema}.check_table_trust(numbering.source, ARRAY[a.trusted_owner], false)
        FROM {schema}.adopted AS a WHERE a.outbox = $1;
    IF numbering.xid IS NULL THEN
        RETURN {schema}.repair_plain_numbers(outbox);
    END IF;
    moved := {schema}.renumber(outbox);
    EXECUTE format('SELECT EXISTS (SELECT FROM %s)', numbering.source) INTO has_rows;
    IF moved > 0 OR NOT has_rows THEN
        PERFORM {schema}.renew_event_ids(outbox);
    END IF;
    RETURN format('moved sequence %s past the numbers that were used; events with new numbers: %s',
        numbering.sequence, moved);
END
$body$;

-- Gives an adopted table's events new UUIDs if the sequence of its integer ids was reset. Returns a
-- message for the operator if it did.
CREATE OR REPLACE FUNCTION {schema}.hook_repair_ids(outbox text) RETURNS SETOF text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF {schema}.find_id_problem(outbox) IS NOT NULL OR {schema}.needs_new_ids(outbox) THEN
        PERFORM {schema}.renew_event_ids(outbox);
        RETURN NEXT format('gave the events of outbox "%s" new ids', outbox);
    END IF;
END
$body$;

-- Calls keep_deleted_rows for each adopted table, and returns a sentence for each table that it has
-- repaired. It skips a table that is busy or belongs to another role, which `status` then reports.
CREATE OR REPLACE FUNCTION {schema}.hook_add_triggers() RETURNS SETOF text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption    {schema}.adopted%ROWTYPE;
    was_missing boolean;
BEGIN
    FOR adoption IN SELECT * FROM {schema}.adopted AS a WHERE {schema}.reads_kept_rows(a.outbox)
        ORDER BY a.outbox
    LOOP
        -- This needs no right on the table, so a failure below must not undo it.
        PERFORM {schema}.share_keep_function(adoption.outbox);
        BEGIN
            was_missing := {schema}.find_keep_problem(adoption.outbox) IS NOT NULL;
            PERFORM {schema}.keep_deleted_rows(adoption.outbox);
            RETURN QUERY SELECT format('gave %s the triggers that keep its deleted rows',
                adoption.source) WHERE was_missing;
        EXCEPTION WHEN lock_not_available OR insufficient_privilege THEN
            RAISE WARNING '%', coalesce({schema}.find_keep_problem(adoption.outbox), SQLERRM);
        END;
    END LOOP;
END
$body$;

-- Returns the milliseconds until an outbox's next event for later is due, or NULL if none waits.
CREATE OR REPLACE FUNCTION {schema}.hook_find_due_ms(name text) RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    due_ms bigint;
BEGIN
    IF NOT EXISTS (SELECT FROM {schema}.adopted AS a WHERE a.outbox = name) THEN
        EXECUTE format('SELECT ceil(extract(epoch FROM min(not_before) - clock_timestamp()) * 1000)'
            ' FROM %I.%I', {schema_text}, {schema}.find_own_relation(name || '_later'))
            INTO due_ms;
    END IF;
    RETURN due_ms;
END
$body$;

-- Returns a snapshot for each consumer that reads the WAL. The consumer has received every event
-- that its snapshot sees, so retention need not keep those events for it.
CREATE OR REPLACE FUNCTION {schema}.hook_list_log_bases(outbox text)
RETURNS SETOF {schema}.wal_base
LANGUAGE plpgsql STABLE ROWS 4 SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN QUERY SELECT * FROM {schema}.wal_base AS b WHERE b.outbox = $1;
END
$body$;

-- Lists the features' tables and sequences for list_own_tables. `parts` names the kinds of role,
-- such as relay or reader, that are granted `privilege` on each.
CREATE OR REPLACE FUNCTION {schema}.hook_list_tables()
RETURNS TABLE (parts text[], privilege text, name text)
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN QUERY SELECT g.parts, g.privilege, unnest(g.names) FROM (VALUES
        ('{reader,relay}'::text[], 'SELECT', ARRAY['adopted', 'table_feed']),
        ('{relay}', 'SELECT', ARRAY['key_digest', 'allowance']),
        ('{relay}', 'SELECT, INSERT, DELETE', ARRAY['log_origin']),
        ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', ARRAY['wal_base', 'wal_after', 'wal_recovery',
            'wal_seal', 'change_state', 'change_key', 'change_setup', 'snapshot_request']),
        ('{documents}', 'SELECT, INSERT, UPDATE, DELETE', ARRAY['document']),
        ('{documents}', 'USAGE, SELECT', ARRAY['document_version']),
        ('{inbox}', 'SELECT, INSERT, DELETE', ARRAY['inbox']),
        ('{inbox}', 'SELECT, INSERT, UPDATE, DELETE', ARRAY['inbox_cursor']),
        ('{}', NULL, ARRAY['document_number_seq', 'id_mark', 'serialised'])
    ) AS g (parts, privilege, names);
    RETURN QUERY SELECT g.parts, g.privilege, {schema}.find_own_relation(f.outbox || g.suffix)
    FROM (VALUES ('{relay}'::text[], 'SELECT', '_later'), ('{}', NULL, '_later_lock'),
        ('{}', NULL, '_later_seq')) AS g (parts, privilege, suffix), {schema}.feed AS f
    WHERE f.outbox NOT IN (SELECT a.outbox FROM {schema}.adopted AS a);
    RETURN QUERY SELECT '{}'::text[], NULL, a.outbox || s.suffix
    FROM {schema}.adopted AS a, unnest(ARRAY['_candidate', '_kept', '_rows']) AS s (suffix)
    WHERE s.suffix <> '_candidate' OR NOT a.columns;
END
$body$;
