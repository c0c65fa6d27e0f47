-- Turns the changes of any table into events of an outbox. These events are the table's "feed".
--
-- A trigger appends one event for each inserted, updated or deleted row, in the writer's
-- transaction. The event's topic names the table, and its type names the operation. Its payload is
-- JSON: either the row's primary key or the whole row. read_table_feed joins each event to the
-- row's current version.

-- Returns the rows of table_feed from the backup copy in saved_setup(), for tables that still
-- exist. The copy identifies tables by name. A renamed table is recognised if it is the only
-- unmatched table with a feed trigger and the same primary key columns.
CREATE OR REPLACE FUNCTION {schema}.list_saved_feeds() RETURNS SETOF {schema}.table_feed
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    WITH named AS (SELECT (SELECT c.oid FROM pg_class AS c, parse_ident(f->>'source') AS n
                WHERE c.relname = n[2]::name AND c.relnamespace = to_regnamespace(quote_ident(n[1]))
            ) AS source, f
        FROM jsonb_array_elements({schema}.saved_setup()->'table_feeds') AS f
    ), found AS (SELECT n.f, coalesce(n.source, (SELECT min(i.indrelid) FROM pg_index AS i
            WHERE i.indisprimary AND NOT EXISTS (SELECT FROM named WHERE source = i.indrelid)
                AND i.indrelid IN (SELECT g.tgrelid FROM pg_trigger AS g
                    JOIN pg_proc AS p ON p.oid = g.tgfoid AND g.tgparentid = 0
                    WHERE p.pronamespace = to_regnamespace({schema_ident_text})
                        AND p.proname IN ('append_changes', 'append_changes_in_session'))
                AND n.f->'primary_key' = (SELECT jsonb_agg(a.attname ORDER BY k.n)
                    FROM unnest(i.indkey) WITH ORDINALITY AS k (attnum, n)
                    JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = k.attnum)
            HAVING count(*) = 1)) AS source
        FROM named AS n)
    SELECT t.* FROM found AS n, jsonb_populate_record(NULL::{schema}.table_feed,
        n.f || jsonb_build_object('source', n.source)) AS t
    WHERE (SELECT count(*) FROM found AS o WHERE o.source = n.source) = 1
$body$;

-- Returns the feed settings of a table, or of its partitioned parent, from the backup copy. It
-- returns a row only while Postrider's tables are empty, as after TRUNCATE or a schema-only
-- restore.
CREATE OR REPLACE FUNCTION {schema}.find_saved_feed(source regclass)
RETURNS SETOF {schema}.table_feed LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp
SET jit = off AS $body$
    SELECT t.* FROM {schema}.list_saved_feeds() AS t WHERE {schema}.is_emptied()
        AND (t.source = $1 OR t.source IN (SELECT a.relid FROM pg_partition_ancestors($1) AS a))
$body$;

-- Appends one event for each of `rows`, in array order, and locks the events' keys until commit.
CREATE OR REPLACE FUNCTION {schema}.append_rows(f {schema}.table_feed, type text, rows jsonb[])
RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    settings ALIAS FOR $1;
    keys     pg_catalog.text[];
    payloads pg_catalog.bytea[];
BEGIN
    SELECT array_agg(CASE cardinality(settings.key_columns)
            WHEN 1 THEN r ->> settings.key_columns[1]
            ELSE (SELECT json_agg(r ->> c ORDER BY n)::text
                FROM unnest(settings.key_columns) WITH ORDINALITY AS k (c, n)) END ORDER BY i),
        array_agg(convert_to(CASE settings.payload WHEN 'row' THEN r::text
            ELSE (SELECT json_object_agg(c, r -> c ORDER BY n)::text
                FROM unnest(settings.primary_key) WITH ORDINALITY AS k (c, n)) END, 'UTF8')
                    ORDER BY i)
        INTO keys, payloads FROM unnest(rows) WITH ORDINALITY AS u (r, i);
    IF array_position(keys, NULL) IS NOT NULL OR array_position(keys, '') IS NOT NULL THEN
        RAISE EXCEPTION '%: cannot build the event key, because a row has no value in %',
            settings.source, array_to_string(settings.key_columns, ', ')
            USING ERRCODE = 'not_null_violation',
            HINT = 'Choose other key columns with setup_feed, or declare them NOT NULL.';
    END IF;
    EXECUTE format('SELECT %s.%I(NULL, NULL, $1, array_fill($2, ARRAY[cardinality($1)]),'
        ' array_fill($3, ARRAY[cardinality($1)]), array_fill($4, ARRAY[cardinality($1)]), NULL,'
        ' $5)', {schema_ident_text}, settings.outbox || '_append_all')
        USING keys, settings.topic, type, 'application/json'::text, payloads;
