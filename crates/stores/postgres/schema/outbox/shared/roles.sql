-- Grants each role only the privileges that its task needs. Grants are recorded in the table
-- role_grant, so that they can be extended to outboxes and functions that are created later.
--
-- Privileges are granted in named sets: writer, inserter, emitter, reader, relay, documents and
-- inbox. Parameters and columns called `part` hold the name of such a privilege set. Only the owner
-- may use an object that is in no set. Nothing here creates a role.

-- Returns whether a role is a superuser, a member of the role that owns Postrider's tables, or a
-- member of a role in `trusted`.
CREATE OR REPLACE FUNCTION {schema}.is_trusted_role(role oid, trusted name[]) RETURNS boolean
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN pg_has_role(role, (SELECT c.relowner FROM pg_class AS c
            WHERE c.oid = format('%I.feed', {schema_text})::regclass), 'MEMBER')
        OR EXISTS (SELECT FROM pg_roles AS r
            WHERE r.rolname = ANY (trusted) AND pg_has_role(role, r.oid, 'MEMBER'));
END
$body$;

-- Lists Postrider's functions, leaving out any that the application keeps in the same schema.
CREATE OR REPLACE FUNCTION {schema}.own_routines() RETURNS TABLE (oid oid, name text)
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT p.oid, p.proname::text FROM pg_proc AS p
    JOIN {schema}.routine AS r ON r.signature = p.oid::regprocedure::text
    WHERE p.pronamespace = to_regnamespace({schema_ident_text})
$body$;

-- Removes dropped functions from the table `routine`. Otherwise a function that the application
-- later creates with the same signature would count as Postrider's.
CREATE OR REPLACE FUNCTION {schema}.forget_routines() RETURNS void
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
    DELETE FROM {schema}.routine AS r WHERE NOT EXISTS (SELECT FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text})
            AND p.oid::regprocedure::text = r.signature)
$body$;

-- Records as Postrider's the functions that this role or transaction has added to the schema, and
-- revokes default privileges from new objects. `before` lists the functions that existed earlier.
CREATE OR REPLACE FUNCTION {schema}.note_routines(before oid[]) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM {schema}.forget_routines();
    INSERT INTO {schema}.routine SELECT p.oid::regprocedure::text FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text}) AND p.oid <> ALL (before)
            AND (pg_get_userbyid(p.proowner) = current_user OR {schema}.is_own_version(p.xmin))
        ON CONFLICT DO NOTHING;
    PERFORM {schema}.revoke_defaults(before);
END
$body$;

