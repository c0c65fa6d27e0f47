-- What relays store about their work. A consumer is the name under which one destination, such as a
-- broker, receives the events.

-- A lease lets one relay of a group deliver a partition. The epoch rises whenever a relay takes the
-- lease. Relays compare it before they write, so a former holder can no longer save a checkpoint.
CREATE TABLE IF NOT EXISTS postrider_leases (
    group_name VARBINARY(255) NOT NULL,
    partition_id VARBINARY(255) NOT NULL,
    holder VARBINARY(255) NOT NULL,
    epoch BIGINT NOT NULL,
    -- The holder counts its writes both here and in memory. A lower count here shows it that a
    -- failover or a restore has lost some of them.
    writes BIGINT NOT NULL,
    -- A holder releases its lease by setting this time to 0.
    expires_ms BIGINT NOT NULL,
    PRIMARY KEY (group_name, partition_id)
) ENGINE = InnoDB;

-- Each running relay keeps renewing a row here, so that the relays of a group can count each other
-- and divide the partitions.
CREATE TABLE IF NOT EXISTS postrider_relays (
    group_name VARBINARY(255) NOT NULL,
    relay_id VARBINARY(255) NOT NULL,
    expires_ms BIGINT NOT NULL,
    -- The row was last renewed for this long. If expires_ms is further in the future than that, the
    -- server's clock has been set back.
    ttl_ms BIGINT,
    PRIMARY KEY (group_name, relay_id)
) ENGINE = InnoDB;

-- Relays share a consumer's rate limit by reserving periods of time in which they may send. The
-- last reserved period ends at until_us, in microseconds since 1970.
CREATE TABLE IF NOT EXISTS postrider_rates (
    consumer VARBINARY(255) NOT NULL PRIMARY KEY,
    until_us BIGINT NOT NULL
) ENGINE = InnoDB;

-- A checkpoint is the position in a partition of postrider_feed after which a consumer continues.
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

-- A dead letter is an event that could not be delivered, or that waits behind such an event of the
-- same key. The row has a full copy, because retention may delete the event from postrider_feed.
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

-- Tells who did what.
CREATE TABLE IF NOT EXISTS postrider_history (
    number BIGINT NOT NULL PRIMARY KEY,
    at_ms BIGINT NOT NULL,
    entry MEDIUMBLOB NOT NULL
) ENGINE = InnoDB;
