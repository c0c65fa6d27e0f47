-- The tables that version 2 adds or changes. A new database gets them before the others.

-- A writer locks its key's row until it commits. Retention deletes it with the key's last event.
CREATE TABLE IF NOT EXISTS postrider_keys (
    -- Eight bytes for a key, and the first seven of them for its spacer.
    hash VARBINARY(8) NOT NULL PRIMARY KEY,
    used_ms BIGINT NOT NULL,
    -- Lets every append change the row.
    is_odd BOOL NOT NULL DEFAULT FALSE
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS postrider_ids (
    id BINARY(16) NOT NULL PRIMARY KEY,
    -- The connection_id of the one row that is the event. Other rows with this id are drafts.
    writer BIGINT
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS postrider_relays (
    group_name VARBINARY(255) NOT NULL,
    relay_id VARBINARY(255) NOT NULL,
    expires_ms BIGINT NOT NULL,
    -- An expiry that lies further ahead shows that the clock was set back.
    ttl_ms BIGINT,
    PRIMARY KEY (group_name, relay_id)
) ENGINE = InnoDB;

-- Where each consumer is in the HTTP feed that it reads.
CREATE TABLE IF NOT EXISTS postrider_inbox_cursor (
    consumer VARBINARY(255) NOT NULL PRIMARY KEY,
    feed_cursor MEDIUMBLOB NOT NULL
) ENGINE = InnoDB;