-- Returns the functions that a privilege set may execute. `shared` has full names. `of_outbox` has
-- the suffixes that follow an outbox's name.
CREATE OR REPLACE FUNCTION {schema}.functions_of(part text, OUT shared text[], OUT of_outbox text[])
LANGUAGE sql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT CASE part
        WHEN 'emitter' THEN ARRAY['emit']
        -- A plain INSERT calls these functions through the outbox's defaults and checks.
        WHEN 'inserter' THEN ARRAY['uuid7', 'headers_allowed']
        WHEN 'writer' THEN ARRAY['append', 'uuid7', 'headers_allowed', 'append_change',
            'lock_feed', 'next_ulid', 'ulid_plus', 'ulid_text', 'ulid_of_text', 'ulid_time',
            'position_text', 'position_bits', 'partition_of', 'check_settings', 'setting_ms',
            'append_json', 'appended', 'append_at', 'append_json_at', 'cancel']
        WHEN 'inbox' THEN ARRAY['first_time', 'prune_inbox', 'read_inbox_cursor',
            'save_inbox_cursor']
        WHEN 'reader' THEN ARRAY['tick', 'head', 'position_at', 'read_feed', 'partitions',
            'outboxes', 'successors', 'generation_of', 'known_outbox', 'position_halves',
            'position_bits', 'position_text', 'payload_text', 'partition_of', 'adopted_warnings',
            'check_settings', 'setting_ms', 'ulid_text', 'ulid_of_text', 'ulid_time',
            'read_system_id',
            'describe_holder', 'list_column_warnings', 'has_session_text', 'is_from_version_12',
            'read_table_feed', 'known_table_feed', 'primary_key_of', 'row_with_key',
            'table_feed_warnings', 'heirs_without_feed', 'is_trusted_role', 'list_reachable',
            'find_untrusted_object', 'check_table_trust', 'find_adopted', 'list_hooks',
            'find_delete_obstacle', 'find_write_obstacle', 'list_adopted_problems', 'guard_column',
            'restore_unmapped_row', 'find_keep_problem', 'list_keep_triggers', 'list_adopted_parts',
            'reads_kept_rows', 'has_view_dependency']
        WHEN 'relay' THEN ARRAY['log_table', 'log_numbers', 'find_mapped_columns',
            'check_event_ids', 'remove_expired_documents', 'finish_upgrade', 'find_work',
            'needs_tick', 'can_prune', 'has_expired_documents', 'find_own_relation',
            'has_all_features', 'hook_find_due_ms', 'hook_list_log_bases']
        ELSE '{}' END,
    CASE part
        WHEN 'writer' THEN ARRAY['_append', '_append_one', '_append_all', '_lock_keys', '_lock_all',
            '_append_json', '_append_many', '_appended', '_append_at', '_append_json_at',
            '_append_all_at', '_append_later', '_cancel']
        WHEN 'reader' THEN ARRAY['_tick', '_due', '_ended', '_read', '_place', '_drawing', '_check',
            '_payload', '_row', '_row_xid', '_row_seq', '_uuid', '_problem', '_move_due']
        WHEN 'relay' THEN ARRAY['_passed', '_forgettable', '_leaf', '_occupied', '_settled',
            '_count', '_next_segment', '_rotate', '_prune', '_empty', '_prunable', '_unaccounted',
            '_ids', '_keys']
        ELSE '{}' END
$body$;

-- Lists Postrider's tables, views and sequences, each with a privilege and the privilege sets that
-- include it. `parts` is empty for an object that only the owner may use.
CREATE OR REPLACE FUNCTION {schema}.list_own_tables()
RETURNS TABLE (parts text[], privilege text, name text)
LANGUAGE plpgsql STABLE ROWS 80 SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN QUERY SELECT g.parts, g.privilege, unnest(g.names) FROM (VALUES
        ('{reader,relay}'::text[], 'SELECT',
            ARRAY['feed', 'generation', 'migration', 'compatibility']),
        ('{relay}', 'SELECT, INSERT, UPDATE, DELETE',
            ARRAY['lease', 'relay', 'relay_record', 'checkpoint', 'dead_letter', 'sink_rate']),
        ('{relay}', 'SELECT, INSERT, DELETE', ARRAY['history']),
        ('{relay}', 'SELECT', ARRAY['rewind']),
        ('{}', NULL, ARRAY['dead_letter_number_seq', 'key_lock', 'role_grant', 'routine'])
    ) AS g (parts, privilege, names);
    RETURN QUERY SELECT g.parts, g.privilege, f.outbox || unnest(g.suffixes) FROM (VALUES
        ('{reader,relay}'::text[], 'SELECT', ARRAY['', '_tick']),
        ('{}', NULL, ARRAY['_tick_lock', '_prune_lock'])
    ) AS g (parts, privilege, suffixes), {schema}.feed AS f;
    -- The following entries apply only to outboxes whose partitioned table Postrider created, and
    -- not to application tables adopted as outboxes.
    RETURN QUERY SELECT g.parts, g.privilege, f.outbox || unnest(g.suffixes) FROM (VALUES
        ('{inserter}'::text[], 'INSERT (id, key, topic, type, content_type, headers, payload)',
            ARRAY['']),
        ('{reader,relay}', 'SELECT', ARRAY['_seq']),
        ('{inserter,relay}', 'SELECT', ARRAY['_segment']),
        ('{relay}', 'SELECT', ARRAY['_ring']),
        ('{documents}', 'SELECT', ARRAY['_given']),
        ('{}', NULL, ARRAY(SELECT '_s' || segment FROM generate_series(0, 15) AS segment))
    ) AS g (parts, privilege, suffixes), {schema}.feed AS f
    JOIN pg_class AS c ON c.relname = f.outbox::name AND c.relkind = 'p'
        AND c.relnamespace = to_regnamespace({schema_ident_text});
    IF {schema}.has_all_features() THEN
        RETURN QUERY SELECT * FROM {schema}.hook_list_tables();
    END IF;
