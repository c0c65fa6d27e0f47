-- What the relays of schema version 23 need, so that they can run during a rolling upgrade.

-- Does nothing. Those relays look this function up before they move events for later, and report
-- an error if it is missing.
CREATE OR REPLACE FUNCTION {schema}.finish_upgrade() RETURNS void
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$ $body$;
