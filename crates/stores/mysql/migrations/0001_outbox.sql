-- Postrider's tables. Running this again keeps all data.
--
-- Texts are UTF-8 in binary columns, so no character set or collation changes or equates them.
-- Times count from 1970 in UTC, so no time zone moves them.

-- One row. Whoever numbers events locks it.
CREATE TABLE IF NOT EXISTS postrider_state (
    only_row TINYINT NOT NULL PRIMARY KEY,
    version INT NOT NULL,
    compatible_from INT NOT NULL,
    identity VARBINARY(64) NOT NULL,
    -- JSON: each number of partitions so far, with the position after which it applies.
    generations VARBINARY(1024) NOT NULL,
    -- The newest position that retention has deleted.
    horizon BINARY(16) NOT NULL
) ENGINE = InnoDB;

-- Events that have no position yet.
CREATE TABLE IF NOT EXISTS postrider_outbox (
    number BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
    connection_id BIGINT UNSIGNED,
    appended_ms BIGINT NOT NULL,
    id BINARY(16) NOT NULL,
    `key` VARBINARY(1024) NOT NULL,
    topic VARBINARY(255) NOT NULL,
    type VARBINARY(255) NOT NULL,
    content_type VARBINARY(255) NOT NULL,
    headers MEDIUMBLOB,
    payload LONGBLOB NOT NULL
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;

CREATE TABLE IF NOT EXISTS postrider_feed (
    position BINARY(16) NOT NULL PRIMARY KEY,
    -- Partition i of n is n + i.
    partition_number SMALLINT NOT NULL,
    size INT NOT NULL,
    appended_ms BIGINT NOT NULL,
    id BINARY(16) NOT NULL,
    `key` VARBINARY(1024) NOT NULL,
    topic VARBINARY(255) NOT NULL,
    type VARBINARY(255) NOT NULL,
    content_type VARBINARY(255) NOT NULL,
    headers MEDIUMBLOB,
    payload LONGBLOB NOT NULL,
    KEY by_partition (partition_number, position, size)
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;

CREATE TABLE IF NOT EXISTS postrider_later (
    id BINARY(16) NOT NULL PRIMARY KEY,
    number BIGINT NOT NULL AUTO_INCREMENT,
    connection_id BIGINT UNSIGNED,
    not_before_ms BIGINT NOT NULL,
    slot INT NOT NULL,
    size INT NOT NULL,
    `key` VARBINARY(1024) NOT NULL,
    topic VARBINARY(255) NOT NULL,
    type VARBINARY(255) NOT NULL,
    content_type VARBINARY(255) NOT NULL,
    headers MEDIUMBLOB,
    payload LONGBLOB NOT NULL,
    KEY by_number (number),
    KEY by_time (not_before_ms, number, slot, size)
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;

-- The ids of the three tables above. A unique secondary index would lock gaps.
CREATE TABLE IF NOT EXISTS postrider_ids (id BINARY(16) NOT NULL PRIMARY KEY) ENGINE = InnoDB;

-- A writer locks its key's slot until it commits. It adds a missing row, but a rollback of that
-- can deadlock those who wait for it. So the table is filled below.
CREATE TABLE IF NOT EXISTS postrider_key_locks (slot INT NOT NULL PRIMARY KEY) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS postrider_leases (
    group_name VARBINARY(255) NOT NULL,
    partition_id VARBINARY(255) NOT NULL,
    holder VARBINARY(255) NOT NULL,
    epoch BIGINT NOT NULL,
    -- Counts the writes under this epoch, so that the holder notices a lost one.
    writes BIGINT NOT NULL,
    -- 0 once it is released.
    expires_ms BIGINT NOT NULL,
    PRIMARY KEY (group_name, partition_id)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS postrider_relays (
    group_name VARBINARY(255) NOT NULL,
    relay_id VARBINARY(255) NOT NULL,
    expires_ms BIGINT NOT NULL,
    PRIMARY KEY (group_name, relay_id)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS postrider_rates (
    consumer VARBINARY(255) NOT NULL PRIMARY KEY,
    until_us BIGINT NOT NULL
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS postrider_checkpoints (
    consumer VARBINARY(255) NOT NULL,
    partition_id VARBINARY(255) NOT NULL,
    position BINARY(16),
    published BIGINT NOT NULL DEFAULT 0,
    filtered BIGINT NOT NULL DEFAULT 0,
    dropped BIGINT NOT NULL DEFAULT 0,
    ended TINYINT NOT NULL DEFAULT 0,
    group_name VARBINARY(255),
    updated_ms BIGINT NOT NULL,
    PRIMARY KEY (consumer, partition_id)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS postrider_dead_letters (
    number BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
    consumer VARBINARY(255) NOT NULL,
    partition_id VARBINARY(255) NOT NULL,
    position BINARY(16) NOT NULL,
    state VARBINARY(8) NOT NULL,
    reason MEDIUMBLOB NOT NULL,
    attempts BIGINT NOT NULL,
    parked_ms BIGINT NOT NULL,
    updated_ms BIGINT NOT NULL,
    appended_ms BIGINT NOT NULL,
    malformed MEDIUMBLOB,
    id BINARY(16),
    `key` VARBINARY(1024),
    topic VARBINARY(255),
    type VARBINARY(255),
    content_type VARBINARY(255),
    headers MEDIUMBLOB,
    payload LONGBLOB NOT NULL,
    attempt_log MEDIUMBLOB,
    size INT NOT NULL,
    UNIQUE KEY by_position (consumer, partition_id, position),
    KEY by_key (consumer, partition_id, `key`, state, number),
    KEY by_state (state, consumer, partition_id)
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;

CREATE TABLE IF NOT EXISTS postrider_history (
    number BIGINT NOT NULL PRIMARY KEY,
    at_ms BIGINT NOT NULL,
    entry MEDIUMBLOB NOT NULL
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS postrider_inbox (
    consumer VARBINARY(255) NOT NULL,
    id BINARY(16) NOT NULL,
    seen_ms BIGINT NOT NULL,
    PRIMARY KEY (consumer, id),
    KEY by_time (consumer, seen_ms)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS postrider_documents (
    partition_key VARBINARY(1024) NOT NULL,
    id VARBINARY(1024) NOT NULL,
    number BIGINT NOT NULL AUTO_INCREMENT,
    type VARBINARY(1024) NOT NULL,
    data MEDIUMBLOB NOT NULL,
    ttl BIGINT NOT NULL,
    deleted TINYINT NOT NULL,
    version BIGINT NOT NULL,
    written_ms BIGINT NOT NULL,
    expires_ms BIGINT,
    PRIMARY KEY (partition_key, id),
    KEY by_number (number),
    KEY by_type (type, deleted, number),
    KEY by_expiry (expires_ms)
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;

INSERT IGNORE INTO postrider_key_locks (slot)
WITH RECURSIVE bytes (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM bytes WHERE n < 255)
SELECT a.n * 256 + b.n FROM bytes a CROSS JOIN bytes b
WHERE NOT EXISTS (SELECT 1 FROM postrider_key_locks l WHERE l.slot = a.n * 256 + b.n)
ORDER BY 1;
