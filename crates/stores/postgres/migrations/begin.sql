-- Begins an upgrade. Defaults, checks and SQL-standard bodies resolve their names now, for good.
SET LOCAL search_path = pg_catalog, pg_temp;

DO $do$
BEGIN
    CREATE SCHEMA IF NOT EXISTS {schema};
    CREATE TABLE IF NOT EXISTS {schema}.migration (
        -- An outbox's name, or empty for what all outboxes share.
        part       text    NOT NULL COLLATE "C",
        version    integer NOT NULL,
        applied_at timestamptz NOT NULL DEFAULT clock_timestamp(),
        PRIMARY KEY (part, version)
    );
EXCEPTION WHEN unique_violation OR duplicate_schema OR duplicate_table OR duplicate_object THEN
    -- Another session has just created them and committed.
    NULL;
END
$do$;

-- One upgrade at a time. Readers of the versions do not wait.
LOCK TABLE {schema}.migration IN SHARE UPDATE EXCLUSIVE MODE;

DO $do$
BEGIN
    PERFORM set_config('postrider.role', current_setting('role'), true);
    -- Others may keep routines in this schema, too.
    PERFORM set_config('postrider.routines_before', ARRAY(SELECT p.oid FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text}))::text, true);
    PERFORM set_config('postrider.rows_before', ARRAY(SELECT p.ctid FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text}))::text, true);
END
$do$;
