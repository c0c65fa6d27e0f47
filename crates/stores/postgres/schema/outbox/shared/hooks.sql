-- Lets the outbox's functions use optional features, which `init --outbox-only` does not install.
--
-- Invariant: the outbox calls an optional feature only through a hook, after checking that the
-- feature is installed. The hooks are the functions with "hook_" in their names, and three that
-- keep older names: NAME_append_all_at, has_expired_documents and renew_event_ids. The inbox can
-- be installed alone, so reset_for_tests looks for its tables instead.

-- Returns whether the optional features are installed. It looks for one of their tables in the
-- system catalogue, so it also works after a restore without data.
CREATE OR REPLACE FUNCTION {schema}.has_all_features() RETURNS boolean LANGUAGE sql STABLE
RETURN to_regclass({schema_ident_text} || '.wal_seal') IS NOT NULL;

-- Returns whether the owner has called `allow` to turn off the safety check `what` for this outbox.
CREATE OR REPLACE FUNCTION {schema}.is_allowed(outbox text, what text) RETURNS boolean
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF {schema}.has_all_features() THEN
        RETURN {schema}.hook_is_allowed(outbox, what);
    END IF;
    RETURN false;
END
$body$;
