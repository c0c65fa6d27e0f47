-- The inbox, for an application that receives events. It needs no other table of Postrider.

-- A consumer inserts an event's id in the transaction that handles the event. If the event arrives
-- again, the primary key shows that it has been handled.
CREATE TABLE IF NOT EXISTS postrider_inbox (
    consumer TEXT    NOT NULL,
    id       BLOB    NOT NULL CHECK (length(id) = 16),
    seen_ms  INTEGER NOT NULL,
    PRIMARY KEY (consumer, id)
) STRICT, WITHOUT ROWID;
--> statement-breakpoint

CREATE INDEX IF NOT EXISTS postrider_inbox_seen ON postrider_inbox (consumer, seen_ms);
--> statement-breakpoint

-- A consumer that reads events from Postrider's HTTP feed saves its cursor here, so that it
-- continues at the same place after a restart.
CREATE TABLE IF NOT EXISTS postrider_inbox_cursor (
    consumer    TEXT NOT NULL PRIMARY KEY,
    feed_cursor TEXT NOT NULL
) STRICT, WITHOUT ROWID;
