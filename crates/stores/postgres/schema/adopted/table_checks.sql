-- Checks of an application's table before Postrider reads it or deletes from it.
--
-- PostgreSQL runs a table's triggers, constraints, index expressions and casts with the rights of
-- whoever uses the table. So every role that can attach code to it must have those rights already,
-- or must be trusted explicitly. Row security must not hide a row either. These functions only read
-- the catalogue.

-- Returns the role to store as a table's trusted owner: its current owner if `trust_owner` is true,
-- NULL if it is false, and the `earlier` choice if it is NULL.
CREATE OR REPLACE FUNCTION {schema}.choose_trusted_owner(
    source regclass, trust_owner boolean, earlier name
) RETURNS name LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT CASE WHEN trust_owner IS NULL THEN earlier
        WHEN trust_owner THEN pg_get_userbyid(c.relowner) END
    FROM pg_class AS c WHERE c.oid = source
$body$;

-- Lists what reading a table or view can reach: child tables, indexes, constraints, types, casts
-- and functions. for_writes adds triggers, policies, defaults and the tables that foreign keys
-- change. It cannot see what a function's body calls.
CREATE OR REPLACE FUNCTION {schema}.list_reachable(source regclass, for_writes boolean)
RETURNS TABLE (class oid, object oid)
LANGUAGE plpgsql STABLE ROWS 10 SET search_path = pg_catalog, pg_temp SET jit = off
SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    relation       constant pg_catalog.oid := 'pg_class'::regclass;
    part_catalogs  constant pg_catalog.regclass[] :=
        '{pg_class,pg_constraint,pg_statistic_ext,pg_rewrite}';
    write_catalogs constant pg_catalog.regclass[] := '{pg_trigger,pg_policy,pg_attrdef}';
    code_catalogs  constant pg_catalog.regclass[] := '{pg_type,pg_proc,pg_operator}';
BEGIN
    RETURN QUERY WITH RECURSIVE reached (class, object) AS (
        SELECT relation, source::oid
        UNION
        SELECT n.* FROM reached AS r CROSS JOIN LATERAL (
            -- Add the types, functions, operators and relations that the object depends on.
            -- Policies are not followed, because check_row_security checks them.
            SELECT d.refclassid, d.refobjid FROM pg_depend AS d
            WHERE d.classid = r.class AND d.objid = r.object AND r.class <> 'pg_policy'::regclass
                AND (d.refclassid = ANY (code_catalogs) OR d.refclassid = relation
                    AND r.class IN ('pg_rewrite'::regclass, 'pg_type'::regclass))
            UNION ALL
            -- Add the object's own parts, such as a table's indexes and constraints.
            SELECT d.classid, d.objid FROM pg_depend AS d
            WHERE d.refclassid = r.class AND d.refobjid = r.object AND d.deptype IN ('a', 'i')
                AND (d.classid = ANY (part_catalogs)
                    OR for_writes AND d.classid = ANY (write_catalogs))
            UNION ALL
            SELECT relation, i.inhrelid FROM pg_inherits AS i
            WHERE r.class = relation AND i.inhparent = r.object
            UNION ALL
            SELECT k.tableoid, k.oid FROM pg_cast AS k WHERE r.class = 'pg_type'::regclass
                AND k.castsource = r.object AND k.casttarget IN ('json'::regtype, 'text'::regtype)
            UNION ALL
            SELECT relation, k.conrelid FROM pg_trigger AS t
            JOIN pg_constraint AS k ON k.oid = t.tgconstraint AND k.confrelid = t.tgrelid
            WHERE for_writes AND r.class = relation AND t.tgrelid = r.object
                AND (k.confdeltype IN ('c', 'n', 'd') OR k.confupdtype IN ('c', 'n', 'd'))
        ) AS n)
    SELECT r.class, r.object FROM reached AS r;
END
$body$;