END
$body$;

-- Lists the privileges of a set as clauses for GRANT or REVOKE. The set relay includes reader.
CREATE OR REPLACE FUNCTION {schema}.privileges_of(part text) RETURNS SETOF text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT 'USAGE ON SCHEMA ' || {schema_ident_text}
    UNION ALL
    SELECT 'EXECUTE ON FUNCTION ' || p.oid::regprocedure
    FROM unnest(CASE part WHEN 'relay' THEN ARRAY['reader', 'relay'] ELSE ARRAY[part] END)
        AS n (part)
    CROSS JOIN LATERAL {schema}.functions_of(n.part) AS f
    JOIN {schema}.own_routines() AS p ON p.name = ANY (f.shared)
        OR EXISTS (SELECT FROM {schema}.feed AS o, unnest(f.of_outbox) AS s (suffix)
            WHERE p.name = o.outbox || s.suffix)
    UNION ALL
    SELECT g.privilege || ' ON ' || CASE c.relkind WHEN 'S' THEN 'SEQUENCE ' ELSE 'TABLE ' END
        || c.oid::regclass
    FROM {schema}.list_own_tables() AS g
    JOIN pg_class AS c ON c.relnamespace = to_regnamespace({schema_ident_text})
        AND c.relname = g.name AND c.relkind IN ('r', 'p', 'v', 'S')
    WHERE part = ANY (g.parts)
$body$;

-- Lists the functions on which PUBLIC may keep EXECUTE, if the owner has granted it. These are the
-- functions that a plain INSERT calls, and the append functions of any outbox into which PUBLIC may
-- insert anyway.
CREATE OR REPLACE FUNCTION {schema}.list_public_routines() RETURNS SETOF oid
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT o.oid FROM {schema}.own_routines() AS o JOIN pg_proc AS p ON p.oid = o.oid
    -- Exclude new functions: PUBLIC can execute those by default, and not by the owner's choice.
    WHERE p.proacl IS NOT NULL AND (p.oid = ANY (
            nullif(current_setting('postrider.routines_before', true), '')::oid[])) IS NOT FALSE
        AND (o.name IN (SELECT unnest(f.shared) FROM {schema}.functions_of('inserter') AS f)
            OR EXISTS (SELECT FROM pg_class AS c, {schema}.functions_of('writer') AS f,
                    unnest(f.of_outbox) AS s (suffix)
                WHERE c.relnamespace = p.pronamespace AND c.relkind = 'p'
                    AND (o.name = c.relname || s.suffix
                        OR o.name = 'append' AND c.relname = 'outbox')
                    AND has_any_column_privilege('public', c.oid, 'INSERT')))
$body$;

-- Returns whether the privileges are back at PostgreSQL's defaults, as after pg_restore --no-acl.
CREATE OR REPLACE FUNCTION {schema}.has_lost_privileges() RETURNS boolean
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT has_function_privilege('public', {schema_ident_text} || '.apply_grants()', 'EXECUTE')
        OR EXISTS (SELECT FROM pg_namespace AS n, {schema}.role_grant AS g
            JOIN pg_roles AS r ON r.rolname = g.role
            WHERE n.oid = to_regnamespace({schema_ident_text}) AND n.nspacl IS NULL)
$body$;

-- Lists the recorded grants whose role name has no privilege on any object in this schema. That
-- happens when the role is dropped or renamed.
CREATE OR REPLACE FUNCTION {schema}.list_orphaned_grants() RETURNS SETOF {schema}.role_grant
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT r.* FROM {schema}.role_grant AS r WHERE r.role NOT IN (
        SELECT pg_get_userbyid(a.grantee) FROM (
            SELECT p.pronamespace, p.proacl FROM pg_proc AS p
            UNION ALL SELECT c.relnamespace, c.relacl FROM pg_class AS c
        ) AS o (namespace, acl), aclexplode(o.acl) AS a
        WHERE o.namespace = to_regnamespace({schema_ident_text}))
