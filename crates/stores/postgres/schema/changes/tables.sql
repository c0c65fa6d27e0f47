-- The state of postgres-changes, which turns the changes of application tables into events by
-- reading the WAL. Each consumer's WAL position is in the table checkpoint. In this file, a
-- "snapshot" is a scan that sends a table's existing rows as events.

-- For each consumer and table, the table's known columns and its unfinished snapshots. It is
-- written together with the checkpoint. The row with relation 0 holds the state common to all
-- tables.
CREATE TABLE {schema}.change_state (
    outbox   text NOT NULL COLLATE "C",
    consumer text NOT NULL COLLATE "C",
    relation oid  NOT NULL,
    state    json NOT NULL,
    PRIMARY KEY (outbox, consumer, relation)
) WITH (fillfactor = 50);

-- The keys of the rows that were sent to a consumer, for tables with the option find_deletes.
-- Comparing them with the table reveals deletes that the consumer has missed. A key is stored
-- before its event is sent, and removed when the checkpoint passes the row's delete event.
CREATE TABLE {schema}.change_key (
    outbox   text  NOT NULL COLLATE "C",
    consumer text  NOT NULL COLLATE "C",
    relation oid   NOT NULL,
    -- SHA-256 of the key, which can be longer than an index allows.
    hash     bytea NOT NULL,
    key      text  NOT NULL,
    -- The position of the last event that carried this row.
    position bytea NOT NULL,
    PRIMARY KEY (outbox, consumer, relation, hash)
) WITH (fillfactor = 80);

-- The snapshots that an operator has requested. The relay deletes a request when it stores the
-- checkpoint that adds the snapshot to change_state.
CREATE TABLE {schema}.snapshot_request (
    id       uuid NOT NULL PRIMARY KEY DEFAULT gen_random_uuid(),
    outbox   text NOT NULL COLLATE "C",
    consumer text NOT NULL COLLATE "C",
    relation oid  NOT NULL,
    filter   text,
    at       timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- What `postrider init` and `postrider reload` record: the configured list of tables, under
-- relation 0, and each table's parent tables and membership in the publication.
--
-- These rows are kept apart from change_state. A data-only restore after `init` hits duplicate keys
-- here, which fails the COPY of the whole table. In one table, the consumers' state would be lost
-- too.
CREATE TABLE {schema}.change_setup (
    outbox   text NOT NULL COLLATE "C",
    kind     text NOT NULL COLLATE "C",
    relation oid  NOT NULL,
    state    json NOT NULL,
    PRIMARY KEY (outbox, kind, relation)
);