-- Returns a message about the first table, type or function that a query on `source` can reach and
-- that an untrusted role owns. Returns NULL if there is none.
CREATE OR REPLACE FUNCTION {schema}.find_untrusted_object(
    source regclass, trusted name[], for_writes boolean
) RETURNS text LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    reached pg_catalog.record;
BEGIN
    FOR reached IN SELECT l.class, l.object, CASE l.class
            WHEN 'pg_class'::regclass THEN (SELECT relowner FROM pg_class WHERE oid = l.object)
            WHEN 'pg_type'::regclass THEN (SELECT typowner FROM pg_type WHERE oid = l.object)
            WHEN 'pg_proc'::regclass THEN (SELECT proowner FROM pg_proc WHERE oid = l.object)
        END AS owner FROM {schema}.list_reachable(source, for_writes) AS l
    LOOP
        IF reached.owner IS NOT NULL AND NOT {schema}.is_trusted_role(reached.owner, trusted) THEN
            RETURN (SELECT format('%s %s belongs to role %s, which could run code with the'
                ' privileges of any role that uses this object',
                o.type, o.identity, reached.owner::regrole)
                FROM pg_identify_object(reached.class, reached.object, 0) AS o);
        END IF;
    END LOOP;
    RETURN NULL;
END
$body$;

-- Refuses a table through which an untrusted role could run code.
CREATE OR REPLACE FUNCTION {schema}.check_table_trust(
    source regclass, trusted name[], for_writes boolean
) RETURNS void LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    problem pg_catalog.text := {schema}.find_untrusted_object(source, trusted, for_writes);
BEGIN
    IF problem IS NOT NULL THEN
        RAISE EXCEPTION 'cannot use %: %', source, problem
            USING ERRCODE = 'insufficient_privilege', HINT = 'Transfer that object to the'
                ' outbox''s owner (ALTER ... OWNER TO). Or pass trust_owner => true to'
                ' adopt_table or setup_feed. The table''s owner then has your privileges and'
                ' those of the relay.';
    END IF;
END
$body$;

