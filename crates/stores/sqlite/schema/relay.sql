-- What relays store about their work. A consumer is the name under which one destination, such as a
-- broker, receives the events.

-- A lease lets one relay of a group deliver a partition. The epoch rises whenever a relay takes the
-- lease. Relays compare it before they write, so a former holder can no longer save a checkpoint.
CREATE TABLE IF NOT EXISTS postrider_lease (
    group_name TEXT    NOT NULL,
    partition  TEXT    NOT NULL,
    holder     TEXT    NOT NULL,
    epoch      INTEGER NOT NULL,
    released   INTEGER NOT NULL,
    -- On Linux, this time counts from the machine's boot, so setting the clock does not affect it.
    -- A lease with the boot_id of an earlier boot has expired.
    expires_ms INTEGER NOT NULL,
    boot_id    TEXT    NOT NULL,
    PRIMARY KEY (group_name, partition)
) STRICT, WITHOUT ROWID;
--> statement-breakpoint

-- Each running relay keeps renewing a row here, so that the relays of a group can count each other
-- and divide the partitions.
CREATE TABLE IF NOT EXISTS postrider_relay (
    group_name TEXT    NOT NULL,
    relay      TEXT    NOT NULL,
    expires_ms INTEGER NOT NULL,
    boot_id    TEXT    NOT NULL,
    -- The row was last renewed for this long. If expires_ms is further in the future than that, the
    -- clock has been set back.
    ttl_ms     INTEGER,
    PRIMARY KEY (group_name, relay)
) STRICT, WITHOUT ROWID;
--> statement-breakpoint

-- A checkpoint is the position in a partition after which a consumer continues.
CREATE TABLE IF NOT EXISTS postrider_checkpoint (
    consumer    TEXT    NOT NULL,
    partition   TEXT    NOT NULL,
    -- The position is NULL if only the counters below have been saved so far.
    position    BLOB    CHECK (position IS NULL OR length(position) = 16),
    published   INTEGER NOT NULL DEFAULT 0,
    dropped     INTEGER NOT NULL DEFAULT 0,
    ended       INTEGER NOT NULL DEFAULT 0,
    lease_group TEXT,
    updated_ms  INTEGER NOT NULL,
    filtered    INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (consumer, partition)
) STRICT, WITHOUT ROWID;
--> statement-breakpoint

-- A dead letter is an event that could not be delivered, or that waits behind such an event of the
-- same key. The row has a full copy, because retention may delete the event from the outbox.
CREATE TABLE IF NOT EXISTS postrider_dead_letter (
    number       INTEGER PRIMARY KEY AUTOINCREMENT,
    consumer     TEXT    NOT NULL,
    partition    TEXT    NOT NULL,
    position     BLOB    NOT NULL,
    state        TEXT    NOT NULL CHECK (state IN ('parked', 'waiting', 'requeued', 'skipped')),
    reason       TEXT    NOT NULL,
    attempts     INTEGER NOT NULL,
    parked_ms    INTEGER NOT NULL,
    updated_ms   INTEGER NOT NULL,
    at_ms        INTEGER NOT NULL,
    -- If the outbox's row was not a valid event, this column says why, and payload has the bytes
    -- that were found. Otherwise it is NULL.
    malformed    TEXT,
    id           BLOB,
    key          TEXT,
    topic        TEXT,
    type         TEXT,
    content_type TEXT,
    headers      TEXT,
    payload      BLOB    NOT NULL,
    -- This JSON array describes the failed attempts to deliver the event. Like the payload, it may
    -- hold personal data.
    attempt_log  TEXT,
    UNIQUE (consumer, partition, position)
) STRICT;
--> statement-breakpoint

CREATE INDEX IF NOT EXISTS postrider_dead_letter_key
    ON postrider_dead_letter (consumer, partition, key, state);
--> statement-breakpoint

CREATE INDEX IF NOT EXISTS postrider_dead_letter_state
    ON postrider_dead_letter (consumer, partition, state);
--> statement-breakpoint

-- Relays share a consumer's rate limit by reserving periods of time in which they may send.
CREATE TABLE IF NOT EXISTS postrider_rate (
    consumer TEXT    NOT NULL PRIMARY KEY,
    -- The last reserved period ends at this time, in microseconds on the same clock as
    -- postrider_lease.expires_ms.
    until_us INTEGER NOT NULL,
    boot_id  TEXT    NOT NULL
) STRICT, WITHOUT ROWID;
--> statement-breakpoint

-- Holds small JSON texts: the sinks and the operators' controls, and what each relay reports. A
-- write names the version that it replaces, so that it cannot undo a concurrent one.
CREATE TABLE IF NOT EXISTS postrider_record (
    kind       TEXT    NOT NULL,
    name       TEXT    NOT NULL,
    version    INTEGER NOT NULL,
    written_ms INTEGER NOT NULL,
    content    TEXT    NOT NULL,
    PRIMARY KEY (kind, name)
) STRICT, WITHOUT ROWID;
--> statement-breakpoint

-- Tells who did what.
CREATE TABLE IF NOT EXISTS postrider_history (
    number INTEGER PRIMARY KEY CHECK (number > 0),
    at_ms  INTEGER NOT NULL,
    entry  TEXT    NOT NULL CHECK (length(CAST(entry AS BLOB)) <= 131072)
) STRICT;
