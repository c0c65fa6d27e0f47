-- Feeds with serialised writers.

-- One row for each partition of such a feed: from where its next ULIDs are drawn.
CREATE TABLE {schema}.serialised (
    feed       text    NOT NULL COLLATE "C",
    partition  integer NOT NULL CHECK (partition >= 0),
    -- Time and 16 bits after it of the last ULID, in one number; 0 before the first.
    high       bigint  NOT NULL DEFAULT 0,
    -- The low half that comes next, as a signed number. A fresh one has bit 62 cleared, so that no
    -- count in reach crosses the sign.
    next_low   bigint  NOT NULL DEFAULT 0,
    -- The transaction that locked it last, and when: its ULIDs have that time.
    locked_by  xid8,
    locked_ms  bigint,
    PRIMARY KEY (feed, partition)
) WITH (fillfactor = 20);
