-- Least privilege: which role may do what in this schema. Grants are stored, so that they also
-- cover outboxes and functions that are created later.
--
-- A "part" is a named set of privileges: writer, inserter, emitter, reader, relay, documents or
-- inbox. Only the owner may use what no part lists. Nothing here creates a role.

CREATE OR REPLACE FUNCTION {schema}.own_routines() RETURNS TABLE (oid oid, name text)
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT p.oid, p.proname::text FROM pg_proc AS p
    JOIN {schema}.routine AS r ON r.signature = p.oid::regprocedure::text
    WHERE p.pronamespace = to_regnamespace({schema_ident_text})
$body$;

-- Forgets what was dropped: something else may come under the same signature.
CREATE OR REPLACE FUNCTION {schema}.forget_routines() RETURNS void
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
    DELETE FROM {schema}.routine AS r WHERE NOT EXISTS (SELECT FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text})
            AND p.oid::regprocedure::text = r.signature)
$body$;

-- Remembers as ours what this role or this transaction has created here since, and closes it.
CREATE OR REPLACE FUNCTION {schema}.note_routines(before oid[]) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM {schema}.forget_routines();
    INSERT INTO {schema}.routine SELECT p.oid::regprocedure::text FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text}) AND p.oid <> ALL (before)
            AND (pg_get_userbyid(p.proowner) = current_user
                -- After a savepoint, xmin is a later id. Only our own are visible while they run.
                OR CASE WHEN p.oid <> ALL (before) AND age(p.xmin) <= 0 THEN pg_xact_status(
                    (pg_current_xact_id()::text::bigint + age(pg_current_xact_id()::xid)
                        - age(p.xmin))::text::xid8) = 'in progress' END)
        ON CONFLICT DO NOTHING;
    PERFORM {schema}.revoke_defaults(before);
END
$body$;

-- The functions of a part by their names; those of an outbox by what follows its name.
CREATE OR REPLACE FUNCTION {schema}.functions_of(part text, OUT shared text[], OUT of_outbox text[])
LANGUAGE sql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT CASE part
        WHEN 'emitter' THEN ARRAY['emit']
        -- What the outbox's defaults and checks call.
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
            'find_delete_obstacle', 'find_write_obstacle', 'list_adopted_problems', 'guard_column']
        WHEN 'relay' THEN ARRAY['log_table', 'log_numbers', 'find_mapped_columns',
            'check_event_ids', 'remove_expired_documents', 'finish_upgrade', 'find_work',
            'needs_tick', 'can_prune', 'has_expired_documents', 'find_own_relation',
            'count_deletes']
        ELSE '{}' END,
    CASE part
        WHEN 'writer' THEN ARRAY['_append', '_append_one', '_append_all', '_lock_keys', '_lock_all',
            '_append_json', '_append_many', '_appended', '_append_at', '_append_json_at',
            '_append_all_at', '_append_later', '_cancel']
        WHEN 'reader' THEN ARRAY['_tick', '_due', '_ended', '_read', '_place', '_drawing', '_check',
            '_payload', '_row', '_problem', '_move_due']
        WHEN 'relay' THEN ARRAY['_passed', '_forgettable', '_leaf', '_occupied', '_settled',
            '_count', '_next_segment', '_rotate', '_prune', '_empty', '_prunable', '_unaccounted',
            '_ids', '_keys']
        ELSE '{}' END
$body$;

