-- The tables that hold events. An application appends to postrider_outbox in its own transaction. A
-- relay moves committed events to postrider_feed, and delivers them from there.
--
-- Texts are stored as UTF-8 in binary columns, so that no character set changes them and no
-- collation makes two different texts equal. Times whose names end in _ms are milliseconds since
-- 1970 in UTC, so that the session's time zone does not matter.
--
-- Postrider installs no stored functions or triggers, because creating them needs the SUPER
-- privilege if the binary log is on. Its procedures run with their definer's privileges, unless
-- they say SQL SECURITY INVOKER.
--
-- With innodb_snapshot_isolation on, MariaDB rolls back a transaction that locks a row which is
-- newer than its snapshot. Each statement that can meet such a row turns the setting off for
-- itself, in the syntax for MariaDB-only code that MySQL skips as a comment.

-- This table has one row. A relay locks it while it moves events to postrider_feed, so that only
-- one transaction at a time assigns positions.
CREATE TABLE IF NOT EXISTS postrider_state (
    only_row TINYINT NOT NULL PRIMARY KEY,
    version INT NOT NULL,
    -- A Postrider program may use the tables if it was built for at least this schema version.
    compatible_from INT NOT NULL,
    identity VARBINARY(64) NOT NULL,
    -- This JSON array lists each number of partitions that the outbox has had, with the position in
    -- the feed after which that number applies.
    generations VARBINARY(1024) NOT NULL,
    -- This is the position of the newest event that retention has deleted from postrider_feed.
    horizon BINARY(16) NOT NULL
) ENGINE = InnoDB;

-- Appended events wait here until a relay moves them to postrider_feed.
--
-- KILL QUERY can stop a procedure between any two statements. The transaction keeps what was
-- written, and no handler runs. To append all of its events or none, a call therefore first inserts
-- them as drafts, which relays do not deliver. Then it claims all their ids with one INSERT into
-- postrider_ids, which turns the drafts into events.
--
-- Invariant: each draft has a token of its own in connection_id. The row is an event only if
-- postrider_ids has its id with that token in the column writer. Relays delete the other drafts.
CREATE TABLE IF NOT EXISTS postrider_outbox (
    number BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
    -- A value above 32 bits is a token (see postrider_begin_call). Any other value means that the
    -- row never was a draft, as for a row written by the procedures of schema version 1.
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

-- Consumers read events here, in the order of position. A relay assigns positions only to committed
-- events, so a transaction that commits late cannot add an event behind a reader.
CREATE TABLE IF NOT EXISTS postrider_feed (
    position BINARY(16) NOT NULL PRIMARY KEY,
    -- Partition i of n is stored as n + i. Raising the number of partitions at least doubles n, so
    -- old and new partitions never share a value.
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

-- Delayed events wait here until not_before_ms, when a relay moves them to postrider_outbox. As in
-- that table, a row is only a draft until postrider_ids has its id and its connection_id.
CREATE TABLE IF NOT EXISTS postrider_later (
    id BINARY(16) NOT NULL PRIMARY KEY,
    number BIGINT NOT NULL AUTO_INCREMENT,
    connection_id BIGINT UNSIGNED,
    not_before_ms BIGINT NOT NULL,
    -- A relay locks this row of postrider_key_locks while it moves the event.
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

-- Keeps event ids unique across postrider_outbox, postrider_feed and postrider_later. A unique
-- secondary index on those tables would take gap locks, which block unrelated appends.
CREATE TABLE IF NOT EXISTS postrider_ids (
    id BINARY(16) NOT NULL PRIMARY KEY,
    -- The connection whose append of this id was completed. An append that was interrupted, as by
    -- KILL QUERY, can leave a row with the same id in an event table. Such a row has another
    -- connection_id, and is never delivered.
    writer BIGINT
) ENGINE = InnoDB;
