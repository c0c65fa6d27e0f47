-- Reads the cluster's system identifier and timeline. A managed service may at any time revoke the
-- PostgreSQL functions that report them, or make those functions fail.
--
-- Invariant: only these two wrappers call those functions. A restore is detected even if they fail:
-- see copies.sql.

-- Returns the cluster's system identifier, or -1 if it is unavailable. SECURITY DEFINER gives all
-- roles the same answer, which matters because a changed identifier is treated as a restore.
CREATE OR REPLACE FUNCTION {schema}.read_system_id() RETURNS bigint
LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN coalesce((pg_control_system()).system_identifier, -1);
EXCEPTION WHEN OTHERS THEN
    RETURN -1;
END
$body$;

-- Returns the current WAL timeline as eight hexadecimal digits, or NULL if it is unavailable.
CREATE OR REPLACE FUNCTION {schema}.read_timeline() RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN left(pg_walfile_name(pg_current_wal_lsn()), 8);
EXCEPTION WHEN OTHERS THEN
    RETURN NULL;
END
$body$;