END
$body$;

-- Raises an error if a column's type has a cast to json whose function belongs to another role,
-- other than a superuser. The feed's trigger would run that function with the rights of the
-- outbox's owner. Most databases have no such cast, so the columns are examined only if one exists.
CREATE OR REPLACE FUNCTION {schema}.check_casts(source regclass) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    unsafe_types pg_catalog.oid[] := ARRAY(SELECT c.castsource FROM pg_cast AS c
        JOIN pg_proc AS f ON f.oid = c.castfunc JOIN pg_roles AS r ON r.oid = f.proowner
        WHERE c.casttarget = 'json'::regtype AND NOT r.rolsuper AND r.rolname <> current_user);
    unsafe_type  pg_catalog.oid;
BEGIN
    IF unsafe_types = '{}' THEN
        RETURN;
    END IF;
    WITH RECURSIVE types (type) AS (
        SELECT a.atttypid FROM pg_attribute AS a
        WHERE a.attrelid = source AND a.attnum > 0 AND NOT a.attisdropped
        UNION
        SELECT p.part FROM types AS t JOIN pg_type AS y ON y.oid = t.type
        CROSS JOIN LATERAL (SELECT y.typbasetype UNION ALL SELECT y.typelem UNION ALL
            SELECT a.atttypid FROM pg_attribute AS a
            WHERE a.attrelid = y.typrelid AND a.attnum > 0 AND NOT a.attisdropped) AS p (part)
        WHERE p.part <> 0)
    SELECT t.type INTO unsafe_type FROM types AS t WHERE t.type = ANY (unsafe_types) LIMIT 1;
    IF FOUND THEN
        RAISE EXCEPTION '%: the cast from type % to json uses a function of another role, which'
            ' would run with the feed''s privileges', source, unsafe_type::regtype
            USING ERRCODE = 'insufficient_privilege',
                HINT = 'Drop the cast, or make a superuser the owner of its function.';
    END IF;
END
$body$;

-- Returns the feed settings for the table whose trigger has fired. A partition without a feed of
-- its own uses its parent's. Raises PR007 if there is none.
CREATE OR REPLACE FUNCTION {schema}.feed_of_trigger(fired regclass) RETURNS {schema}.table_feed
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    settings {schema}.table_feed%ROWTYPE;
BEGIN
    SELECT * INTO settings FROM {schema}.table_feed t WHERE t.source = fired;
    IF NOT FOUND THEN
        SELECT t.* INTO settings FROM pg_partition_ancestors(fired) AS a
            JOIN {schema}.table_feed t ON t.source = a.relid;
    END IF;
    IF NOT FOUND THEN
        SELECT * INTO settings FROM {schema}.find_saved_feed(fired);
    END IF;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'table % has a feed trigger, but its feed no longer exists', fired
            USING ERRCODE = 'PR007',
                HINT = 'To restore the feed, call setup_feed. To remove the trigger, call'
                    ' setup_feed and then teardown_feed.';
    END IF;
    RETURN settings;
END
$body$;

-- The trigger function that appends an event for each changed row. It runs with its owner's rights,
-- so writers of the table need no right on the outbox.
--
-- On an ordinary table it fires once for each statement, so a bulk load appends in batches. With
-- partitions or inheritance it fires for each row, because PostgreSQL fires statement triggers only
-- on the table that the statement names.
--
-- It is created under two names. append_changes formats dates and numbers with fixed settings.
-- append_changes_in_session uses the writer's settings, so that feeds from schema version 12 keep
-- the text of their keys.
DO $do$
DECLARE
    definition text := $text$
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    settings {schema}.table_feed%ROWTYPE := {schema}.feed_of_trigger(TG_RELID::regclass);
    rows     pg_catalog.jsonb[];
    type     pg_catalog.text := CASE TG_OP WHEN 'INSERT' THEN 'inserted'
        WHEN 'UPDATE' THEN 'updated' ELSE 'deleted' END;
