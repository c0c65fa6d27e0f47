-- Who did what and when. An outbox's newest entry lists the controls that its relays obey.
CREATE TABLE {schema}.history (
    outbox text   NOT NULL COLLATE "C",
    number bigint NOT NULL CHECK (number > 0),
    at     timestamptz NOT NULL DEFAULT clock_timestamp(),
    entry  text   NOT NULL CHECK (octet_length(entry) <= 131072),
    PRIMARY KEY (outbox, number)
);

-- For each version, the oldest version that a program may know and still run on these tables. It is
-- not a column of migration: altering that table would deadlock with an upgrade that waits.
CREATE TABLE {schema}.compatibility (
    version         integer PRIMARY KEY,
    compatible_from integer NOT NULL
);
INSERT INTO {schema}.compatibility VALUES (17, 17);
