-- Creates and checks the triggers that keep the deleted rows of an adopted table (each/keep.sql).
-- Without them the table is read as usual, but a row that is deleted before its delivery is lost.

-- Lists a table with all its partitions and child tables.
CREATE OR REPLACE FUNCTION {schema}.list_adopted_parts(source regclass) RETURNS SETOF regclass
LANGUAGE plpgsql STABLE ROWS 1 SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN QUERY WITH RECURSIVE tree (part) AS (
            SELECT source::oid
            UNION SELECT i.inhrelid FROM tree JOIN pg_inherits AS i ON i.inhparent = tree.part)
        SELECT t.part::regclass FROM tree AS t
        WHERE (SELECT c.relkind IN ('r', 'p') FROM pg_class AS c WHERE c.oid = t.part);
END
$body$;

-- Lists the triggers that an outbox needs, on its table and on each partition. `job` is 'delete',
-- 'truncate' or 'numbers'. `state` is pg_trigger.tgenabled, and NULL if the trigger is missing.
CREATE OR REPLACE FUNCTION {schema}.list_keep_triggers(outbox text)
RETURNS TABLE (part regclass, job text, name name, clause text, state "char", is_enabled boolean)
LANGUAGE plpgsql STABLE ROWS 3 SET search_path = pg_catalog, pg_temp SET jit = off
SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    source pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
    keeper pg_catalog.oid := to_regprocedure(format('%I.%I()', {schema_text}, outbox || '_keep'));
    -- A table can be several outboxes, also of several schemas.
    prefix pg_catalog.text := 'postrider_'
        || left(encode(sha256(convert_to({schema_text} || '.' || outbox, 'UTF8')), 'hex'), 8);
BEGIN
    RETURN QUERY SELECT p.part, w.job, coalesce(t.tgname, (prefix || '_' || w.job)::name),
        format(w.clause, p.part), t.tgenabled, coalesce(t.tgenabled IN ('A', 'O'), false)
    FROM {schema}.list_adopted_parts(source) AS p (part)
    -- The numbers are the values of pg_trigger.tgtype.
    CROSS JOIN (VALUES ('delete', 9, 'AFTER DELETE ON %s FOR EACH ROW'),
        ('truncate', 34, 'BEFORE TRUNCATE ON %s'), ('numbers', 32, 'AFTER TRUNCATE ON %s'))
        AS w (job, type, clause)
    LEFT JOIN LATERAL (SELECT g.tgname, g.tgenabled FROM pg_trigger AS g WHERE g.tgrelid = p.part
        AND g.tgfoid = keeper AND g.tgtype = w.type AND g.tgqual IS NULL LIMIT 1) AS t ON true
    WHERE w.job <> 'numbers' OR p.part = source
        AND EXISTS (SELECT FROM {schema}.adopted AS a WHERE a.outbox = $1 AND a.columns)
    ORDER BY p.part <> source;
END
$body$;