BEGIN
    PERFORM {schema}.check_casts(TG_RELID::regclass);
    IF TG_LEVEL = 'ROW' THEN
        PERFORM {schema}.append_rows(settings, type,
            ARRAY[CASE TG_OP WHEN 'DELETE' THEN to_jsonb(OLD) ELSE to_jsonb(NEW) END]);
        RETURN NULL;
    END IF;
    FOR rows IN
        SELECT array_agg(n.r ORDER BY n.i) FROM (
            SELECT to_jsonb(c.*) AS r, row_number() OVER () AS i FROM changed AS c) AS n
        GROUP BY (n.i - 1) / 10000 ORDER BY min(n.i)
    LOOP
        PERFORM {schema}.append_rows(settings, type, rows);
    END LOOP;
    RETURN NULL;
END
$body$
$text$;
BEGIN
    EXECUTE $text$CREATE OR REPLACE FUNCTION {schema}.append_changes() RETURNS trigger
        {text_settings} $text$ || definition;
    EXECUTE $text$CREATE OR REPLACE FUNCTION {schema}.append_changes_in_session() RETURNS trigger
        $text$ || definition;
END
$do$;

-- Appends the event for one changed row, in the caller's transaction. Use it for a table whose feed
-- has no triggers (`setup_feed` with `events => '{}'`).
--
-- - `source`: the table.
-- - `type`: the event type, for example 'inserted'.
-- - `changed`: `to_jsonb(row)`, or at least the row's primary key and key columns.
--
-- Errors: undefined_object (42704) if the table has no feed; not_null_violation (23502) if the
-- event's key would be NULL or empty; those of `append`.
CREATE OR REPLACE FUNCTION {schema}.append_change(source regclass, type text, changed jsonb)
RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM {schema}.append_rows({schema}.known_table_feed(source), type, ARRAY[changed]);
END
$body$;

-- Returns the feed settings of a table, or raises undefined_object if it has no feed.
CREATE OR REPLACE FUNCTION {schema}.known_table_feed(source regclass) RETURNS {schema}.table_feed
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    settings {schema}.table_feed%ROWTYPE;
BEGIN
    SELECT * INTO settings FROM {schema}.table_feed t WHERE t.source = known_table_feed.source;
    IF NOT FOUND AND has_function_privilege({schema_ident_text} || '.saved_setup()', 'EXECUTE') THEN
        SELECT * INTO settings FROM {schema}.find_saved_feed(source);
    END IF;
    IF NOT FOUND THEN
        RAISE EXCEPTION '% has no feed', source
            USING ERRCODE = 'undefined_object', HINT = 'Create one with setup_feed.';
    END IF;
    RETURN settings;
END
$body$;

-- Drops a table's feed triggers. client_min_messages hides the notices about missing ones.
CREATE OR REPLACE FUNCTION {schema}.drop_feed_triggers(source regclass) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET client_min_messages = warning AS $body$
DECLARE
    name pg_catalog.text;
BEGIN
    FOREACH name IN ARRAY ARRAY['inserted', 'updated', 'deleted'] LOOP
        EXECUTE format('DROP TRIGGER IF EXISTS %I ON %s', 'postrider_' || name, source);
    END LOOP;
END
$body$;

-- Deletes the feed settings of dropped tables, which can no longer be passed to teardown_feed.
CREATE OR REPLACE FUNCTION {schema}.forget_dropped_feeds() RETURNS void
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
    DELETE FROM {schema}.table_feed t
        WHERE NOT EXISTS (SELECT FROM pg_class c WHERE c.oid = t.source)
$body$;

-- Lists the tables that inherit from `source`, directly or indirectly, and have no feed. Partitions
-- are not listed, because they get their parent's triggers.
CREATE OR REPLACE FUNCTION {schema}.heirs_without_feed(source regclass) RETURNS SETOF regclass
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    WITH RECURSIVE child (oid) AS (
        SELECT i.inhrelid FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhparent
            WHERE i.inhparent = source AND c.relkind = 'r'
        UNION
        SELECT i.inhrelid FROM child h JOIN pg_inherits i ON i.inhparent = h.oid)
    SELECT h.oid::regclass FROM child h
    WHERE NOT EXISTS (SELECT FROM {schema}.table_feed t WHERE t.source = h.oid) ORDER BY 1
