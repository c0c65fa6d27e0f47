-- Revokes the privileges that ALTER DEFAULT PRIVILEGES grants on Postrider's new objects. SELECT
-- stays, because pg_dump fails if its role cannot read every table.
--
-- Invariant: a role that got such privileges in an earlier installation keeps them until the owner
-- calls revoke_ungranted, because an application may depend on them.

-- Lists Postrider's tables, sequences and functions, named as GRANT expects. `is_new` says whether
-- this transaction created the object. `routines_before` lists the functions that existed earlier.
CREATE OR REPLACE FUNCTION {schema}.list_own_objects(routines_before oid[] DEFAULT '{}')
RETURNS TABLE (name text, acl aclitem[], owner oid, is_new boolean)
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    -- An object's age is taken from its pg_depend row, because GRANT rewrites its pg_class row.
    -- CREATE OR REPLACE FUNCTION rewrites even the pg_depend row, so routines_before is needed too.
    SELECT o.name, o.acl, o.owner,
        o.oid <> ALL (routines_before) AND {schema}.is_own_version(d.xmin)
    FROM (
        SELECT 'FUNCTION ' || p.oid::regprocedure, p.proacl, p.proowner, p.tableoid, p.oid
        FROM {schema}.own_routines() AS r JOIN pg_proc AS p ON p.oid = r.oid
        UNION ALL
        SELECT CASE c.relkind WHEN 'S' THEN 'SEQUENCE ' ELSE 'TABLE ' END || c.oid::regclass,
            c.relacl, c.relowner, c.tableoid, c.oid
        FROM pg_class AS c
        WHERE c.relnamespace = to_regnamespace({schema_ident_text})
            AND c.relname IN (SELECT t.name FROM {schema}.list_own_tables() AS t)
    ) AS o (name, acl, owner, catalogue, oid)
    JOIN pg_depend AS d ON (d.classid, d.objid) = (o.catalogue, o.oid)
        AND d.refclassid = 'pg_namespace'::regclass
$body$;

-- Revokes default privileges, except SELECT, from the objects that this transaction has created. It
-- spares roles that already had privileges on the table `routine` or on apply_grants. Postrider
-- never grants those, so such a role got default privileges in an earlier installation.
CREATE OR REPLACE FUNCTION {schema}.revoke_defaults(routines_before oid[]) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    statement pg_catalog.text;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_default_acl) THEN
        RETURN;
    END IF;
    FOR statement IN
        WITH held AS (
            SELECT DISTINCT o.name, o.is_new, a.grantee, a.privilege_type
            FROM {schema}.list_own_objects(routines_before) AS o, aclexplode(o.acl) AS a
            WHERE a.grantee <> o.owner AND a.privilege_type <> 'SELECT' AND a.grantee IN (
                SELECT (aclexplode(d.defaclacl)).grantee FROM pg_default_acl AS d
                WHERE d.defaclrole = o.owner
                    AND d.defaclnamespace IN (0, to_regnamespace({schema_ident_text}))))
        SELECT format('REVOKE %s ON %s FROM %s', h.privilege_type, h.name, CASE h.grantee
            WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(h.grantee)) END)
        FROM held AS h WHERE h.is_new AND h.grantee NOT IN (SELECT e.grantee FROM held AS e
            WHERE NOT e.is_new AND e.name IN (
                'TABLE ' || ({schema_ident_text} || '.routine')::regclass,
                'FUNCTION ' || ({schema_ident_text} || '.apply_grants()')::regprocedure))
    LOOP
        EXECUTE statement;
    END LOOP;
END
$body$;

-- Takes from a role all privileges on Postrider's tables and functions, except those that
-- `grant_writer` and the like gave it. Pass 'public' for PUBLIC. Call it as the schema's owner.
CREATE OR REPLACE FUNCTION {schema}.revoke_ungranted(role text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    name pg_catalog.text;
BEGIN
    FOR name IN SELECT o.name FROM {schema}.list_own_objects() AS o
        WHERE pg_get_userbyid(o.owner) <> role
    LOOP
        EXECUTE format('REVOKE ALL ON %s FROM %I', name, role);
    END LOOP;
    FOR name IN SELECT {schema}.privileges_of(g.part) FROM {schema}.role_grant AS g
        WHERE g.role = revoke_ungranted.role
    LOOP
        EXECUTE format('GRANT %s TO %I', name, role);
    END LOOP;
END
$body$;
