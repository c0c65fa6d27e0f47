-- Adopts an existing table of the application as an outbox. A "mapping" says which column holds
-- which field of an event. The default mapping fits the table of Debezium's outbox router.
--
-- A view with the outbox's name presents the rows as events, ordered by their "number", a value
-- from a sequence. Readers get them in ticks, which are batches of newly committed rows (see
-- outbox/tick_table.sql). The table gets triggers that keep its deleted rows (triggers.sql), and
-- with add_columns two columns.

-- Returns the sequence that fills the column named `number`, as an identity or through a default.
-- Returns NULL if there is no such sequence or column.
CREATE OR REPLACE FUNCTION {schema}.sequence_of(source regclass, number name) RETURNS regclass
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce((SELECT pg_get_serial_sequence(source::text, number)::regclass
        FROM pg_attribute a WHERE a.attrelid = source AND a.attname = number), (
        SELECT d.refobjid::regclass FROM pg_attribute a
        JOIN pg_attrdef e ON e.adrelid = a.attrelid AND e.adnum = a.attnum
        JOIN pg_depend d ON d.classid = 'pg_attrdef'::regclass AND d.objid = e.oid
        JOIN pg_class c ON c.oid = d.refobjid AND c.relkind = 'S'
        WHERE d.refclassid = 'pg_class'::regclass AND a.attrelid = source AND a.attname = number
        LIMIT 1))
$body$;