$body$;

-- Raises an error if a feed on this table would duplicate the feed of its partitioned parent or of
-- a partition, or would miss the rows of a table that inherits from it.
CREATE OR REPLACE FUNCTION {schema}.check_relatives(source regclass) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    other pg_catalog.regclass;
BEGIN
    SELECT a.relid INTO other FROM pg_partition_ancestors(source) AS a
        JOIN {schema}.table_feed t ON t.source = a.relid WHERE a.relid <> check_relatives.source;
    IF FOUND THEN
        RAISE EXCEPTION '% is a partition of %, whose feed already contains its changes',
            source, other
            USING ERRCODE = 'invalid_parameter_value',
                HINT = format('Read that feed, or remove it first: teardown_feed(%L).', other);
    END IF;
    SELECT p.relid INTO other FROM pg_partition_tree(source) AS p
        JOIN {schema}.table_feed t ON t.source = p.relid WHERE p.relid <> check_relatives.source
        LIMIT 1;
    IF FOUND THEN
        RAISE EXCEPTION '% has a partition, %, that has its own feed', source, other
            USING ERRCODE = 'invalid_parameter_value',
                HINT = format('Remove that feed first: teardown_feed(%L).', other);
    END IF;
    SELECT h INTO other FROM {schema}.heirs_without_feed(source) AS h LIMIT 1;
    IF FOUND THEN
        RAISE EXCEPTION '% inherits from %, and its rows would not be in any feed', other, source
            USING ERRCODE = 'invalid_parameter_value',
                HINT = format('A feed contains only the rows of its own table. Set up feeds for'
                    ' the child tables first: setup_feed(%L).', other);
    END IF;
END
$body$;

-- Creates triggers that append an event to an outbox for each changed row of a table. Call it again
-- to change the settings. Writers of the table wait until the calling transaction ends.
--
-- - `source`: the table. It needs a primary key.
-- - `key_columns`: the columns whose values form the event's key. The default is the primary key,
--   with its `INCLUDE` columns; name the columns yourself if those can change.
-- - `outbox`: an existing outbox that is not an adopted table.
-- - `events`: any of 'inserted', 'updated' and 'deleted'. With none, call `append_change` yourself.
-- - `payload`: 'key' for the primary key, or 'row' for the whole row, as JSON.
-- - `topic`: the events' topic. The default is `schema.table`.
-- - `trust_owner`: as in `adopt_table`.
--
-- Errors: undefined_object (42704) if the outbox does not exist; wrong_object_type (42809) if
-- `source` is not a table; PR007 if it has no primary key; undefined_column (42703) for an unknown
-- key column; insufficient_privilege (42501) if an untrusted role owns the table;
-- invalid_parameter_value (22023) for another invalid argument, or if the feeds of parent and child
-- tables would overlap or leave a gap.
CREATE OR REPLACE FUNCTION {schema}.setup_feed(
    source regclass, key_columns text[] DEFAULT NULL, outbox text DEFAULT 'outbox',
    events text[] DEFAULT '{inserted}', payload text DEFAULT 'key', topic text DEFAULT NULL,
    trust_owner boolean DEFAULT NULL
) RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    settings      {schema}.table_feed%ROWTYPE;
    kind          pg_catalog."char" :=
        (SELECT c.relkind FROM pg_class c WHERE c.oid = setup_feed.source);
    by_row        boolean := kind = 'p' OR EXISTS (SELECT FROM pg_inherits i
        WHERE i.inhrelid = setup_feed.source OR i.inhparent = setup_feed.source);
    event         pg_catalog.text;
    old_allowance {schema}.allowance%ROWTYPE;