-- Returns a message with a remedy if deleted rows of an adopted table would be lost, or NULL.
CREATE OR REPLACE FUNCTION {schema}.find_keep_problem(outbox text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    relations pg_catalog.record := {schema}.find_adopted(outbox);
    adopter   pg_catalog.regrole := (SELECT c.relowner FROM pg_class AS c
        WHERE c.oid = to_regclass(format('%I.%I', {schema_text}, outbox || '_tick')));
BEGIN
    IF relations.view IS NOT NULL AND NOT {schema}.reads_kept_rows(outbox) THEN
        RETURN (SELECT format('rows that are deleted from %s are not kept for delivery, because the'
            ' outbox''s view was changed; as the view''s owner, run SELECT %I.adopt_table(%L, %L,'
            ' %L, %L)', a.source, {schema_text}, a.source, a.mapping, a.columns::text, a.outbox)
            FROM {schema}.adopted AS a WHERE a.outbox = $1);
    END IF;
    RETURN (SELECT format('rows that are deleted from %s are not kept for delivery, because trigger'
            ' %I is %s; as %s, run SELECT %I.keep_deleted_rows(%L)', t.part, t.name,
            CASE WHEN t.state IS NULL THEN 'missing' ELSE 'disabled' END,
            CASE WHEN pg_has_role(adopter, c.relowner, 'USAGE') THEN format('role %s', adopter)
                WHEN pg_has_role(c.relowner, adopter, 'USAGE')
                    THEN format('role %s', c.relowner::regrole)
                ELSE format('a superuser, or a member of both %s and %s', c.relowner::regrole,
                    adopter) END,
            {schema_text}, outbox)
        FROM {schema}.list_keep_triggers(outbox) WITH ORDINALITY AS t
        JOIN pg_class AS c ON c.oid = t.part
        WHERE NOT t.is_enabled ORDER BY t.ordinality LIMIT 1);
END
$body$;

-- Lets the owner of a partitioned table use the triggers' function. The server copies the row
-- trigger to each new partition, which would otherwise fail.
CREATE OR REPLACE FUNCTION {schema}.share_keep_function(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    keeper pg_catalog.regprocedure :=
        to_regprocedure(format('%I.%I()', {schema_text}, outbox || '_keep'));
    owner  pg_catalog.regrole;
BEGIN
    FOR owner IN SELECT DISTINCT c.relowner
        FROM {schema}.list_adopted_parts(({schema}.find_adopted(outbox)).source) AS p (part)
        JOIN pg_class AS c ON c.oid = p.part AND c.relkind = 'p'
        JOIN pg_proc AS f ON f.oid = keeper AND pg_has_role(f.proowner, 'USAGE')
        WHERE NOT EXISTS (SELECT FROM aclexplode(f.proacl) AS g WHERE g.grantee = c.relowner)
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', keeper, owner);
    END LOOP;
END
$body$;

-- Creates or enables the triggers that keep the deleted rows of an adopted table until they are
-- delivered. `adopt_table` and `postrider init` call it. If a trigger is missing, writers of the
-- table wait until the transaction ends. Call it as a role that owns the outbox and the table.
--
-- Errors: undefined_object (42704) if the outbox is not an adopted table; insufficient_privilege
-- (42501) for another role; lock_not_available (55P03) if writers keep the table busy for 500 ms.
CREATE OR REPLACE FUNCTION {schema}.keep_deleted_rows(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET lock_timeout = '500ms' AS $body$
DECLARE
    source pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
    keeper pg_catalog.text := format('%I.%I()', {schema_text}, outbox || '_keep');
    parts  pg_catalog.text;
    needed pg_catalog.record;
BEGIN
    IF NOT EXISTS (SELECT FROM {schema}.adopted AS a WHERE a.outbox = $1) THEN
        RAISE EXCEPTION 'no table was adopted as outbox "%"', left(outbox, 64)
            USING ERRCODE = 'undefined_object';
    END IF;
    PERFORM {schema}.share_keep_function(outbox);
    SELECT string_agg(DISTINCT 'ONLY ' || t.part, ', ') INTO parts
    FROM {schema}.list_keep_triggers(outbox) AS t WHERE t.state IS DISTINCT FROM 'A';
    IF parts IS NULL OR NOT {schema}.reads_kept_rows(outbox) THEN
        RETURN;
    END IF;
    -- Autovacuum gives way only after deadlock_timeout. No writer waits behind this lock.
    PERFORM set_config('lock_timeout', (s.setting::integer + 500)::text, true)
        FROM pg_settings AS s WHERE s.name = 'deadlock_timeout';
    EXECUTE format('LOCK TABLE %s IN SHARE UPDATE EXCLUSIVE MODE', parts);
    PERFORM set_config('lock_timeout', '500ms', true);
    FOR needed IN SELECT t.*, c.relispartition
        FROM {schema}.list_keep_triggers(outbox) WITH ORDINALITY AS t
        JOIN pg_class AS c ON c.oid = t.part
        WHERE t.state IS DISTINCT FROM 'A' ORDER BY t.ordinality
    LOOP
        -- The server copies a row trigger to the partitions.
        IF needed.state IS NULL
            AND NOT (needed.job = 'delete' AND needed.relispartition AND needed.part <> source)
        THEN
            EXECUTE format('CREATE OR REPLACE TRIGGER %I %s EXECUTE FUNCTION %s', needed.name,
                needed.clause, keeper);
        END IF;
        -- ALWAYS makes a trigger fire also with session_replication_role = replica.
        EXECUTE format('ALTER TABLE %s ENABLE ALWAYS TRIGGER %I', needed.part, needed.name);
    END LOOP;
EXCEPTION WHEN lock_not_available THEN
    RAISE EXCEPTION 'cannot add the triggers of outbox "%", because an open transaction or a vacuum'
        ' uses %; try again when it has ended', outbox, source USING ERRCODE = 'lock_not_available';
END
$body$;

-- Follows ordinary work on an adopted table: a new partition, a new owner, and ENABLE TRIGGER ALL,
-- which takes ALWAYS from a trigger. It waits for no lock, and leaves alone a table whose triggers
-- someone has dropped or disabled.
CREATE OR REPLACE FUNCTION {schema}.complete_keep_triggers(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    source pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
    parts  pg_catalog.text;
BEGIN
    PERFORM {schema}.share_keep_function(outbox);
    SELECT string_agg(DISTINCT 'ONLY ' || t.part, ', ') INTO parts
    FROM {schema}.list_keep_triggers(outbox) AS t JOIN pg_class AS c ON c.oid = t.part
    WHERE t.state IS DISTINCT FROM 'A'
    HAVING bool_and(pg_has_role(c.relowner, 'USAGE')
        AND (t.is_enabled OR t.state IS NULL AND t.part <> source));
    IF parts IS NOT NULL THEN
        EXECUTE format('LOCK TABLE %s IN SHARE ROW EXCLUSIVE MODE NOWAIT', parts);
        PERFORM {schema}.keep_deleted_rows(outbox);
    END IF;
EXCEPTION WHEN OTHERS THEN
    -- The next call tries again, and `status` reports the missing trigger meanwhile.
    NULL;
END
$body$;