-- Adds the columns postrider_xid and postrider_seq, and locks the table until commit. Existing rows
-- are numbered by the column `created_at` if one is given, and otherwise in physical order.
--
-- postrider_xid must come first. Defaults are evaluated in column order, and ticks rely on a writer
-- getting its transaction id before its sequence value.
CREATE OR REPLACE FUNCTION {schema}.add_feed_columns(source regclass, created_at text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    triggers      pg_catalog.pg_trigger[];
    table_trigger pg_catalog.record;
    last_number   bigint;
    was_forced    boolean := (SELECT c.relforcerowsecurity FROM pg_class AS c WHERE c.oid = source);
BEGIN
    -- Every row needs a number, also one that a policy hides from this session.
    EXECUTE format('ALTER TABLE %s NO FORCE ROW LEVEL SECURITY', source);
    EXECUTE format('ALTER TABLE %s ADD COLUMN postrider_xid xid8, ADD COLUMN postrider_seq bigint',
        source);
    EXECUTE format('ALTER TABLE %s ALTER COLUMN postrider_xid SET DEFAULT pg_current_xact_id()',
        source);
    -- Disable the application's triggers, so that they do not fire for the UPDATE below.
    triggers := ARRAY(SELECT t FROM pg_trigger t
        WHERE t.tgrelid = source AND NOT t.tgisinternal AND t.tgenabled <> 'D');
    FOR table_trigger IN SELECT t.tgname, t.tgenabled FROM unnest(triggers) AS t LOOP
        EXECUTE format('ALTER TABLE %s DISABLE TRIGGER %I', source, table_trigger.tgname);
    END LOOP;
    EXECUTE format('UPDATE %1$s AS o SET postrider_xid = pg_current_xact_id(), postrider_seq = n.n'
        ' FROM (SELECT r.ctid, row_number() OVER (ORDER BY %2$s r.ctid) AS n FROM %1$s AS r) AS n'
        ' WHERE o.ctid = n.ctid', source,
        CASE WHEN created_at IS NULL THEN '' ELSE 'r.' || created_at || ',' END);
    GET DIAGNOSTICS last_number = ROW_COUNT;
    FOR table_trigger IN SELECT t.tgname, t.tgenabled FROM unnest(triggers) AS t LOOP
        EXECUTE format('ALTER TABLE %s ENABLE %s TRIGGER %I', source, CASE table_trigger.tgenabled
            WHEN 'A' THEN 'ALWAYS' WHEN 'R' THEN 'REPLICA' ELSE '' END, table_trigger.tgname);
    END LOOP;
    IF was_forced THEN
        EXECUTE format('ALTER TABLE %s FORCE ROW LEVEL SECURITY', source);
    END IF;
    EXECUTE format('ALTER TABLE %s ALTER COLUMN postrider_xid SET NOT NULL,'
        ' ALTER COLUMN postrider_seq SET NOT NULL,'
        ' ALTER COLUMN postrider_seq ADD GENERATED ALWAYS AS IDENTITY (CACHE 1)', source);
    IF last_number > 0 THEN
        PERFORM setval({schema}.sequence_of(source, 'postrider_seq'), last_number, true);
    END IF;
    -- The index is not unique, so that the application's inserts still succeed in a database that
    -- was copied without its sequence values.
    EXECUTE format('CREATE INDEX ON %s (postrider_seq)', source);
    EXECUTE format('CREATE INDEX ON %s (postrider_xid, postrider_seq)', source);
END
$body$;

-- Raises an error unless `source` is an ordinary or a partitioned table. A partitioned table is
-- refused if columns are to be added. The caller must choose: adding columns locks the table, and
-- without them the feed can skip a row.
CREATE OR REPLACE FUNCTION {schema}.check_adoptable(source regclass, columns boolean) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    kind pg_catalog."char" := (SELECT c.relkind FROM pg_class c WHERE c.oid = source);
BEGIN
    IF kind <> 'r' AND NOT (kind = 'p' AND columns IS NOT TRUE) THEN
        RAISE EXCEPTION '% is not a table that can be adopted', source
            USING ERRCODE = 'wrong_object_type', HINT = CASE kind WHEN 'p' THEN 'add_columns does'
                ' not work on a partitioned table. Pass add_columns => false, and map "number" to a'
                ' column that is filled from a sequence.'
                ELSE 'Pass an ordinary table.' END;
    END IF;
    IF columns IS NULL THEN
        RAISE EXCEPTION 'adopt_table needs add_columns for %, because without those columns the'
            ' feed skips a row whose number was set by hand or drawn in advance', source
            USING ERRCODE = 'invalid_parameter_value', HINT = CASE kind WHEN 'p'
                THEN 'A partitioned table cannot get the columns. Pass'
                ELSE 'Pass add_columns => true, which locks the table while it numbers the rows. Or'
                    ' pass' END || ' add_columns => false if the column''s default numbers every'
                ' row, or if postgres-wal reads the table.';
    END IF;
END
$body$;

-- Raises an error unless the sequence exists and returns consecutive, rising values across all
-- sessions. Otherwise a new row could get a number that readers have already passed.
CREATE OR REPLACE FUNCTION {schema}.check_sequence(source text, number text, sequence regclass)
RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    definition pg_catalog.pg_sequence%ROWTYPE;
BEGIN
    IF sequence IS NULL THEN
        RAISE EXCEPTION 'column %.% is not filled from a sequence', source, number
            USING ERRCODE = 'invalid_parameter_value', HINT = 'Pass add_columns => true, which'
                ' adds postrider_xid and postrider_seq. Or, with weaker guarantees, map'
                ' {"number": "a_column"} to a column whose default uses a sequence.';
    END IF;
    SELECT * INTO STRICT definition FROM pg_sequence q WHERE q.seqrelid = sequence;
    IF definition.seqcache <> 1 OR definition.seqincrement <> 1 OR definition.seqcycle THEN
        RAISE EXCEPTION 'sequence % has CACHE % INCREMENT %; it needs CACHE 1, INCREMENT 1 and NO'
            ' CYCLE, or events would be lost', sequence, definition.seqcache,
                definition.seqincrement
            USING ERRCODE = 'invalid_parameter_value',
                HINT = format('ALTER SEQUENCE %s CACHE 1 INCREMENT 1 NO CYCLE', sequence);
    END IF;
END
$body$;

-- Creates the tick table with its initial, empty tick. With add_columns, it adds a second tick that
-- includes all existing rows, whatever their transaction ids are. That is safe because the caller
-- has locked out writers, so all later rows get higher numbers.
CREATE OR REPLACE FUNCTION {schema}.first_ticks(a {schema}.adopted) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption ALIAS FOR $1;
BEGIN
    PERFORM {schema}.run_template('tick_table', adoption);
    IF adoption.columns AND pg_sequence_last_value(adoption.sequence::regclass) > 0 THEN
        EXECUTE format('INSERT INTO %1$s.%2$I (stamp, seq_lo, seq_hi, floor, system, timeline,'
            ' generation, anchor, snap) SELECT stamp + 1, $1, $1, $1, system, timeline, generation,'
            ' true, pg_current_snapshot() FROM %1$s.%2$I', {schema_ident_text},
            adoption.outbox || '_tick') USING pg_sequence_last_value(adoption.sequence::regclass);
    END IF;
END
$body$;

-- Checks that reading the finished view runs no untrusted code, records the table's current
-- triggers, rules and policies as approved, and warns of remaining problems.
CREATE OR REPLACE FUNCTION {schema}.accept_adoption(a {schema}.adopted) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption ALIAS FOR $1;
    view     pg_catalog.regclass := ({schema}.find_adopted(adoption.outbox)).view;
    obstacle pg_catalog.text;
BEGIN
    PERFORM {schema}.check_table_trust(view, ARRAY[adoption.trusted_owner], false);
    EXECUTE format('SELECT %I.%I(NULL::name)', {schema_text}, adoption.outbox || '_check');
    UPDATE {schema}.adopted AS k SET hooks = ARRAY(SELECT {schema}.list_hooks(view))
        WHERE k.outbox = adoption.outbox;
    FOR obstacle IN SELECT p FROM unnest(ARRAY[{schema}.find_keep_problem(adoption.outbox),
            {schema}.find_delete_obstacle(adoption.outbox)]) AS p WHERE p IS NOT NULL
        UNION ALL SELECT {schema}.list_column_warnings(adoption.outbox)
    LOOP
        RAISE WARNING '%', obstacle;
    END LOOP;
END
$body$;

-- Makes an existing table an outbox, and returns the outbox's name. The relay and `read_feed` then
-- read it like any other. It adds triggers that keep a deleted row until retention has passed it.
-- Call it again to change the mapping. Each call accepts the table's current triggers, rules and
-- policies.
--
-- - `source`: the table.
-- - `mapping`: a JSON object. The fields "id", "key", "topic", "type", "payload", "created_at",
--   "content_type" and "headers" each name a column; `{"value": "text"}` gives a constant instead.
--   The defaults fit Debezium's outbox table. "number" names the column that orders the rows.
--   `"delete": true` lets retention delete rows. "policy" names a row security policy that shows
--   Postrider every row. "time_zone" names the zone of a "created_at" of type `timestamp`. With
--   null, events get the time at which Postrider finds them instead. The default is UTC if the
--   session is in UTC, and otherwise null.
-- - `add_columns`: true adds the indexed columns postrider_xid and postrider_seq, and locks the
--   table meanwhile. All guarantees of an outbox then hold, if writers lock each key themselves.
--   With false, "number" must be filled from a sequence, and the guarantees are weaker: see
--   `adopted_warnings`. The first call must choose, and NULL keeps the earlier choice.
-- - `outbox`: the outbox's name, 1 to 48 bytes. The default is the table's name.
-- - `partitions`: 1 to 1,024. Only the first call uses it.
-- - `trust_owner`: true accepts a table of another role. That role can then run code as the caller
--   and as the relay. NULL keeps the earlier choice.
--
-- Errors: undefined_column (42703), datatype_mismatch (42804) or invalid_parameter_value (22023) if
-- the mapping or the sequence does not fit, or `add_columns` is missing; duplicate_object (42710)
-- if the name is taken; wrong_object_type (42809) if `source` can't be adopted;
-- insufficient_privilege (42501) if an untrusted role owns the table; lock_not_available (55P03) if
-- an open writer blocks the triggers; PR007 if the change would lose events; PR010 if row security
-- can hide rows.
CREATE OR REPLACE FUNCTION {schema}.adopt_table(
    source regclass, mapping jsonb DEFAULT '{}', add_columns boolean DEFAULT NULL,
    outbox text DEFAULT NULL, partitions integer DEFAULT 8, trust_owner boolean DEFAULT NULL
) RETURNS text LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption      {schema}.adopted%ROWTYPE;
    existing      {schema}.adopted%ROWTYPE;
    number_column pg_catalog.name;
    time_column   pg_catalog.text;
    old_columns   pg_catalog.jsonb;
    old_source    pg_catalog.regclass;
    -- The schema's functions before this call. note_routines records all others as Postrider's.
    old_routines  pg_catalog.oid[] := ARRAY(SELECT p.oid FROM pg_proc p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text}));