BEGIN
    PERFORM {schema}.known_outbox(outbox);
    IF EXISTS (SELECT FROM {schema}.adopted a WHERE a.outbox = setup_feed.outbox) THEN
        RAISE EXCEPTION 'outbox "%" is an adopted table, so a trigger cannot append to it',
            outbox USING ERRCODE = 'invalid_parameter_value',
                HINT = 'Pass an outbox that `postrider init` created, for example outbox =>'
                    ' ''outbox''.';
    END IF;
    IF kind NOT IN ('r', 'p') THEN
        RAISE EXCEPTION '% is not a table', source USING ERRCODE = 'wrong_object_type';
    END IF;
    settings.trusted_owner := {schema}.choose_trusted_owner(source, trust_owner,
        (SELECT t.trusted_owner FROM {schema}.table_feed t WHERE t.source = setup_feed.source));
    PERFORM {schema}.check_table_trust(source, ARRAY[settings.trusted_owner], false);
    SELECT array_agg(a.attname::text ORDER BY k.n) INTO settings.primary_key
        FROM pg_index i CROSS JOIN LATERAL unnest(i.indkey) WITH ORDINALITY AS k (attnum, n)
        JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attnum
        WHERE i.indrelid = setup_feed.source AND i.indisprimary;
    IF settings.primary_key IS NULL THEN
        RAISE EXCEPTION '% has no primary key', source
            USING ERRCODE = 'PR007',
                HINT = 'An event identifies its row by the primary key. Run ALTER TABLE … ADD'
                    ' PRIMARY KEY.';
    END IF;
    settings.key_columns := coalesce(key_columns, settings.primary_key);
    IF settings.key_columns = '{}' OR EXISTS (SELECT FROM unnest(settings.key_columns) AS k (name)
        WHERE NOT EXISTS (SELECT FROM pg_attribute a WHERE a.attrelid = setup_feed.source
            AND a.attname = k.name AND a.attnum > 0 AND NOT a.attisdropped))
    THEN
        RAISE EXCEPTION 'key_columns % are not columns of %', settings.key_columns, source
            USING ERRCODE = 'undefined_column';
    END IF;
    IF NOT events <@ '{inserted,updated,deleted}' OR payload NOT IN ('key', 'row') THEN
        RAISE EXCEPTION '"events" accepts only ''inserted'', ''updated'' and ''deleted'';'
            ' "payload" must be ''key'' or ''row'''
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    PERFORM {schema}.forget_dropped_feeds();
    IF events <> '{}' THEN
        PERFORM {schema}.check_relatives(source);
    END IF;
    settings.source := source;
    settings.outbox := outbox;
    settings.events := events;
    settings.payload := payload;
    SELECT coalesce(setup_feed.topic, n.nspname || '.' || c.relname) INTO STRICT settings.topic
        FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE c.oid = setup_feed.source;
    -- Validate the topic now. An invalid one would otherwise fail every write to the table.
    PERFORM settings.topic::{schema}.event_topic;
    PERFORM {schema}.drop_feed_triggers(source);
    -- A feed from schema version 12 formats its keys with the writer's session settings. Keep the
    -- row that records this, which the DELETE below would remove by cascade.
    SELECT * INTO old_allowance FROM {schema}.allowance a
        WHERE a.source = settings.source AND a.what = 'session_text';
    DELETE FROM {schema}.table_feed t WHERE t.source = settings.source;
    INSERT INTO {schema}.table_feed VALUES (settings.*);
    INSERT INTO {schema}.allowance SELECT old_allowance.* WHERE old_allowance.source IS NOT NULL;
    FOREACH event IN ARRAY events LOOP
        EXECUTE format('CREATE TRIGGER %I AFTER %s ON %s %s EXECUTE FUNCTION %s.%s()',
            'postrider_' || event, CASE event WHEN 'inserted' THEN 'INSERT'
                WHEN 'updated' THEN 'UPDATE' ELSE 'DELETE' END, source,
            CASE WHEN by_row THEN 'FOR EACH ROW' ELSE format(
                'REFERENCING %s TABLE AS changed FOR EACH STATEMENT',
                CASE event WHEN 'deleted' THEN 'OLD' ELSE 'NEW' END) END,
            {schema_ident_text},
            CASE WHEN old_allowance.source IS NULL THEN 'append_changes'
                ELSE 'append_changes_in_session' END);
    END LOOP;
    PERFORM {schema}.save_setup();
END
$body$;

-- Removes the feed of a table and its triggers. Events that were already appended stay in the
-- outbox.
--
-- Errors: undefined_object (42704) if the table has no feed.
CREATE OR REPLACE FUNCTION {schema}.teardown_feed(source regclass) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM {schema}.known_table_feed(source);
    PERFORM {schema}.drop_feed_triggers(source);
    DELETE FROM {schema}.table_feed t WHERE t.source = teardown_feed.source;
    PERFORM {schema}.forget_dropped_feeds();
    PERFORM {schema}.save_setup();
