-- The tables that list a schema's outboxes, functions and grants.

-- Lists the outboxes of this schema, with one row for each.
CREATE TABLE {schema}.feed (
    outbox      text    NOT NULL PRIMARY KEY COLLATE "C",
    -- Distinguishes this outbox from others of the same name. A restored copy keeps the value.
    identity    uuid    NOT NULL DEFAULT gen_random_uuid(),
    -- The type of the outbox's payload column.
    payload     text    NOT NULL CHECK (payload IN ('bytea', 'json')),
    created_at  timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- Records into how many partitions readers divide an outbox's events, by a hash of the key. Each
-- increase adds a row, called a generation, and applies only to later events.
CREATE TABLE {schema}.generation (
    outbox      text    NOT NULL COLLATE "C" REFERENCES {schema}.feed ON DELETE CASCADE,
    number      integer NOT NULL,
    partitions  integer NOT NULL CHECK (partitions BETWEEN 1 AND 65536),
    -- The generation applies after the row of NAME_tick with this stamp. It is 0 for the first.
    after_stamp bigint  NOT NULL,
    PRIMARY KEY (outbox, number)
);

-- A program can use schema `version` if it was built for `compatible_from` or later. This is not a
-- column of the table migration, because altering that table would deadlock with a waiting upgrade.
CREATE TABLE {schema}.compatibility (
    version         integer PRIMARY KEY,
    compatible_from integer NOT NULL
);
INSERT INTO {schema}.compatibility VALUES ({version}, 23);

-- Records which role was granted which set of privileges (`part`), by grant_writer and the like.
CREATE TABLE {schema}.role_grant (
    role text NOT NULL,
    part text NOT NULL
        CHECK (part IN ('writer', 'inserter', 'emitter', 'reader', 'relay', 'documents', 'inbox')),
    -- True if the role had USAGE on the schema before its first grant. A revoke then leaves USAGE.
    let_in boolean NOT NULL,
    PRIMARY KEY (role, part)
);

-- Lists Postrider's functions by schema-qualified signature. Grants and removal touch only these,
-- because the application may keep its own functions in this schema, even under the same names.
CREATE TABLE {schema}.routine (
    signature text NOT NULL PRIMARY KEY COLLATE "C"
);

-- A transaction with too many event keys for advisory locks uses this table's unique index to lock
-- them: see key_locks.sql. It deletes its rows before it commits. Truncation by VACUUM is off,
-- because its exclusive lock would block writers.
CREATE UNLOGGED TABLE {schema}.key_lock (
    hash bigint CONSTRAINT key_lock_has_one_holder PRIMARY KEY
) WITH (vacuum_truncate = false);

-- The result row of each outbox's function NAME_read, which returns events with their positions.
CREATE TYPE {schema}.feed_row AS (
    stamp bigint, seq bigint, generation integer, at_ms bigint, id uuid, key text, topic text,
    type text, content_type text, headers text, payload bytea
);
