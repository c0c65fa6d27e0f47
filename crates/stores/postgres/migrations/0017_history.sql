-- Who did what and when. An outbox's newest entry lists the controls that its relays obey.
CREATE TABLE {schema}.history (
    outbox text   NOT NULL COLLATE "C",
    number bigint NOT NULL CHECK (number > 0),
    at     timestamptz NOT NULL DEFAULT clock_timestamp(),
    entry  text   NOT NULL CHECK (octet_length(entry) <= 131072),
    PRIMARY KEY (outbox, number)
);