END
$body$;

-- Lists the problems of the table feeds in an outbox, each with its remedy. It reports missing or
-- disabled triggers, renamed or dropped key columns, tables that became partitions or got child
-- tables, and tables through which an untrusted role can run code. No rows means that it found
-- none.
CREATE OR REPLACE FUNCTION {schema}.table_feed_warnings(outbox text) RETURNS SETOF text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    WITH fed AS (
        SELECT t.source, t.events, format('SELECT %s.setup_feed(%L, %L, %L, %L, %L, %L)',
            {schema_ident_text}::text, t.source, t.key_columns, t.outbox, t.events, t.payload,
            t.topic) AS anew
        FROM {schema}.table_feed t JOIN pg_class c ON c.oid = t.source
        WHERE t.outbox = $1 AND t.events <> '{}'
    ), firing AS (
        SELECT g.tgrelid AS source, g.tgname::text AS name, g.tgtype & 1 = 1 AS by_row
        FROM pg_trigger g
        WHERE g.tgfoid IN (to_regprocedure({schema_ident_text} || '.append_changes()'),
                to_regprocedure({schema_ident_text} || '.append_changes_in_session()'))
            AND g.tgenabled IN ('O', 'A')
    )
    SELECT format('table %s: its trigger postrider_%s is missing or disabled, so these changes'
        ' are lost; enable it, or recreate it: %s', f.source, e, f.anew)
    FROM fed f CROSS JOIN LATERAL unnest(f.events) AS e
    WHERE NOT EXISTS (SELECT FROM firing g WHERE g.source = f.source AND g.name = 'postrider_' || e)
    UNION ALL
    SELECT format('table %s has become %s, so its statement triggers miss changes made through a'
        ' parent table; recreate the triggers: %s', f.source,
        CASE WHEN EXISTS (SELECT FROM pg_class c WHERE c.oid = f.source AND c.relispartition)
            THEN 'a partition' ELSE 'part of an inheritance tree' END, f.anew)
    FROM fed f
    WHERE EXISTS (SELECT FROM firing g WHERE g.source = f.source AND NOT g.by_row)
        AND EXISTS (SELECT FROM pg_inherits i
            WHERE i.inhrelid = f.source OR i.inhparent = f.source)
    UNION ALL
    SELECT DISTINCT format('table %s has lost the column %I, which its feed needs, so its writes'
        ' fail or its events lack their row''s key; call setup_feed again with the present columns',
        t.source, k.name)
    FROM {schema}.table_feed t JOIN pg_class c ON c.oid = t.source
    CROSS JOIN LATERAL unnest(t.key_columns || t.primary_key) AS k (name)
    WHERE t.outbox = $1 AND NOT EXISTS (SELECT FROM pg_attribute a
        WHERE a.attrelid = t.source AND a.attname = k.name)
    UNION ALL
    SELECT format('table %s inherits from %s, but its rows are not in any feed; run SELECT'
        ' %s.setup_feed(%L)', h, f.source, {schema_ident_text}::text, h)
    FROM fed f CROSS JOIN LATERAL {schema}.heirs_without_feed(f.source) AS h
    UNION ALL
    SELECT format('read_table_feed refuses %s: %s; transfer that object to the outbox''s owner'
        ' (ALTER ... OWNER TO), or trust the table''s owner with the outbox''s privileges: SELECT'
        ' %I.setup_feed(%L, %L, %L, %L, %L, %L, trust_owner => true)', t.source, p,
        {schema_text}::text, t.source, t.key_columns, t.outbox, t.events, t.payload, t.topic)
    FROM {schema}.table_feed t
    CROSS JOIN LATERAL {schema}.find_untrusted_object(t.source, ARRAY[t.trusted_owner], false) AS p
    WHERE t.outbox = $1 AND p IS NOT NULL
$body$;