-- Returns the view of an adopted table, and the table that it reads, whatever that is called now.
-- Both are NULL if the view was dropped.
CREATE OR REPLACE FUNCTION {schema}.find_adopted(
    outbox text, OUT view regclass, OUT source regclass
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    view := to_regclass(format('%I.%I', {schema_text}, outbox));
    SELECT d.refobjid INTO source FROM pg_depend AS d
    WHERE d.classid = 'pg_rewrite'::regclass AND d.objid = (SELECT r.oid FROM pg_rewrite AS r
            WHERE r.ev_class = view AND r.rulename = '_RETURN')
        AND d.refclassid = 'pg_class'::regclass AND d.refobjid <> view
        AND d.refobjid IS DISTINCT FROM to_regclass(format('%I.%I', {schema_text}, $1 || '_kept'))
        AND d.refobjid IS DISTINCT FROM to_regclass(format('%I.%I', {schema_text}, $1 || '_rows'));
END
$body$;

-- Lists the triggers, rules and policies that a delete can reach: a hash of the definition, a space
-- and the name. It leaves out a partition's copy of a trigger, so new partitions change nothing,
-- and the triggers that keep deleted rows for any outbox of this schema.
CREATE OR REPLACE FUNCTION {schema}.list_hooks(view regclass) RETURNS SETOF text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO'
SET intervalstyle = 'postgres' SET timezone = 'UTC' SET quote_all_identifiers = off AS $body$
    SELECT concat_ws(' ', encode(sha256(convert_to(h.definition, 'UTF8')), 'hex'), o.type,
        o.identity)
    FROM {schema}.list_reachable(view, true) AS l
    CROSS JOIN LATERAL (
        SELECT pg_get_triggerdef(t.oid) FROM pg_trigger AS t
        WHERE t.tableoid = l.class AND t.oid = l.object AND NOT t.tgisinternal AND t.tgparentid = 0
            AND NOT (t.tgqual IS NULL AND EXISTS (SELECT FROM {schema}.adopted AS a WHERE t.tgfoid
                = to_regprocedure(format('%I.%I()', {schema_text}::text, a.outbox || '_keep'))))
        UNION ALL
        SELECT pg_get_ruledef(r.oid) FROM pg_rewrite AS r
        WHERE r.tableoid = l.class AND r.oid = l.object AND r.rulename <> '_RETURN'
        UNION ALL
        SELECT concat(p.polcmd, pg_get_expr(p.polqual, p.polrelid)) FROM pg_policy AS p
        WHERE p.tableoid = l.class AND p.oid = l.object
    ) AS h (definition)
    CROSS JOIN LATERAL pg_identify_object(l.class, l.object, 0) AS o
$body$;

-- Returns a message with a remedy if writing to an adopted table could run an untrusted role's
-- code, or NULL. Checking the owners of functions is not enough: any role with the TRIGGER
-- privilege can put its code into a trigger's WHEN condition.
CREATE OR REPLACE FUNCTION {schema}.find_write_obstacle(outbox text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption {schema}.adopted%ROWTYPE;
    view     pg_catalog.regclass := ({schema}.find_adopted(outbox)).view;
BEGIN
    SELECT * INTO STRICT adoption FROM {schema}.adopted AS k
        WHERE k.outbox = find_write_obstacle.outbox;
    RETURN coalesce(
        {schema}.find_untrusted_object(view, ARRAY[adoption.trusted_owner], true)
            || '; transfer that object to the outbox''s owner (ALTER ... OWNER TO)',
        (SELECT format('%1$s may create triggers on %2$s; run REVOKE TRIGGER ON %2$s FROM %1$s',
                coalesce(nullif(g.grantee, 0)::regrole::text, 'PUBLIC'), c.oid::regclass)
            FROM {schema}.list_reachable(view, true) AS l
            JOIN pg_class AS c ON c.tableoid = l.class AND c.oid = l.object
            CROSS JOIN LATERAL aclexplode(c.relacl) AS g
            WHERE g.privilege_type = 'TRIGGER' AND (g.grantee = 0
                OR NOT {schema}.is_trusted_role(g.grantee, ARRAY[adoption.trusted_owner]))
            LIMIT 1),
        (SELECT format('adopt_table has not accepted %s: it was added or changed after the last'
            ' call; drop that object, or review it and run SELECT %I.adopt_table(%L, %L, %L, %L)',
                string_agg(substring(h FROM ' (.*)'), ', ' ORDER BY h), {schema_text},
                adoption.source, adoption.mapping, adoption.columns::text, adoption.outbox)
            FROM {schema}.list_hooks(view) AS h
            WHERE h <> ALL (adoption.hooks) HAVING count(*) > 0));
END
$body$;

-- Says why retention must not delete the rows of an adopted table, with the remedy. NULL if it may,
-- or if the mapping asks for no deletes.
CREATE OR REPLACE FUNCTION {schema}.find_delete_obstacle(outbox text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption {schema}.adopted%ROWTYPE;
BEGIN
    SELECT * INTO STRICT adoption FROM {schema}.adopted AS k
        WHERE k.outbox = find_delete_obstacle.outbox;
    IF (adoption.mapping->'delete')::boolean IS NOT TRUE THEN
        RETURN NULL;
    END IF;
    RETURN format('deletes from %s are stopped: ', adoption.source)
        || {schema}.find_write_obstacle(outbox);
END
$body$;

-- Returns whether the named policy shows every row to the current role. Its condition must be
-- `true` or `session_user = 'login'`, and no restrictive policy may apply. If `login` is NULL, the
-- condition may name any role. With `deletes`, the policy must also cover DELETE.
CREATE OR REPLACE FUNCTION {schema}.is_full_policy(
    source regclass, policy text, deletes boolean, login name
) RETURNS boolean LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp
SET quote_all_identifiers = off AS $body$
BEGIN
    RETURN (SELECT bool_and(p.polpermissive) AND bool_or(p.polname = policy
            AND (p.polcmd = '*' OR NOT deletes)
            AND pg_get_expr(p.polqual, p.polrelid) IN (SELECT 'true' UNION ALL
                SELECT format('(SESSION_USER = %L::name)', r.rolname) FROM pg_roles AS r
                WHERE login IS NULL OR r.rolname = login))
        FROM pg_policy AS p
        WHERE p.polrelid = source AND (p.polcmd IN ('*', 'r') OR deletes AND p.polcmd = 'd')
            AND EXISTS (SELECT FROM unnest(p.polroles) AS r WHERE r = 0 OR pg_has_role(r, 'USAGE'))
    ) IS TRUE;
END
$body$;

-- Raises PR010 if row security can hide rows of an adopted table. A view reads with the policies of
-- its owner, so this must run as that role: each adopted table has a function NAME_check that does.
CREATE OR REPLACE FUNCTION {schema}.check_row_security(outbox text, login name) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    relations pg_catalog.record := {schema}.find_adopted(outbox);
BEGIN
    IF NOT (SELECT c.relrowsecurity FROM pg_class AS c WHERE c.oid = relations.source) THEN
        RETURN;
    END IF;
    IF (SELECT pg_get_userbyid(c.relowner) FROM pg_class AS c
        WHERE c.oid = relations.view) <> current_user
    THEN
        RAISE EXCEPTION 'cannot check row security on %: its view has a new owner; run ALTER VIEW'
            ' % OWNER TO %', relations.source, relations.view, quote_ident(current_user)
                USING ERRCODE = 'PR010';
    END IF;
    IF row_security_active(relations.source)
        AND NOT (SELECT {schema}.is_full_policy(relations.source,
            a.mapping->>'policy', (a.mapping->'delete')::boolean IS TRUE, login)
        FROM {schema}.adopted AS a WHERE a.outbox = check_row_security.outbox)
    THEN
        RAISE EXCEPTION USING ERRCODE = 'PR010', MESSAGE = format('cannot read %1$s: row security'
            ' can hide events from role %2$I; run ALTER ROLE %2$I BYPASSRLS, or use a policy'
            ' instead. For a policy, run CREATE POLICY postrider ON %1$s TO %2$I USING'
            ' (session_user = %3$L) and call adopt_table with "policy": "postrider" in the'
            ' mapping. No restrictive policy may apply to %2$I',
            relations.source, current_user, 'the_relay_role');
    END IF;
END
$body$;

-- Lists the problems of an adopted table that need action, each with its remedy: row security,
-- changed columns, a dropped table, untrusted owners, missing triggers and stopped deletes. Returns
-- no rows for other outboxes.
CREATE OR REPLACE FUNCTION {schema}.list_adopted_problems(outbox text) RETURNS SETOF text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption    {schema}.adopted%ROWTYPE;
    relations   pg_catalog.record := {schema}.find_adopted(outbox);
    check_error pg_catalog.text;
BEGIN
    SELECT * INTO adoption FROM {schema}.adopted AS k WHERE k.outbox = list_adopted_problems.outbox;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    BEGIN
        EXECUTE format('SELECT %I.%I(NULL::name)', {schema_text}, outbox || '_check');
    EXCEPTION WHEN SQLSTATE 'PR010' THEN
        check_error := SQLERRM;
    END;
    RETURN QUERY SELECT p FROM unnest(ARRAY[check_error,
        {schema}.find_untrusted_object(relations.view, ARRAY[adoption.trusted_owner], false)
            || format(
            '; transfer that object to the outbox''s owner, or trust the table''s owner with the'
                ' relay''s privileges: SELECT %I.adopt_table(%L, %L, %L, %L, trust_owner => true)',
                {schema_text}, adoption.source,
            adoption.mapping, adoption.columns::text, adoption.outbox),
        {schema}.find_keep_problem(outbox), {schema}.find_delete_obstacle(outbox)])
        AS p WHERE p IS NOT NULL;
END
$body$;