BEGIN
    SELECT format('%I.%I', n.nspname, c.relname), coalesce(adopt_table.outbox, c.relname)
        INTO STRICT adoption.source, adoption.outbox
        FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE c.oid = adopt_table.source;
    IF octet_length(adoption.outbox) NOT BETWEEN 1 AND 48 OR partitions NOT BETWEEN 1 AND 1024 THEN
        RAISE EXCEPTION 'an outbox needs a name of 1 to 48 bytes, and 1 to 1024 partitions'
            USING ERRCODE = 'invalid_parameter_value', HINT = 'To choose the name, pass outbox =>'
                ' ''a_name''.';
    END IF;
    SELECT * INTO existing FROM {schema}.adopted k WHERE k.outbox = adoption.outbox;
    add_columns := coalesce(add_columns, existing.columns);
    IF existing.source <> adoption.source OR existing.columns <> add_columns
        OR existing.source IS NULL
            AND EXISTS (SELECT FROM {schema}.feed f WHERE f.outbox = adoption.outbox)
    THEN
        RAISE EXCEPTION 'outbox "%" already exists, with another table or another add_columns'
            ' setting', adoption.outbox
            USING ERRCODE = 'duplicate_object',
                HINT = CASE WHEN existing.source IS NULL
                    THEN 'That outbox is not an adopted table. Pass outbox => ''another_name'','
                        ' and configure the relay with that name.'
                    ELSE 'Pass outbox => ''another_name'', or call release_table first.' END;
    END IF;
    IF existing.source IS NULL AND EXISTS (SELECT FROM pg_class c WHERE c.relname = adoption.outbox
        AND c.relnamespace = to_regnamespace({schema_ident_text}))
    THEN
        -- This usually happens when the adopted table itself is in Postrider's schema.
        RAISE EXCEPTION '%.% already exists, but the outbox needs that name for its view',
            {schema_text}, adoption.outbox USING ERRCODE = 'duplicate_object',
                HINT = 'Pass outbox => ''another_name'', and configure the relay with that name.';
    END IF;
    PERFORM {schema}.check_adoptable(source, add_columns);
    adoption.trusted_owner :=
        {schema}.choose_trusted_owner(source, trust_owner, existing.trusted_owner);
    PERFORM {schema}.check_table_trust(source, ARRAY[adoption.trusted_owner], false);
    adoption.hooks := '{}';
    adoption.memberships := '{}';
    adoption.mapping := coalesce(mapping, '{}');
    PERFORM {schema}.check_mapping(adoption.mapping);
    -- Outside UTC, some drivers write local times and others UTC, so either guess could be hours
    -- wrong. A table that is already read as UTC keeps its times.
    IF NOT adoption.mapping ? 'time_zone' AND ({schema}.mapped_field(source, adoption.mapping,
            'created_at', ARRAY['created_at'])).type = 'timestamp'::regtype
        AND coalesce(existing.mapping ? 'time_zone', extract(timezone FROM now()) <> 0
            OR extract(timezone FROM now() + interval '6 months') <> 0)
    THEN
        adoption.mapping := adoption.mapping || '{"time_zone": null}';
    END IF;
    -- Several error messages advise calling adopt_table again. Warn a caller who does so and
    -- forgets to repeat the mapping.
    IF EXISTS (SELECT FROM jsonb_object_keys(existing.mapping) k WHERE adoption.mapping->k IS NULL)
    THEN
        RAISE WARNING 'the mapping of outbox "%" was %, and the fields that this call omits return'
            ' to their defaults', adoption.outbox, existing.mapping
            USING HINT = 'To keep them, call adopt_table again with the whole mapping.';
    END IF;
    adoption.columns := add_columns;
    number_column := CASE WHEN add_columns THEN 'postrider_seq'
        ELSE coalesce(mapping->>'number', 'id') END;
    IF existing.source IS NULL THEN
        INSERT INTO {schema}.feed AS f (outbox, payload) VALUES (adoption.outbox, 'bytea');
        INSERT INTO {schema}.generation AS g (outbox, number, partitions, after_stamp)
            VALUES (adoption.outbox, 0, adopt_table.partitions, 0);
        IF add_columns THEN
            -- Wait for open writers and block new ones, so that the first ticks see every row.
            EXECUTE format('LOCK TABLE %s IN SHARE ROW EXCLUSIVE MODE', adoption.source);
            IF {schema}.sequence_of(source, number_column) IS NULL THEN
                PERFORM {schema}.check_table_trust(source, ARRAY[adoption.trusted_owner], true);
                time_column := ({schema}.mapped_field(source, adoption.mapping, 'created_at',
                    ARRAY['created_at'])).expression;
                PERFORM {schema}.add_feed_columns(source, substring(time_column FROM E'^o\\.(.*)'));
            END IF;
        END IF;
    END IF;
    adoption.number := quote_ident(number_column);
    PERFORM {schema}.check_sequence(adoption.source, number_column,
        {schema}.sequence_of(source, number_column));
    SELECT format('%I.%I', n.nspname, c.relname) INTO STRICT adoption.sequence
        FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE c.oid = {schema}.sequence_of(source, number_column);
    old_source := ({schema}.find_adopted(adoption.outbox)).source;
    PERFORM {schema}.check_replacement(adoption, old_source);
    IF old_source <> source THEN
        -- This drops the old table's triggers, also if the caller does not own that table.
        EXECUTE format('DROP FUNCTION %I.%I() CASCADE', {schema_text}, adoption.outbox || '_keep');
    END IF;
    adoption.earlier := CASE WHEN existing.source IS NULL THEN '[]'
        WHEN existing.mapping = adoption.mapping THEN existing.earlier
        ELSE jsonb_path_query_array(jsonb_build_array(existing.mapping)
            || existing.earlier, '$[0 to 15]') END;
    INSERT INTO {schema}.adopted AS k VALUES (adoption.*)
        ON CONFLICT ON CONSTRAINT adopted_pkey DO UPDATE SET source = excluded.source,
            sequence = excluded.sequence, number = excluded.number, mapping = excluded.mapping,
            earlier = excluded.earlier, trusted_owner = excluded.trusted_owner;
    SELECT ({schema}.find_mapped_columns(adoption.outbox)).numbers INTO old_columns
        WHERE old_source = adopt_table.source;
    EXECUTE format('CREATE OR REPLACE VIEW %s.%I AS SELECT %s FROM %s AS o', {schema_ident_text},
        adoption.outbox, {schema}.mapped_columns(adoption), adoption.source);
    IF existing.source IS NULL THEN
        PERFORM {schema}.first_ticks(adoption);
    END IF;
    PERFORM {schema}.create_adopted_routines(adoption);
    PERFORM {schema}.publish_mapped_columns(adoption, old_columns);
    BEGIN
        PERFORM {schema}.keep_deleted_rows(adoption.outbox);
    EXCEPTION WHEN insufficient_privilege THEN
        -- The caller does not own the table. accept_adoption and `status` say who must act.
        NULL;
    END;
    PERFORM {schema}.accept_adoption(adoption);
    IF existing.source IS NULL AND add_columns THEN
        EXECUTE format('SELECT %1$I.%2$I(max(t.stamp)) FROM %1$I.%3$I AS t', {schema_text},
            adoption.outbox || '_note', adoption.outbox || '_tick');
    END IF;
    PERFORM {schema}.note_routines(old_routines);
    PERFORM {schema}.apply_grants();
    PERFORM {schema}.save_setup();
    RETURN adoption.outbox;
