-- Takes over an inbox that `init --sql --inbox` made. It locks neither of its tables.
DO $do$
DECLARE
    home  oid := to_regnamespace({schema_ident_text});
    owner regrole := (SELECT relowner FROM pg_class
        WHERE relnamespace = home AND relname = 'inbox_cursor_of_a_consumer');
BEGIN
    IF owner IS NULL THEN
        RETURN;
    ELSIF pg_get_userbyid(owner) <> current_user THEN
        RAISE EXCEPTION 'the inbox in schema "%" belongs to role %; connect as that role',
            {schema_text}, owner USING ERRCODE = 'PR007';
    END IF;
    -- Its functions count as new, so that the upgrade replaces them and records them as ours.
    PERFORM set_config('postrider.routines_before', ARRAY(SELECT p.oid FROM pg_proc AS p
        WHERE p.oid = ANY (current_setting('postrider.routines_before')::oid[])
            AND NOT (p.proowner = owner AND p.proname IN
                ('first_time', 'prune_inbox', 'read_inbox_cursor', 'save_inbox_cursor')))::text,
        true);
    -- PUBLIC is about to lose these functions, so the roles that use the inbox get them.
    INSERT INTO {schema}.role_grant
    SELECT DISTINCT r.rolname, 'inbox', true
    FROM pg_class AS c, aclexplode(c.relacl) AS a, pg_roles AS r
    WHERE c.relnamespace = home AND c.relname = 'inbox' AND a.privilege_type = 'INSERT'
        AND r.oid = a.grantee AND r.oid <> owner
    UNION
    SELECT 'pg_write_all_data', 'inbox', true FROM pg_auth_members
    WHERE roleid = 'pg_write_all_data'::regrole;
END
$do$;
