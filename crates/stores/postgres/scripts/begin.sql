-- Installs or upgrades Postrider. An application appends events to a table in its own transactions,
-- and a program called the relay delivers them. The comments use these terms:
--
-- - An outbox is a table of events. NAME stands for its name, as in the function NAME_append.
-- - An adopted table is a table of the application that serves as an outbox.
-- - A tick is a stored snapshot. An event belongs to the first tick that sees it as committed.
-- - The feed is an outbox's events, ordered by tick and then by sequence value (the column seq). It
--   is divided by event key into feed partitions, so that relays can share the work.
-- - A consumer is a named reader of the feed. Its checkpoints store the positions it has reached.
-- - A segment is one of an outbox's 16 table partitions. Retention truncates whole segments.
--
-- Defaults, checks and SQL-standard function bodies resolve names when they are created. This
-- search_path keeps them from binding to another role's objects.
SET LOCAL search_path = pg_catalog, pg_temp;

DO $do$
BEGIN
    CREATE SCHEMA IF NOT EXISTS {schema};
    -- Records the schema versions that have been installed.
    CREATE TABLE IF NOT EXISTS {schema}.migration (
        -- An outbox's name, or the empty string for the objects that all outboxes share.
        part       text    NOT NULL COLLATE "C",
        version    integer NOT NULL,
        applied_at timestamptz NOT NULL DEFAULT clock_timestamp(),
        PRIMARY KEY (part, version)
    );
EXCEPTION WHEN unique_violation OR duplicate_schema OR duplicate_table OR duplicate_object THEN
    -- A concurrent installation has just created the schema or the table.
    NULL;
END
$do$;

-- Lets only one installation or upgrade run at a time. Queries of the table do not wait.
LOCK TABLE {schema}.migration IN SHARE UPDATE EXCLUSIVE MODE;

DO $do$
BEGIN
    PERFORM set_config('postrider.role', current_setting('role'), true);
    -- The application may have functions in this schema too. Remember the existing functions and
    -- their row versions, so that the script's last step can tell which it has created or replaced.
    PERFORM set_config('postrider.routines_before', ARRAY(SELECT p.oid FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text}))::text, true);
    PERFORM set_config('postrider.rows_before', ARRAY(SELECT p.ctid FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text}))::text, true);
END
$do$;