$body$;

-- Adds a row to role_grant for each role that already holds all privileges of a set in `parts`.
-- This recovers lost records without giving a role more access to existing objects.
CREATE OR REPLACE FUNCTION {schema}.record_held_parts(parts text[]) RETURNS void
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp SET jit = off AS $body$
    WITH needed AS MATERIALIZED (
        SELECT n.part, m[2] AS kind, split_part(m[1], ' (', 1) AS privileges, o.acls
        FROM unnest(parts) AS n (part), {schema}.privileges_of(n.part) AS p,
            regexp_match(p, '^([A-Za-z_,() ]+?) ON (FUNCTION|TABLE|SEQUENCE) (.*)$') AS m,
            -- Ignore objects that were just created, because no role has privileges on them yet.
            LATERAL (SELECT f.proacl FROM pg_proc AS f WHERE f.proacl IS NOT NULL
                    AND f.oid = CASE m[2] WHEN 'FUNCTION' THEN to_regprocedure(m[3]) END
                UNION ALL
                SELECT c.relacl || ARRAY(SELECT unnest(a.attacl) FROM pg_attribute AS a
                    WHERE a.attrelid = c.oid AND n.part = 'inserter')
                FROM pg_class AS c
                WHERE (c.relacl IS NOT NULL OR NOT {schema}.is_own_version(c.xmin))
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

-- Grants every role the privileges of its recorded sets, including those on new objects. It also
-- revokes the EXECUTE privilege that PostgreSQL gives PUBLIC on Postrider's new functions. It runs
-- after each installation, upgrade, and adoption of a table.
CREATE OR REPLACE FUNCTION {schema}.apply_grants() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    recorded    {schema}.role_grant%ROWTYPE;
    privilege   pg_catalog.text;
    is_restored boolean := {schema}.has_lost_privileges();
BEGIN
    -- A renamed role keeps its privileges, so record its grants again under its new name.
    PERFORM {schema}.record_held_parts(array_agg(DISTINCT o.part))
        FROM {schema}.list_orphaned_grants() AS o HAVING count(*) > 0;
    FOR privilege IN SELECT p.oid::regprocedure FROM {schema}.own_routines() AS p
        WHERE has_function_privilege('public', p.oid, 'EXECUTE')
            AND p.oid NOT IN (SELECT {schema}.list_public_routines())
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', privilege);
    END LOOP;
    -- Forget the grants of dropped roles, so that a new role of the same name does not inherit
    -- them. After a restore without privileges all roles look dropped, so keep those that exist.
    DELETE FROM {schema}.role_grant AS r
        WHERE r.role IN (SELECT o.role FROM {schema}.list_orphaned_grants() AS o)
            AND NOT (is_restored AND to_regrole(quote_ident(r.role)) IS NOT NULL);
    FOR recorded IN SELECT * FROM {schema}.role_grant LOOP
        FOR privilege IN SELECT * FROM {schema}.privileges_of(recorded.part) LOOP
            EXECUTE format('GRANT %s TO %I', privilege, recorded.role);
        END LOOP;
    END LOOP;
END
$body$;

-- Grants a privilege set to a role, and records the grant.
CREATE OR REPLACE FUNCTION {schema}.grant_part(role text, part text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    privilege pg_catalog.text;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_roles AS r WHERE r.rolname = role) THEN
        RAISE EXCEPTION 'there is no role "%"', role USING ERRCODE = 'undefined_object',
            HINT = 'Create it first with CREATE ROLE … LOGIN. The name is case-sensitive.';
    END IF;
    PERFORM {schema}.apply_grants();
    INSERT INTO {schema}.role_grant AS g VALUES (role, part, coalesce(
            (SELECT bool_and(o.let_in) FROM {schema}.role_grant AS o
                WHERE o.role = grant_part.role),
            EXISTS (SELECT FROM pg_namespace AS n, aclexplode(n.nspacl) AS a, pg_roles AS r
                WHERE n.oid = to_regnamespace({schema_ident_text}) AND r.rolname = grant_part.role
                    AND a.grantee = r.oid AND a.privilege_type = 'USAGE')))
        ON CONFLICT DO NOTHING;
    FOR privilege IN SELECT * FROM {schema}.privileges_of(part) LOOP
        EXECUTE format('GRANT %s TO %I', privilege, role);
    END LOOP;
END
$body$;

-- Revokes a privilege set from a role, except for the privileges that the role's other sets need.
CREATE OR REPLACE FUNCTION {schema}.revoke_part(role text, part text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    privilege pg_catalog.text;
    let_in    boolean;
BEGIN
    -- Revoking writer also revokes inserter, or the role could still write with a plain INSERT.
    PERFORM {schema}.revoke_part(g.role, g.part) FROM {schema}.role_grant AS g
        WHERE g.role = revoke_part.role AND g.part = 'inserter' AND revoke_part.part = 'writer';
    DELETE FROM {schema}.role_grant AS g WHERE g.role = revoke_part.role
        AND g.part = revoke_part.part RETURNING g.let_in INTO let_in;
    IF EXISTS (SELECT FROM pg_roles AS r WHERE r.rolname = revoke_part.role) THEN
        FOR privilege IN SELECT p FROM {schema}.privileges_of(part) AS p
            WHERE NOT (let_in AND p LIKE 'USAGE ON SCHEMA %')
            EXCEPT SELECT {schema}.privileges_of(g.part) FROM {schema}.role_grant AS g
            WHERE g.role = revoke_part.role
        LOOP
            EXECUTE format('REVOKE %s FROM %I', privilege, role);
        END LOOP;
    END IF;
    PERFORM {schema}.apply_grants();
END
$body$;

-- grant_writer(role), grant_inserter(role), grant_emitter(role), grant_reader(role),
-- grant_relay(role), grant_documents(role), grant_inbox(role)
--
-- Each gives an existing role the privileges for one task. The grant also covers outboxes and
-- functions that are created later. Call them as the schema's owner. The role name is
-- case-sensitive.
--
-- - `grant_writer`: append and cancel events, and read only those of its open transaction.
-- - `grant_inserter`: write events with a plain `INSERT`, which locks no key and checks no id.
-- - `grant_emitter`: call `emit`.
-- - `grant_reader`: read the feeds.
-- - `grant_relay`: read the feeds, keep leases, checkpoints and dead letters, and run retention.
-- - `grant_documents`: read and write the table `document`.
-- - `grant_inbox`: use the tables `inbox` and `inbox_cursor`, and call their functions.
--
-- `revoke_writer(role)`, `revoke_emitter(role)` and so on take a grant back. The role keeps the
-- privileges that its other grants need. `revoke_writer` also takes `grant_inserter` back.
--
-- Errors: undefined_object (42704) if the role of a grant does not exist.
DO $do$
DECLARE
    part pg_catalog.text;
BEGIN
    FOREACH part IN ARRAY ARRAY['writer', 'inserter', 'reader', 'relay'] LOOP
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text} || '.grant_' || part
            || '(role text) RETURNS void LANGUAGE sql VOLATILE RETURN '
            || {schema_ident_text} || '.grant_part(role, ' || quote_literal(part) || ')';
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text} || '.revoke_' || part
            || '(role text) RETURNS void LANGUAGE sql VOLATILE RETURN '
            || {schema_ident_text} || '.revoke_part(role, ' || quote_literal(part) || ')';
    END LOOP;
END
$do$;

-- Returns the role that called a SECURITY DEFINER function: that of SET ROLE, or the login role.
CREATE OR REPLACE FUNCTION {schema}.calling_role() RETURNS text LANGUAGE sql STABLE
RETURN coalesce(nullif(current_setting('role'), 'none'), session_user::text);