END
$body$;

-- Removes the outbox of an adopted table, with its triggers, its ticks and its consumers'
-- checkpoints. The table keeps its rows and any columns that were added.
--
-- Errors: undefined_object (42704) if the outbox is not an adopted table; object_in_use (55006)
-- while it has dead letters, or deleted rows that a consumer has not received.
CREATE OR REPLACE FUNCTION {schema}.release_table(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    signature  pg_catalog.text;
    kept       pg_catalog.text := format('%I.%I', {schema_text}, outbox || '_kept');
    has_view   boolean := ({schema}.find_adopted(outbox)).view IS NOT NULL;
    is_pending boolean;
BEGIN
    IF NOT EXISTS (SELECT FROM {schema}.adopted a WHERE a.outbox = release_table.outbox) THEN
        RAISE EXCEPTION 'no table was adopted as outbox "%"', left(outbox, 64)
            USING ERRCODE = 'undefined_object';
    END IF;
    IF EXISTS (SELECT FROM {schema}.dead_letter d WHERE d.outbox = release_table.outbox) THEN
        RAISE EXCEPTION 'outbox "%" has dead letters', outbox
            USING ERRCODE = 'object_in_use',
                HINT = 'Requeue them and wait until they are delivered, or drop them.';
    END IF;
    EXECUTE format('DROP VIEW IF EXISTS %1$I.%2$I, %1$I.%3$I', {schema_text}, outbox,
        outbox || '_rows');
    -- This drops the triggers, and so waits for the transactions that may still keep a row.
    EXECUTE format('DROP FUNCTION %I.%I() CASCADE', {schema_text}, outbox || '_keep');
    EXECUTE format('SELECT EXISTS (SELECT FROM %1$s AS k LEFT JOIN %2$I.%3$I AS t'
        ' ON t.stamp = (SELECT %2$I.%4$I()) WHERE (k.seq <= t.seq_hi AND (k.xid IS NULL'
        ' OR k.seq <= t.floor OR pg_visible_in_snapshot(k.xid, t.snap))) IS NOT TRUE)',
        kept, {schema_text}, outbox || '_tick', outbox || '_passed') INTO is_pending;
    IF is_pending AND NOT has_view THEN
        -- The table was dropped, so no relay can read the outbox any more.
        RAISE WARNING 'the deleted rows of outbox "%" that were not delivered are lost', outbox;
    ELSIF is_pending THEN
        RAISE EXCEPTION 'outbox "%" has deleted rows that may not be delivered yet', outbox
            USING ERRCODE = 'object_in_use', HINT = format('Let a relay deliver them. To give them'
                ' up, run DELETE FROM %s.', kept);
    END IF;
    FOR signature IN SELECT p.oid::regprocedure::text FROM {schema}.own_routines() AS p
        WHERE p.name IN (SELECT release_table.outbox || '_' || x FROM unnest(ARRAY['tick',
                'read', 'raise', 'passed', 'prune', 'empty', 'prunable', 'drawing', 'check',
                'payload', 'problem', 'row', 'unaccounted', 'ids', 'digest', 'note',
                'keys', 'save', 'check_kept', 'row_xid', 'row_seq', 'row_id', 'uuid']) AS x)
    LOOP
        EXECUTE 'DROP FUNCTION ' || signature;
    END LOOP;
    -- CASCADE also drops the functions that take or return the tick table's row type.
    EXECUTE format('DROP TABLE %1$s.%2$I CASCADE; DROP TABLE IF EXISTS %1$s.%3$I',
        {schema_ident_text}, outbox || '_tick', outbox || '_candidate');
    EXECUTE format('DROP TABLE IF EXISTS %1$s.%2$I, %1$s.%3$I, %4$s',
        {schema_ident_text}, outbox || '_tick_lock', outbox || '_prune_lock', kept);
    DELETE FROM {schema}.lease l WHERE l.outbox = release_table.outbox;
    DELETE FROM {schema}.relay r WHERE r.outbox = release_table.outbox;
    DELETE FROM {schema}.checkpoint c WHERE c.outbox = release_table.outbox;
    DELETE FROM {schema}.history h WHERE h.outbox = release_table.outbox;
    DELETE FROM {schema}.relay_record r WHERE r.outbox = release_table.outbox;
    DELETE FROM {schema}.wal_base b WHERE b.outbox = release_table.outbox;
    DELETE FROM {schema}.wal_after w WHERE w.outbox = release_table.outbox;
    DELETE FROM {schema}.wal_recovery w WHERE w.outbox = release_table.outbox;
    DELETE FROM {schema}.wal_seal s WHERE s.outbox = release_table.outbox;
    DELETE FROM {schema}.feed f WHERE f.outbox = release_table.outbox;
    PERFORM {schema}.forget_routines();
END
$body$;
