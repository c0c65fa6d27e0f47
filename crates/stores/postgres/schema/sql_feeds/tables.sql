-- The tables of two features: events from triggers on any table (any_table.sql), and ULIDs that
-- sort in commit order (serialised_writers.sql).

-- The tables whose changes are appended to an outbox.
CREATE TABLE {schema}.table_feed (
    -- A regclass survives a rename. It also survives a restore, because a dump stores it by name.
    source      regclass NOT NULL PRIMARY KEY,
    outbox      text   NOT NULL COLLATE "C" REFERENCES {schema}.feed,
    topic       text   NOT NULL COLLATE "C",
    -- The columns whose values are the event's key.
    key_columns text[] NOT NULL,
    primary_key text[] NOT NULL,
    events      text[] NOT NULL,
    payload     text   NOT NULL CHECK (payload IN ('key', 'row')),
    -- The role that owned the table when setup_feed was called with trust_owner => true.
    trusted_owner name
);

-- The state of the ULID generator for each partition of a feed from setup_serialised_feed. Writers
-- lock their partition's row, and so take turns.
CREATE TABLE {schema}.serialised (
    feed       text    NOT NULL COLLATE "C",
    partition  integer NOT NULL CHECK (partition >= 0),
    -- The upper 64 bits of the last ULID: 48 bits of time and 16 random bits. 0 before the first.
    high       bigint  NOT NULL DEFAULT 0,
    -- The lower 64 bits of the next ULID, as a signed counter. It starts at a random value with bit
    -- 62 cleared, which leaves room for 2^62 increments before it overflows.
    next_low   bigint  NOT NULL DEFAULT 0,
    -- The last transaction that called lock_feed, and the time of that call, which its ULIDs carry.
    locked_by  xid8,
    locked_ms  bigint,
    PRIMARY KEY (feed, partition)
) WITH (fillfactor = 20);
