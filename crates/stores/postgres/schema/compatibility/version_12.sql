-- Preserves behaviour of schema version 12 that applications may rely on.
--
-- Invariant: an upgrade never changes the text of an event's key. That text determines the event's
-- partition, and links it to dead letters with the same key. Version 12 converted keys to text with
-- each session's own settings, such as TimeZone, which an upgrade cannot know. So tables that were
-- set up under version 12 keep using the session's settings. All other tables use fixed settings.

-- Returns whether a table was adopted under schema version 12. If so, its NAME_read function lacks
-- the SET clauses for fixed settings. src/adopted.rs repeats this query, because a relay may lack
-- the right to call this function.
CREATE OR REPLACE FUNCTION {schema}.is_from_version_12(outbox text) RETURNS boolean
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT EXISTS (SELECT FROM pg_proc AS p WHERE 'bytea_output=hex' <> ALL (p.proconfig)
        AND p.oid = to_regprocedure(format('%I.%I(bigint, bigint, integer, bigint)',
            {schema_text}::text, outbox || '_read')))
$body$;

-- Turns off one protection of an outbox, for an application that relied on its absence. Call it as
-- the schema's owner. `allowed => false` turns the protection on again. `what` is one of:
--
-- - 'shared_ids': `on_duplicate => 'ignore'` also ignores an id that another role gave. Any writer
--   can then suppress another writer's event by giving its id first, or by `cancel`.
-- - 'idle_writers': a transaction that has locked the whole outbox may stay idle for more than
--   20 s. All other writers wait meanwhile.
--
-- Errors: undefined_object (42704) if the outbox does not exist; invalid_parameter_value (22023)
-- for another `what`, or a NULL.
CREATE OR REPLACE FUNCTION {schema}.allow(outbox text, what text, allowed boolean DEFAULT true)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM {schema}.known_outbox(outbox);
    IF (what IN ('shared_ids', 'idle_writers')) IS NOT TRUE OR allowed IS NULL THEN
        RAISE EXCEPTION '"what" must be ''shared_ids'' or ''idle_writers'', and "allowed" must be'
            ' true or false' USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF allowed THEN
        INSERT INTO {schema}.allowance (what, outbox) VALUES (allow.what, allow.outbox)
            ON CONFLICT DO NOTHING;
    ELSE
        DELETE FROM {schema}.allowance AS a WHERE a.outbox = allow.outbox AND a.what = allow.what;
    END IF;
    PERFORM {schema}.save_setup();
END
$body$;

-- Lists what worked at schema version 12 and needs a statement now, for all outboxes of the schema.
-- Each row ends with that statement. `postrider init` prints the rows when it upgrades such a
-- schema. Call it as the schema's owner.
CREATE OR REPLACE FUNCTION {schema}.list_upgrade_notes() RETURNS SETOF text
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
    WITH own AS (
        SELECT f.outbox, c.oid, c.relowner FROM {schema}.feed AS f
        JOIN pg_class AS c ON c.relname = f.outbox AND c.relkind = 'p'
            AND c.relnamespace = to_regnamespace({schema_ident_text}))
    SELECT p FROM {schema}.feed AS f CROSS JOIN LATERAL (
        SELECT {schema}.list_adopted_problems(f.outbox)
        UNION ALL SELECT {schema}.table_feed_warnings(f.outbox)
        UNION ALL SELECT {schema}.list_column_warnings(f.outbox)) AS problem (p)
    UNION ALL
    SELECT format('%1$s: the text of its key %2$I follows the settings of each session, such as'
        ' TimeZone, so give all writers the same settings. To fix the text, deliver all events,'
        ' then run SELECT %3$I.teardown_feed(%1$L); SELECT %3$I.setup_feed(%1$L, %4$L, %5$L, %6$L,'
        ' %7$L, %8$L)',
        t.source, c.attname, {schema_text}::text, t.key_columns, t.outbox, t.events, t.payload,
        t.topic)
    FROM {schema}.table_feed AS t JOIN {schema}.allowance AS a ON a.source = t.source
    JOIN pg_attribute AS c ON c.attrelid = t.source AND c.attname = ANY (t.key_columns)
    WHERE a.what = 'session_text' AND {schema}.has_session_text(c.atttypid)
    UNION ALL
    SELECT DISTINCT format('trigger function %1$s now runs as the owner of outbox "%2$s", with only'
        ' pg_catalog on the search_path, so appends fail if it uses a name without its schema; to'
        ' give it a path, run ALTER FUNCTION %1$s SET search_path = %3$s, pg_temp',
        p.oid::regprocedure, o.outbox, p.pronamespace::regnamespace)
    FROM own AS o JOIN pg_trigger AS t ON t.tgrelid = o.oid AND NOT t.tgisinternal
    JOIN pg_proc AS p ON p.oid = t.tgfoid
    WHERE concat(p.proconfig) NOT LIKE '%search_path=%'
    UNION ALL
    SELECT format('%s roles append to outbox "%s", and on_duplicate => ''ignore'' now refuses an id'
        ' that another role gave; if they repeat each other''s events, run SELECT %I.allow(%L,'
        ' ''shared_ids'')', count(*), o.outbox, {schema_text}::text, o.outbox)
    FROM own AS o JOIN pg_roles AS r ON NOT pg_has_role(r.oid, o.relowner, 'MEMBER')
        AND has_function_privilege(r.oid,
            format('%I.%I()', {schema_text}::text, o.outbox || '_lock_all'), 'EXECUTE')
    WHERE NOT EXISTS (SELECT FROM {schema}.allowance AS a
        WHERE a.outbox = o.outbox AND a.what = 'shared_ids')
    GROUP BY o.outbox HAVING count(*) > 1
    UNION ALL
    SELECT format('existing writers keep emit and the plain INSERT, but a new grant_writer gives'
        ' neither; for a new role that needs them, run SELECT %1$I.grant_emitter(''ROLE''),'
        ' %1$I.grant_inserter(''ROLE'')', {schema_text}::text)
    WHERE EXISTS (SELECT FROM {schema}.role_grant AS g WHERE g.part = 'writer')
$body$;
