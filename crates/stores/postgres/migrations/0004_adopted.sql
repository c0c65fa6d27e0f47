-- The application's tables that were adopted as outboxes.

CREATE TABLE {schema}.adopted (
    outbox   text  NOT NULL PRIMARY KEY COLLATE "C" REFERENCES {schema}.feed ON DELETE CASCADE,
    -- The table and the sequence of its numbers, quoted and with their schemas.
    source   text  NOT NULL,
    sequence text  NOT NULL,
    -- The number's column, quoted.
    number   text  NOT NULL,
    -- Whether it has columns for transaction ids and numbers that adopt_table added.
    columns  boolean NOT NULL,
    mapping  jsonb NOT NULL,
    -- The earlier mappings, newest first: the log still has rows from when they fitted.
    earlier  jsonb NOT NULL
);