-- What a part may do, each as GRANT and REVOKE take it. A relay is a reader, too.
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
    FROM (
        SELECT g.parts, g.privilege, o.outbox || g.suffix AS name
        FROM {schema}.feed AS o, (VALUES
            ('{inserter}'::text[], '',
                'INSERT (id, key, topic, type, content_type, headers, payload)'),
            ('{inserter}', '_segment', 'SELECT'),
            ('{reader,relay}', '', 'SELECT'),
            ('{reader,relay}', '_tick', 'SELECT'),
            ('{reader,relay}', '_seq', 'SELECT'),
            ('{relay}', '_ring', 'SELECT'),
            ('{relay}', '_segment', 'SELECT'),
            ('{documents}', '_given', 'SELECT')
        ) AS g (parts, suffix, privilege)
        UNION ALL
        SELECT '{relay}', 'SELECT', {schema}.find_own_relation(o.outbox || '_later')
        FROM {schema}.feed AS o WHERE o.outbox NOT IN (SELECT a.outbox FROM {schema}.adopted AS a)
        UNION ALL VALUES
            ('{reader,relay}'::text[], 'SELECT', 'feed'),
            ('{reader,relay}', 'SELECT', 'generation'),
            ('{reader,relay}', 'SELECT', 'migration'),
            ('{reader,relay}', 'SELECT', 'compatibility'),
            ('{reader,relay}', 'SELECT', 'adopted'),
            ('{reader,relay}', 'SELECT', 'table_feed'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'lease'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'relay'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'checkpoint'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'dead_letter'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'sink_rate'),
            ('{relay}', 'SELECT, INSERT, DELETE', 'history'),
            ('{relay}', 'SELECT, INSERT, DELETE', 'log_origin'),
            ('{relay}', 'SELECT', 'rewind'),
            ('{relay}', 'SELECT', 'key_digest'),
            ('{relay}', 'SELECT', 'allowance'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'wal_base'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'wal_after'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'wal_recovery'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'wal_seal'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'change_state'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'change_key'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'change_setup'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'snapshot_request'),
            ('{documents}', 'SELECT, INSERT, UPDATE, DELETE', 'document'),
            ('{documents}', 'USAGE, SELECT', 'document_version'),
            ('{inbox}', 'SELECT, INSERT, DELETE', 'inbox'),
            ('{inbox}', 'SELECT, INSERT, UPDATE, DELETE', 'inbox_cursor')
    ) AS g (parts, privilege, name)
    JOIN pg_class AS c ON c.relnamespace = to_regnamespace({schema_ident_text})
        AND c.relname = g.name AND c.relkind IN ('r', 'p', 'v', 'S')
    -- An adopted table is written by its own name, not through its view.
    WHERE part = ANY (g.parts) AND NOT (part = 'inserter' AND c.relkind = 'v')
$body$;

-- The functions that the owner has given to PUBLIC so that it can write: those that an INSERT
-- calls, and the appends of an outbox into which PUBLIC may insert anyway.
CREATE OR REPLACE FUNCTION {schema}.list_public_routines() RETURNS SETOF oid
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT o.oid FROM {schema}.own_routines() AS o JOIN pg_proc AS p ON p.oid = o.oid
    -- A new function has PostgreSQL's default, which nobody chose.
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

-- Gives all roles what they were granted, also of what has come since, and takes from PUBLIC what
-- PostgreSQL gives it with every new function of ours. Runs at the end of each migration and
-- adoption.
CREATE OR REPLACE FUNCTION {schema}.apply_grants() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    g         {schema}.role_grant%ROWTYPE;
    privilege pg_catalog.text;
    is_copy   boolean := {schema}.has_lost_privileges();
BEGIN
    -- A renamed role has kept its privileges.
    PERFORM {schema}.record_held_parts(array_agg(DISTINCT o.part))
        FROM {schema}.list_orphaned_grants() AS o HAVING count(*) > 0;
    FOR privilege IN SELECT p.oid::regprocedure FROM {schema}.own_routines() AS p
        WHERE has_function_privilege('public', p.oid, 'EXECUTE')
            AND p.oid NOT IN (SELECT {schema}.list_public_routines())
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', privilege);
    END LOOP;
    -- A role without any right here was dropped. A new role of that name must not get its parts.
    -- In a copy without privileges, every role that exists gets them again.
    DELETE FROM {schema}.role_grant AS r
        WHERE r.role IN (SELECT o.role FROM {schema}.list_orphaned_grants() AS o)
            AND NOT (is_copy AND to_regrole(quote_ident(r.role)) IS NOT NULL);
    FOR g IN SELECT * FROM {schema}.role_grant LOOP
        FOR privilege IN SELECT * FROM {schema}.privileges_of(g.part) LOOP
            EXECUTE format('GRANT %s TO %I', privilege, g.role);
        END LOOP;
    END LOOP;
END
$body$;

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

-- Takes a part back; what other parts of the role need stays.
CREATE OR REPLACE FUNCTION {schema}.revoke_part(role text, part text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    privilege pg_catalog.text;
    let_in    boolean;
BEGIN
    -- A role that is no writer any more must not write by other means.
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
    FOREACH part IN ARRAY
        ARRAY['writer', 'inserter', 'emitter', 'reader', 'relay', 'documents', 'inbox']
    LOOP
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text} || '.grant_' || part
            || '(role text) RETURNS void LANGUAGE sql VOLATILE RETURN '
            || {schema_ident_text} || '.grant_part(role, ' || quote_literal(part) || ')';
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text} || '.revoke_' || part
            || '(role text) RETURNS void LANGUAGE sql VOLATILE RETURN '
            || {schema_ident_text} || '.revoke_part(role, ' || quote_literal(part) || ')';
    END LOOP;
END
$do$;

-- The role that called a SECURITY DEFINER function: the one set by SET ROLE, or the login role.
CREATE OR REPLACE FUNCTION {schema}.calling_role() RETURNS text LANGUAGE sql STABLE
RETURN coalesce(nullif(current_setting('role'), 'none'), session_user::text);
