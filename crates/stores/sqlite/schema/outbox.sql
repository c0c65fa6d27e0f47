-- The outbox, which holds the events, and its partitions.
--
-- SQLite has one writer at a time, so rows are numbered in the order of their commits. A reader
-- that continues after the last number that it saw therefore skips no event.
--
-- Times whose names end in _ms are milliseconds since 1970 in UTC, unless a comment says otherwise.

-- The only row of this table identifies the outbox, and says which partitions take new events.
CREATE TABLE IF NOT EXISTS postrider_state (
    only_row        INTEGER PRIMARY KEY CHECK (only_row = 1),
    identity        TEXT    NOT NULL,
    -- Raising the number of partitions starts a new set of partitions, called a generation. A new
    -- event goes to partition first_partition + (hash of its key) % partition_count.
    generation      INTEGER NOT NULL,
    first_partition INTEGER NOT NULL,
    partition_count INTEGER NOT NULL CHECK (partition_count BETWEEN 1 AND 1024),
    -- All rows of postrider_document draw their versions from this counter, so a document that is
    -- deleted and created again never repeats a version.
    last_version    INTEGER NOT NULL DEFAULT 0
) STRICT;
--> statement-breakpoint

-- Each row describes partition index_no of count_no. When the number of partitions is raised, the
-- former rows stay, so that consumers can finish reading those partitions.
CREATE TABLE IF NOT EXISTS postrider_partition (
    number     INTEGER PRIMARY KEY,
    index_no   INTEGER NOT NULL,
    count_no   INTEGER NOT NULL,
    generation INTEGER NOT NULL,
    -- These are at_ms and seq of the outbox's newest event at the moment when the partition stopped
    -- taking events. Both are NULL while it still takes events.
    ended_ms   INTEGER,
    ended_seq  INTEGER,
    -- These are at_ms and seq of the newest event that retention has deleted from the partition. A
    -- reader whose position is older has missed events.
    horizon_ms  INTEGER,
    horizon_seq INTEGER,
    UNIQUE (count_no, index_no),
    CHECK (index_no BETWEEN 0 AND count_no - 1)
) STRICT;
--> statement-breakpoint

-- Each row is an event. The columns at_ms and seq together are the event's position, which
-- consumers store as their checkpoint. The GLOB patterns refuse control characters. NUL needs a
-- test of its own, because GLOB stops reading there.
CREATE TABLE IF NOT EXISTS postrider_outbox (
    seq          INTEGER PRIMARY KEY,
    partition    INTEGER NOT NULL REFERENCES postrider_partition (number),
    at_ms        INTEGER NOT NULL CHECK (at_ms BETWEEN 0 AND 281474976710655),
    id           BLOB    NOT NULL UNIQUE CHECK (length(id) = 16),
    key          TEXT    NOT NULL CHECK (
        length(CAST(key AS BLOB)) BETWEEN 1 AND 1024
        AND instr(CAST(key AS BLOB), x'00') = 0
        AND key NOT GLOB
            '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'),
    topic        TEXT    NOT NULL CHECK (
        length(CAST(topic AS BLOB)) BETWEEN 1 AND 255
        AND instr(CAST(topic AS BLOB), x'00') = 0
        AND topic NOT GLOB
            '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'),
    type         TEXT    NOT NULL CHECK (
        length(CAST(type AS BLOB)) BETWEEN 1 AND 255
        AND instr(CAST(type AS BLOB), x'00') = 0
        AND type NOT GLOB
            '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'),
    content_type TEXT    NOT NULL CHECK (
        length(CAST(content_type AS BLOB)) BETWEEN 1 AND 255
        AND instr(CAST(content_type AS BLOB), x'00') = 0
        AND content_type NOT GLOB
            '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'),
    -- The headers are a JSON object of strings, or NULL. Triggers check them, because with
    -- trusted_schema = OFF, SQLite 3.38 to 3.41 refuses to read a database in which a CHECK
    -- constraint calls a JSON function.
    headers      TEXT,
    payload      BLOB    NOT NULL CHECK (length(payload) <= 16777216)
) STRICT;
--> statement-breakpoint

-- SQLite adds the rowid, here seq, to every index. So this index returns a partition's events in
-- order.
CREATE INDEX IF NOT EXISTS postrider_outbox_feed ON postrider_outbox (partition);
--> statement-breakpoint

-- Refuses headers that could not be sent over HTTP. A name must be an HTTP token, and unique
-- regardless of case. A value must be a string with no control character other than a tab.
CREATE TRIGGER postrider_outbox_headers
BEFORE INSERT ON postrider_outbox WHEN NEW.headers IS NOT NULL
BEGIN
    SELECT RAISE(ABORT, 'a header is invalid, or there are more than 64 headers')
    WHERE (SELECT count(*) > 64 OR count(*) <> count(DISTINCT lower(key))
           FROM json_each(NEW.headers))
       OR EXISTS (
        SELECT 1 FROM json_each(NEW.headers)
        WHERE type <> 'text'
           OR length(key) NOT BETWEEN 1 AND 128
           OR key GLOB '*[^-!#$%&''*+.^_`|~0-9A-Za-z]*'
           OR length(CAST(value AS BLOB)) > 8192
           OR instr(CAST(value AS BLOB), x'00') > 0
           OR value GLOB '*[' || char(1) || '-' || char(8) || char(10) || '-' || char(31)
                || char(127) || '-' || char(159) || ']*');
END;
--> statement-breakpoint

-- These events wait until not_before_ms, when a relay moves them into postrider_outbox. Deleting a
-- row cancels its event. Insert rows only through the views postrider_append_at and
-- postrider_append_many, because this table does not check the limits that the outbox enforces.
CREATE TABLE IF NOT EXISTS postrider_later (
    number        INTEGER PRIMARY KEY,
    not_before_ms INTEGER NOT NULL CHECK (not_before_ms BETWEEN 0 AND 253402300799999),
    id            BLOB    NOT NULL UNIQUE CHECK (length(id) = 16),
    key           TEXT    NOT NULL,
    topic         TEXT    NOT NULL,
    type          TEXT    NOT NULL,
    content_type  TEXT    NOT NULL,
    headers       TEXT,
    payload       BLOB    NOT NULL
) STRICT;
--> statement-breakpoint

CREATE INDEX IF NOT EXISTS postrider_later_due ON postrider_later (not_before_ms);
--> statement-breakpoint

-- Keeps ids unique across postrider_outbox and postrider_later. If a waiting event has the new
-- event's id, the trigger inserts the waiting row a second time. The caller then gets the same
-- UNIQUE violation as for any duplicate id. Under INSERT OR IGNORE there is no error, and
-- RAISE(IGNORE) skips the new event.
CREATE TRIGGER postrider_outbox_later_id BEFORE INSERT ON postrider_outbox
    WHEN EXISTS (SELECT 1 FROM postrider_later WHERE id = NEW.id)
BEGIN
    INSERT INTO postrider_later
        (not_before_ms, id, key, topic, type, content_type, headers, payload)
    SELECT not_before_ms, id, key, topic, type, content_type, headers, payload
    FROM postrider_later WHERE id = NEW.id;
    SELECT RAISE(IGNORE);
END;
--> statement-breakpoint

CREATE TRIGGER postrider_outbox_header_object
BEFORE INSERT ON postrider_outbox WHEN json_type(NEW.headers) <> 'object'
BEGIN
    SELECT RAISE(ABORT, 'headers must be a JSON object');
END;
