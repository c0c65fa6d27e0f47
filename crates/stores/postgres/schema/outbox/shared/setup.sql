-- Keeps a copy of Postrider's configuration rows in the body of the function saved_setup(). A
-- schema-only dump and TRUNCATE lose rows but keep functions, so `postrider init` can restore the
-- rows from it. The copy omits outbox identities and grants, which differ between databases.
--
-- Invariant: every change of the configuration calls save_setup, except a removal. An entry of the
-- copy is therefore valid only while the objects that it describes exist.

-- Creates saved_setup(), which returns NULL until a copy is saved. An upgrade keeps its body.
DO $do$
BEGIN
    EXECUTE format('CREATE OR REPLACE FUNCTION %s.saved_setup() RETURNS jsonb LANGUAGE sql STABLE'
        ' SET search_path = pg_catalog, pg_temp AS %L', {schema_ident_text},
        coalesce((SELECT p.prosrc FROM pg_proc AS p
            WHERE p.oid = to_regprocedure({schema_ident_text} || '.saved_setup()')
                AND pg_get_userbyid(p.proowner) = current_user), 'SELECT NULL::jsonb'));
END
$do$;

-- Returns the current configuration rows as JSON, in the form that saved_setup() stores.
CREATE OR REPLACE FUNCTION {schema}.describe_setup() RETURNS jsonb
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    setup pg_catalog.jsonb;
BEGIN
    setup := jsonb_build_object(
        'version', (SELECT max(m.version) FROM {schema}.migration AS m WHERE m.part = ''),
        'compatibility', ARRAY(SELECT c FROM {schema}.compatibility AS c ORDER BY c.version),
        'partitions', (SELECT jsonb_object_agg(g.outbox, g.partitions ORDER BY g.number)
            FROM {schema}.generation AS g));
    IF {schema}.has_all_features() THEN
        setup := setup || {schema}.hook_describe_setup();
    END IF;
    RETURN setup;
END
$body$;

-- Returns whether the configuration rows were lost, as after TRUNCATE or a schema-only restore.
CREATE OR REPLACE FUNCTION {schema}.is_emptied() RETURNS boolean
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT NOT EXISTS (SELECT FROM {schema}.feed) OR NOT EXISTS (SELECT FROM {schema}.migration)
$body$;

-- Rewrites saved_setup() if the configuration has changed. Its lock serializes concurrent callers,
-- and blocks neither appends nor relays.
CREATE OR REPLACE FUNCTION {schema}.save_setup() RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF {schema}.is_emptied() OR {schema}.describe_setup() = {schema}.saved_setup() THEN
        RETURN;
    END IF;
    LOCK TABLE {schema}.migration IN SHARE UPDATE EXCLUSIVE MODE;
    EXECUTE format('CREATE OR REPLACE FUNCTION %s.saved_setup() RETURNS jsonb LANGUAGE sql STABLE'
        ' SET search_path = pg_catalog, pg_temp AS %L', {schema_ident_text},
        format('SELECT %L::jsonb', {schema}.describe_setup()));
END
$body$;
