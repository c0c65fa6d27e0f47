-- Makes an inbox that was installed alone (`init --sql --inbox`) part of a full installation. It
-- locks neither of the inbox's tables, so receivers keep running.
DO $do$
DECLARE
    schema_oid oid := to_regnamespace({schema_ident_text});
    owner      regrole := (SELECT relowner FROM pg_class
        WHERE relnamespace = schema_oid AND relname = 'inbox_cursor_of_a_consumer');
BEGIN
    IF owner IS NULL THEN
        RETURN;
    ELSIF pg_get_userbyid(owner) <> current_user THEN
        RAISE EXCEPTION 'the inbox in schema "%" belongs to role %; connect as that role',
            {schema_text}, owner USING ERRCODE = 'PR007';
    END IF;
    -- postrider.routines_before lists the functions that existed before this script. Remove the
    -- inbox's functions from it, so that the script replaces them and records them as Postrider's.
    PERFORM set_config('postrider.routines_before', ARRAY(SELECT p.oid FROM pg_proc AS p
        WHERE p.oid = ANY (current_setting('postrider.routines_before')::oid[])
            AND NOT (p.proowner = owner AND p.proname IN
                ('first_time', 'prune_inbox', 'read_inbox_cursor', 'save_inbox_cursor')))::text,
        true);
    -- A full installation revokes EXECUTE from PUBLIC. Register the roles that may insert into the
    -- inbox, so that they are granted its functions and keep working.
    INSERT INTO {schema}.role_grant
    SELECT DISTINCT r.rolname, 'inbox', true
    FROM pg_class AS c, aclexplode(c.relacl) AS a, pg_roles AS r
    WHERE c.relnamespace = schema_oid AND c.relname = 'inbox' AND a.privilege_type = 'INSERT'
        AND r.oid = a.grantee AND r.oid <> owner
    UNION
    SELECT 'pg_write_all_data', 'inbox', true FROM pg_auth_members
    WHERE roleid = 'pg_write_all_data'::regrole;
END
$do$;
