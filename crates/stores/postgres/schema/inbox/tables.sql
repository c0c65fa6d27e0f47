-- The tables of the inbox, with which a receiver recognises events that it has already handled.
--
-- They may exist already, from `init --sql --inbox`. CREATE INDEX IF NOT EXISTS would lock an inbox
-- that is in use, so the block checks the catalogue instead.

DO $do$
BEGIN
    IF to_regclass({schema_ident_text} || '.inbox_cursor_of_a_consumer') IS NOT NULL THEN
        RETURN;
    END IF;
    -- One row for each event that a consumer has handled.
    CREATE TABLE {schema}.inbox (
        consumer text        NOT NULL COLLATE "C",
        id       uuid        NOT NULL,
        seen_at  timestamptz NOT NULL DEFAULT clock_timestamp(),
        PRIMARY KEY (consumer, id)
    );
    CREATE INDEX inbox_seen ON {schema}.inbox (consumer, seen_at);
    -- How far each consumer has read, if it fetches its events over HTTP.
    CREATE TABLE {schema}.inbox_cursor (
        consumer    text NOT NULL COLLATE "C",
        feed_cursor text NOT NULL COLLATE "C",
        -- Installations look for this name to tell Postrider's inbox from an application's table.
        CONSTRAINT inbox_cursor_of_a_consumer PRIMARY KEY (consumer)
    );
END
$do$;
