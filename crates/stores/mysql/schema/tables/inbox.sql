-- Holds the ids of the events that each consumer has handled, so that it can skip repeated ones.
CREATE TABLE IF NOT EXISTS postrider_inbox (
    consumer VARBINARY(255) NOT NULL,
    id BINARY(16) NOT NULL,
    seen_ms BIGINT NOT NULL,
    PRIMARY KEY (consumer, id),
    KEY by_time (consumer, seen_ms)
) ENGINE = InnoDB;

-- A consumer of Postrider's HTTP feed saves its cursor here, to continue there after a restart.
CREATE TABLE IF NOT EXISTS postrider_inbox_cursor (
    consumer VARBINARY(255) NOT NULL PRIMARY KEY,
    feed_cursor MEDIUMBLOB NOT NULL
) ENGINE = InnoDB;
