-- The documents that an application saves through Postrider's Rust library, in one transaction with
-- their events.

CREATE TABLE IF NOT EXISTS postrider_document (
    -- The number is the document's first version. Listings sort by it, so an update does not move a
    -- document to another page.
    number        INTEGER PRIMARY KEY,
    partition_key TEXT    NOT NULL,
    id            TEXT    NOT NULL,
    type          TEXT    NOT NULL,
    data          BLOB    NOT NULL,
    -- The document expires this many seconds after written_ms. With -1, it never expires.
    ttl           INTEGER NOT NULL CHECK (ttl = -1 OR ttl > 0),
    deleted       INTEGER NOT NULL,
    version       INTEGER NOT NULL,
    written_ms    INTEGER NOT NULL,
    UNIQUE (partition_key, id)
) STRICT;
--> statement-breakpoint

CREATE INDEX IF NOT EXISTS postrider_document_type ON postrider_document (type);
--> statement-breakpoint

CREATE INDEX IF NOT EXISTS postrider_document_ttl
    ON postrider_document (written_ms + ttl * 1000) WHERE ttl > 0;