-- Extracts the primary key columns from an event's payload, as a JSON object. Returns NULL if the
-- payload is not a JSON object.
CREATE OR REPLACE FUNCTION {schema}.primary_key_of(payload bytea, primary_key text[]) RETURNS jsonb
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    parsed pg_catalog.jsonb;
BEGIN
    parsed := convert_from(payload, 'UTF8')::jsonb;
    RETURN CASE jsonb_typeof(parsed) WHEN 'object' THEN (SELECT jsonb_object_agg(c, parsed -> c)
        FROM unnest(primary_key) AS c) END;
EXCEPTION WHEN data_exception OR program_limit_exceeded THEN
    RETURN NULL;
END
$body$;

-- Converts a primary key from JSON to a row of the same type as `of`. Returns NULL if a value does
-- not fit its column, so that a malformed event joins to no row instead of failing the read.
CREATE OR REPLACE FUNCTION {schema}.row_with_key(of anyelement, primary_key jsonb)
RETURNS anyelement
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN jsonb_populate_record(of, primary_key);
EXCEPTION WHEN data_exception OR integrity_constraint_violation THEN
    RETURN NULL;
END
$body$;

-- Returns the next events of a table's feed, each with the current `row`, or NULL if that row was
-- deleted. The other arguments work as in `read_feed`.
--
-- A result with a NULL `appended_at` is not an event of this table. It only moves the position.
--
-- Errors: those of `read_feed`; undefined_object (42704) if the table has no feed;
-- insufficient_privilege (42501) if an untrusted role owns the table.
CREATE OR REPLACE FUNCTION {schema}.read_table_feed(
    source regclass, partition integer, after text, max integer DEFAULT 100,
    partitions integer DEFAULT NULL
) RETURNS TABLE (
    "position" text, type text, key text, primary_key jsonb, "row" jsonb, appended_at timestamptz
) LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    settings       {schema}.table_feed%ROWTYPE := {schema}.known_table_feed(source);
    join_condition pg_catalog.text;
    btree_equal    constant smallint := 3;
BEGIN
    PERFORM {schema}.check_table_trust(source, ARRAY[settings.trusted_owner, current_user], false);
    -- Build the join condition on the primary key. An extension's equality operator is not on the
    -- search_path, so take it from the key's index and qualify it. Cast to its exact argument
    -- types, so that no other operator in that schema can be chosen instead.
    SELECT string_agg(coalesce((
            SELECT format('t.%1$I::%2$s OPERATOR(%3$s.%4$s) (p.k).%1$I::%2$s', c,
                o.oprleft::regtype, o.oprnamespace::regnamespace, o.oprname)
            FROM pg_index i CROSS JOIN LATERAL unnest(i.indkey, i.indclass) AS k (attnum, class)
            JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attnum
            JOIN pg_opclass l ON l.oid = k.class
            JOIN pg_amop m ON m.amopfamily = l.opcfamily AND m.amopstrategy = btree_equal
                AND m.amoplefttype = l.opcintype AND m.amoprighttype = l.opcintype
            JOIN pg_operator o ON o.oid = m.amopopr AND o.oprnamespace <> 'pg_catalog'::regnamespace
            WHERE i.indrelid = source AND i.indisprimary AND a.attname = c),
        format('t.%1$I = (p.k).%1$I', c)), ' AND ') INTO join_condition
        FROM unnest(settings.primary_key) AS c;
    RETURN QUERY EXECUTE format(
        'SELECT r.position, CASE WHEN p.j IS NOT NULL THEN r.type END,'
        '     CASE WHEN p.j IS NOT NULL THEN r.key END, p.j, to_jsonb(t.*),'
        '     CASE WHEN p.j IS NOT NULL THEN r.appended_at END'
        ' FROM %1$s.read_feed($1, $2, $3, $4, $5) AS r'
        ' CROSS JOIN LATERAL (SELECT o.j, CASE WHEN o.j IS NOT NULL THEN'
        '         %1$s.row_with_key(NULL::%2$s, o.j) END AS k'
        '     FROM (SELECT CASE WHEN r.topic = $6 AND r.content_type = ''application/json'''
        '         THEN %1$s.primary_key_of(r.payload, $7) END AS j OFFSET 0) AS o) AS p'
        ' LEFT JOIN %2$s AS t ON %3$s ORDER BY r.position COLLATE "C"',
        {schema_ident_text}, settings.source, join_condition)
        USING settings.outbox, partition, after, max, partitions, settings.topic,
            settings.primary_key;
END
$body$;
