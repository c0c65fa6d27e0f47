-- Postrider on MySQL, schema version 2. Print the next upgrade with --from-version 2.
SET @postrider_sql_mode = @@SESSION.sql_mode, @postrider_collation = @@SESSION.collation_connection,
    @postrider_timeout = @@SESSION.lock_wait_timeout;
#--> statement-breakpoint
SET SESSION sql_mode = CONCAT('STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION',
    IF(VERSION() LIKE '%MariaDB%', ',NO_AUTO_CREATE_USER', ''));
#--> statement-breakpoint
-- Appends queue behind a definition that waits for an open transaction, so it gives up soon.
SET SESSION collation_connection = utf8mb4_bin, lock_wait_timeout = 1;
#--> statement-breakpoint
-- The tables that version 2 adds or changes. A new database gets them before the others.
-- A writer locks its key's row until it commits. Retention deletes it with the key's last event.
CREATE TABLE IF NOT EXISTS postrider_keys (
    -- Eight bytes for a key, and the first seven of them for its spacer.
    hash VARBINARY(8) NOT NULL PRIMARY KEY,
    used_ms BIGINT NOT NULL,
    -- Lets every append change the row.
    is_odd BOOL NOT NULL DEFAULT FALSE
) ENGINE = InnoDB;
#--> statement-breakpoint
CREATE TABLE IF NOT EXISTS postrider_ids (
    id BINARY(16) NOT NULL PRIMARY KEY,
    -- The connection_id of the one row that is the event. Other rows with this id are drafts.
    writer BIGINT
) ENGINE = InnoDB;
#--> statement-breakpoint
CREATE TABLE IF NOT EXISTS postrider_relays (
    group_name VARBINARY(255) NOT NULL,
    relay_id VARBINARY(255) NOT NULL,
    expires_ms BIGINT NOT NULL,
    -- An expiry that lies further ahead shows that the clock was set back.
    ttl_ms BIGINT,
    PRIMARY KEY (group_name, relay_id)
) ENGINE = InnoDB;
#--> statement-breakpoint
-- Where each consumer is in the HTTP feed that it reads.
CREATE TABLE IF NOT EXISTS postrider_inbox_cursor (
    consumer VARBINARY(255) NOT NULL PRIMARY KEY,
    feed_cursor MEDIUMBLOB NOT NULL
) ENGINE = InnoDB;
#--> statement-breakpoint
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
#--> statement-breakpoint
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
#--> statement-breakpoint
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
#--> statement-breakpoint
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
#--> statement-breakpoint
-- The ids of the three tables above. A unique secondary index would lock gaps.
CREATE TABLE IF NOT EXISTS postrider_ids (id BINARY(16) NOT NULL PRIMARY KEY) ENGINE = InnoDB;
#--> statement-breakpoint
-- A writer locks its key's slot until it commits. It adds a missing row, but a rollback of that
-- can deadlock those who wait for it. So the table is filled below.
CREATE TABLE IF NOT EXISTS postrider_key_locks (slot INT NOT NULL PRIMARY KEY) ENGINE = InnoDB;
#--> statement-breakpoint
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
#--> statement-breakpoint
CREATE TABLE IF NOT EXISTS postrider_relays (
    group_name VARBINARY(255) NOT NULL,
    relay_id VARBINARY(255) NOT NULL,
    expires_ms BIGINT NOT NULL,
    PRIMARY KEY (group_name, relay_id)
) ENGINE = InnoDB;
#--> statement-breakpoint
CREATE TABLE IF NOT EXISTS postrider_rates (
    consumer VARBINARY(255) NOT NULL PRIMARY KEY,
    until_us BIGINT NOT NULL
) ENGINE = InnoDB;
#--> statement-breakpoint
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
#--> statement-breakpoint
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
#--> statement-breakpoint
CREATE TABLE IF NOT EXISTS postrider_history (
    number BIGINT NOT NULL PRIMARY KEY,
    at_ms BIGINT NOT NULL,
    entry MEDIUMBLOB NOT NULL
) ENGINE = InnoDB;
#--> statement-breakpoint
CREATE TABLE IF NOT EXISTS postrider_inbox (
    consumer VARBINARY(255) NOT NULL,
    id BINARY(16) NOT NULL,
    seen_ms BIGINT NOT NULL,
    PRIMARY KEY (consumer, id),
    KEY by_time (consumer, seen_ms)
) ENGINE = InnoDB;
#--> statement-breakpoint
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
#--> statement-breakpoint
SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
#--> statement-breakpoint
INSERT IGNORE INTO postrider_key_locks (slot)
WITH RECURSIVE bytes (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM bytes WHERE n < 255)
SELECT a.n * 256 + b.n FROM bytes a CROSS JOIN bytes b
WHERE NOT EXISTS (SELECT 1 FROM postrider_key_locks l WHERE l.slot = a.n * 256 + b.n)
ORDER BY 1;
#--> statement-breakpoint
COMMIT;
#--> statement-breakpoint
-- Whoever waits for a new key that is rolled back gets a lock on the gap around it. These 4,096
-- rows keep that gap small, also while there are few keys.
SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
#--> statement-breakpoint
INSERT IGNORE INTO postrider_keys (hash, used_ms)
SELECT UNHEX(RPAD(LPAD(HEX(slot), 4, '0'), 16, '0')), 0 FROM postrider_key_locks
WHERE slot % 16 = 0 ORDER BY slot;
#--> statement-breakpoint
COMMIT;
#--> statement-breakpoint
-- Checks the arguments of the other procedures.
--
-- Postrider has no functions or triggers, because they need SUPER where the binlog is on. Its
-- procedures run with their creator's rights. A result is one text in the column "result".
-- A refusal ends in a code in brackets, and has at most 128 characters.
--
-- With innodb_snapshot_isolation, MariaDB ends a transaction that locks a row newer than its
-- snapshot. Each statement that can meet such a row turns that off for itself.
CREATE PROCEDURE IF NOT EXISTS postrider_refuse(
    p_text TEXT CHARSET utf8mb4, p_code TEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_text VARCHAR(128) CHARSET utf8mb4
        DEFAULT CONCAT('postrider: ', LEFT(p_text, 96), ' [', p_code, ']');
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = v_text;
END;
#--> statement-breakpoint
-- Outside a transaction, a savepoint is gone when its statement ends.
CREATE PROCEDURE IF NOT EXISTS postrider_require_transaction(p_code TEXT CHARSET utf8mb4)
BEGIN
    DECLARE EXIT HANDLER FOR 1305
        CALL postrider_refuse('no transaction is open; begin one first', p_code);
    SAVEPOINT postrider_probe;
    RELEASE SAVEPOINT postrider_probe;
END;
#--> statement-breakpoint
-- Without strict mode, the server cuts or replaces text that it cannot convert into an argument,
-- and only warns. A procedure must fetch that warning before it does anything else.
-- MariaDB may still show one about a column of an earlier statement, which names its table.
CREATE PROCEDURE IF NOT EXISTS postrider_check_conversion(p_warning BLOB)
BEGIN
    DECLARE v_name TEXT CHARSET utf8mb4 DEFAULT REGEXP_SUBSTR(CONVERT(p_warning USING latin1),
        CONCAT('(?<=''p_|``[.]`p_)(key|topic|type|payload|content_type|headers|events)',
            '(?=[`''])'));
    IF v_name <> '' THEN
        CALL postrider_refuse(CONCAT(v_name,
            ' is not valid text; connect with utf8mb4, and pass a binary key as HEX(key)'),
            'append.invalid');
    END IF;
END;
#--> statement-breakpoint
CREATE PROCEDURE IF NOT EXISTS postrider_check_text(
    p_name TEXT CHARSET utf8mb4, p_text LONGTEXT CHARSET utf8mb4, p_max INT,
    p_code TEXT CHARSET utf8mb4)
BEGIN
    IF IFNULL(LENGTH(p_text), 0) NOT BETWEEN 1 AND p_max THEN
        CALL postrider_refuse(CONCAT(p_name, ' has ', IFNULL(LENGTH(p_text), 0), ' bytes; 1 to ',
            p_max, ' are allowed'), p_code);
    ELSEIF p_text REGEXP '[[:cntrl:]]' THEN
        CALL postrider_refuse(CONCAT(p_name, ' has a control character; remove it'), p_code);
    END IF;
END;
#--> statement-breakpoint
CREATE PROCEDURE IF NOT EXISTS postrider_check_headers(p_headers LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_names, v_name, v_value LONGTEXT CHARSET utf8mb4 COLLATE utf8mb4_bin;
    DECLARE v_values, v_seen LONGTEXT CHARSET utf8mb4 COLLATE utf8mb4_bin DEFAULT '';
    DECLARE v_at INT DEFAULT 0;
    IF LENGTH(p_headers) <= 4194304 AND JSON_VALID(p_headers) THEN
        SET v_names = JSON_KEYS(p_headers), v_values = JSON_EXTRACT(p_headers, '$.*');
    END IF;
    IF v_names IS NULL OR JSON_LENGTH(v_names) > 64 THEN
        CALL postrider_refuse('headers must be a JSON object with at most 64 strings',
            'append.invalid');
    END IF;
    WHILE v_at < JSON_LENGTH(v_names) DO
        SET v_name = JSON_UNQUOTE(JSON_EXTRACT(v_names, CONCAT('$[', v_at, ']'))),
            v_value = JSON_EXTRACT(v_values, CONCAT('$[', v_at, ']'));
        IF LENGTH(v_name) NOT BETWEEN 1 AND 128 OR v_name REGEXP '[^-0-9A-Za-z!#$%&''*+.^_`|~]'
        THEN
            CALL postrider_refuse(
                'a header name must have 1 to 128 letters, digits or !#$%&''*+-.^_`|~',
                'append.invalid');
        ELSEIF FIND_IN_SET(LOWER(v_name), v_seen) THEN
            CALL postrider_refuse('two header names differ only in case; rename one',
                'append.invalid');
        ELSEIF LEFT(v_value, 1) <> '"' OR LENGTH(JSON_UNQUOTE(v_value)) > 8192
            OR REPLACE(JSON_UNQUOTE(v_value), '\t', '') REGEXP '[[:cntrl:]]'
        THEN
            CALL postrider_refuse(CONCAT('header ', LEFT(v_name, 24),
                ' must be a string of up to 8192 bytes without control characters'),
                'append.invalid');
        END IF;
        SET v_seen = CONCAT(v_seen, ',', LOWER(v_name)), v_at = v_at + 1;
    END WHILE;
END;
#--> statement-breakpoint
CREATE PROCEDURE IF NOT EXISTS postrider_parse_id(
    p_text LONGTEXT CHARSET utf8mb4, p_code TEXT CHARSET utf8mb4, OUT p_id BINARY(16))
BEGIN
    IF p_text IS NULL OR LENGTH(p_text) <> 36
        OR p_text NOT REGEXP '^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){4}[0-9a-fA-F]{8}'
    THEN
        CALL postrider_refuse('the id is not a UUID; pass its 36 characters', p_code);
    END IF;
    SET p_id = UNHEX(REPLACE(p_text, '-', ''));
END;
#--> statement-breakpoint
-- Reads RFC 3339, and rounds up to the millisecond.
CREATE PROCEDURE IF NOT EXISTS postrider_parse_time(
    p_text LONGTEXT CHARSET utf8mb4, OUT p_ms BIGINT)
BEGIN
    DECLARE v_local DATETIME;
    DECLARE v_zone, v_fraction TEXT CHARSET utf8mb4;
    IF p_text NOT REGEXP '[[:cntrl:]]' AND p_text REGEXP CONCAT(
        '^[0-9]{4}(-[0-9]{2}){2}[Tt ][0-9]{2}(:[0-9]{2}){2}([.][0-9]{1,9})?',
        '([Zz]|[-+]([01][0-9]|2[0-3]):[0-5][0-9])$')
    THEN
        BEGIN
            DECLARE EXIT HANDLER FOR SQLEXCEPTION, SQLWARNING SET p_ms = NULL;
            SET v_local = CONCAT(LEFT(p_text, 10), ' ', SUBSTRING(p_text, 12, 8)),
                v_zone = IF(UPPER(RIGHT(p_text, 1)) = 'Z', '00:00', RIGHT(p_text, 6)),
                v_fraction = CONCAT('0', IFNULL(REGEXP_SUBSTR(p_text, '[.][0-9]+'), ''));
            SET p_ms = CEILING(1000 * (TIMESTAMPDIFF(SECOND, '1970-01-01', v_local)
                + CAST(v_fraction AS DECIMAL(10, 9)) - TIME_TO_SEC(REPLACE(v_zone, '+', ''))));
        END;
    END IF;
    IF IFNULL(p_ms, -1) NOT BETWEEN 0 AND 253402300799999 THEN
        CALL postrider_refuse(
            'not_before must be a time from 1970 to 9999 with a zone, as in 2027-01-31T09:00:00Z',
            'append.invalid');
    END IF;
END;
#--> statement-breakpoint
-- Locks a key until the transaction ends, by changing the key's own row. Only a changed row keeps
-- its lock when a prepared transaction outlives a restart.
--
-- Invariant: nothing here reads without a lock. That would fix the transaction's snapshot before it
-- has waited for the key.
CREATE PROCEDURE IF NOT EXISTS postrider_lock_key(p_hash BINARY(8), p_now BIGINT)
BEGIN
    DECLARE v_slot INT DEFAULT CONV(HEX(LEFT(p_hash, 2)), 16, 10);
    DECLARE v_unused INT;
    -- Writers share the slot. It keeps out a relay that moves due events, and a writer that still
    -- runs the procedures of version 1.
    SELECT COUNT(*) INTO v_unused FROM postrider_key_locks WHERE slot = v_slot LOCK IN SHARE MODE;
    /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
    INSERT INTO postrider_keys (hash, used_ms) VALUES (p_hash, p_now)
    ON DUPLICATE KEY UPDATE used_ms = p_now, is_odd = NOT is_odd;
    -- When a page splits at a locked row, InnoDB also locks the gap before that row. A spacer
    -- sorts just before it and is never locked again, so no other key falls into that gap.
    IF ROW_COUNT() = 1 THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        INSERT INTO postrider_keys (hash, used_ms) VALUES (LEFT(p_hash, 7), 0)
        ON DUPLICATE KEY UPDATE used_ms = 0;
    END IF;
END;
#--> statement-breakpoint
-- Locks the keys of [{"key": "a"}, ...] in a fixed order, so two callers can't deadlock. It leaves
-- out the events for later, which it knows as postrider_insert_drafts does.
--
-- One statement for all slots would be cheaper. But a batch would then hold later slots while it
-- waits for a key, which can deadlock that key's holder and a writer of version 1.
CREATE PROCEDURE IF NOT EXISTS postrider_lock_keys(p_events LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_now BIGINT
        DEFAULT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000;
    DECLARE v_hash BINARY(8);
    DECLARE v_hashes CURSOR FOR SELECT DISTINCT UNHEX(SUBSTRING(SHA2(e.k, 256), 5, 16))
        FROM JSON_TABLE(p_events, '$[*]'
            COLUMNS (k LONGTEXT CHARSET utf8mb4 PATH '$.key', due JSON PATH '$.not_before')) e
        WHERE e.k IS NOT NULL AND IFNULL(CAST(e.due AS BINARY), 'null') = 'null' ORDER BY 1;
    DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;
    OPEN v_hashes;
    LOOP
        FETCH v_hashes INTO v_hash;
        CALL postrider_lock_key(v_hash, v_now);
    END LOOP;
END;
#--> statement-breakpoint
-- Appends events in the caller's transaction.
--
-- A cancelled CALL stops between any two statements, keeps what it has written, and runs no
-- handler. So a call first writes its events as drafts. Its last statement claims all their ids,
-- which turns them into events.
--
-- Each draft has a number of its own in connection_id, and its claim has the same in writer.
-- Invariant: a row with such a number is an event only if its claim has it too. Relays delete the
-- others.
-- Returns the first of the numbers for so many drafts. Their low 32 bits are the connection's id.
CREATE PROCEDURE IF NOT EXISTS postrider_begin_call(p_count INT, OUT p_first BIGINT)
BEGIN
    CALL postrider_require_transaction('append.transaction');
    SET @postrider_drafts =
        IFNULL(@postrider_drafts, CONV(HEX(RANDOM_BYTES(4)), 16, 10)) & 536870911;
    SET p_first = (@postrider_drafts | 1 << 30) << 32 | CONNECTION_ID() & 4294967295,
        @postrider_drafts = @postrider_drafts + p_count;
END;
#--> statement-breakpoint
-- Deletes the row for later with this id, if an earlier call has left it as a draft, or a
-- cancellation as its placeholder.
CREATE PROCEDURE IF NOT EXISTS postrider_delete_left_draft(
    p_id BINARY(16), p_first BIGINT, p_writer BIGINT)
BEGIN
    DECLARE v_writer BIGINT;
    DECLARE v_is_left BOOL;
    /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
    SELECT MAX(connection_id), MAX(not_before_ms) < 0 INTO v_writer, v_is_left
    FROM postrider_later WHERE id = p_id LOCK IN SHARE MODE;
    IF v_writer >> 32 > 0 AND v_writer & 4294967295 <> p_writer & 4294967295 THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        SELECT COUNT(*) = 0 INTO v_is_left FROM postrider_ids WHERE id = p_id AND writer = v_writer
        LOCK IN SHARE MODE;
    ELSEIF v_writer >> 32 > 0 AND v_writer NOT BETWEEN p_first AND p_writer THEN
        -- The snapshot has all claims of this connection, and reading it locks no gap.
        SELECT COUNT(*) = 0 INTO v_is_left FROM postrider_ids WHERE id = p_id AND writer = v_writer;
    END IF;
    IF v_is_left THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        DELETE l FROM postrider_later l FORCE INDEX (PRIMARY) WHERE id = p_id;
    END IF;
END;
#--> statement-breakpoint
-- Checks one event and inserts its draft. Its number in the outbox is drawn under its key's lock,
-- so a key's numbers are in the order of the commits. p_row becomes [id, place in the call,
-- number], with the number 0 for later. It is NULL if an event with this id waits already.
CREATE PROCEDURE IF NOT EXISTS postrider_insert_draft(
    p_first BIGINT, p_writer BIGINT, p_is_locked BOOL,
    p_key LONGTEXT CHARSET utf8mb4, p_topic LONGTEXT CHARSET utf8mb4,
    p_type LONGTEXT CHARSET utf8mb4, p_payload LONGBLOB, p_content_type LONGTEXT CHARSET utf8mb4,
    p_headers LONGTEXT CHARSET utf8mb4, INOUT p_id LONGTEXT CHARSET utf8mb4,
    p_on_duplicate LONGTEXT CHARSET utf8mb4, p_not_before LONGTEXT CHARSET utf8mb4,
    OUT p_row VARCHAR(96) CHARSET utf8mb4)
BEGIN
    DECLARE v_now BIGINT
        DEFAULT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000;
    DECLARE v_hash BINARY(8) DEFAULT UNHEX(SUBSTRING(SHA2(p_key, 256), 5, 16));
    DECLARE v_last_insert_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
    DECLARE v_id BINARY(16);
    DECLARE v_due BIGINT;
    DECLARE v_failures INT DEFAULT 0;
    DECLARE v_texts LONGTEXT CHARSET utf8mb4
        DEFAULT CONCAT(p_key, p_topic, p_type, IFNULL(p_content_type, ''));
    SET p_content_type = IFNULL(p_content_type, 'application/octet-stream');
    -- One test for the usual case, because calls are slow. So is compiling a regular expression.
    -- ASCII text that JSON need not escape has no control character, unless it has DEL.
    IF (LENGTH(p_key) BETWEEN 1 AND 1024 AND LENGTH(p_topic) BETWEEN 1 AND 255
        AND LENGTH(p_type) BETWEEN 1 AND 255 AND LENGTH(p_content_type) BETWEEN 1 AND 255
        AND (LENGTH(JSON_QUOTE(v_texts)) = CHAR_LENGTH(v_texts) + 2
            AND LOCATE(x'7f', CAST(v_texts AS BINARY)) = 0 OR v_texts NOT REGEXP '[[:cntrl:]]'))
        IS NOT TRUE
    THEN
        CALL postrider_check_text('key', p_key, 1024, 'append.invalid');
        CALL postrider_check_text('topic', p_topic, 255, 'append.invalid');
        CALL postrider_check_text('type', p_type, 255, 'append.invalid');
        CALL postrider_check_text('content_type', p_content_type, 255, 'append.invalid');
    ELSEIF p_payload IS NULL THEN
        CALL postrider_refuse('the payload is missing, or its base64 is invalid', 'append.invalid');
    ELSEIF LENGTH(p_payload) > 16777216 THEN
        CALL postrider_refuse('the payload has more than 16777216 bytes; send a reference instead',
            'append.invalid');
    ELSEIF p_on_duplicate NOT IN ('fail', 'ignore') THEN
        CALL postrider_refuse('on_duplicate must be fail or ignore', 'append.invalid');
    ELSEIF p_headers IS NOT NULL THEN
        CALL postrider_check_headers(p_headers);
    END IF;
    IF p_id IS NULL THEN
        SET p_id = CONCAT(INSERT(LPAD(HEX(v_now), 12, '0'), 9, 0, '-'), '-7',
            LEFT(HEX(RANDOM_BYTES(2)), 3), '-', HEX(128 + ASCII(RANDOM_BYTES(1)) % 64),
            HEX(RANDOM_BYTES(1)), '-', HEX(RANDOM_BYTES(6)));
        SET v_id = UNHEX(REPLACE(p_id, '-', ''));
    ELSE
        CALL postrider_parse_id(p_id, 'append.invalid', v_id);
    END IF;
    IF p_not_before IS NULL THEN
        IF NOT p_is_locked THEN
            CALL postrider_lock_key(v_hash, v_now);
        END IF;
        INSERT INTO postrider_outbox
            (connection_id, appended_ms, id, `key`, topic, type, content_type, headers, payload)
        VALUES (p_writer, v_now, v_id, p_key, p_topic, p_type, p_content_type, p_headers,
            p_payload);
        SET p_row = CONCAT('["', HEX(v_id), '",', p_writer - p_first >> 32, ',',
            LAST_INSERT_ID(), ']');
    ELSE
        CALL postrider_parse_time(p_not_before, v_due);
        WHILE p_row IS NULL AND v_failures < 2 DO
            IF v_failures > 0 THEN
                CALL postrider_delete_left_draft(v_id, p_first, p_writer);
            END IF;
            BEGIN
                DECLARE EXIT HANDLER FOR 1062 SET v_failures = v_failures + 1;
                /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
                INSERT INTO postrider_later (connection_id, not_before_ms, slot, size, id, `key`,
                    topic, type, content_type, headers, payload)
                VALUES (p_writer, v_due, CONV(HEX(LEFT(v_hash, 2)), 16, 10),
                    LENGTH(p_payload) + IFNULL(LENGTH(p_headers), 0), v_id, p_key, p_topic, p_type,
                    p_content_type, p_headers, p_payload);
                SET p_row = CONCAT('["', HEX(v_id), '",', p_writer - p_first >> 32, ',0]');
            END;
        END WHILE;
        IF p_row IS NULL THEN
            CALL postrider_refuse_duplicate(v_id, p_on_duplicate);
        END IF;
    END IF;
    -- The caller may still need the id of its own row.
    DO LAST_INSERT_ID(v_last_insert_id);
END;
#--> statement-breakpoint
CREATE PROCEDURE IF NOT EXISTS postrider_refuse_duplicate(
    p_id BINARY(16), p_on_duplicate LONGTEXT CHARSET utf8mb4)
BEGIN
    IF NOT p_on_duplicate <=> 'ignore' THEN
        CALL postrider_refuse(CONCAT('event ', LOWER(INSERT(INSERT(INSERT(INSERT(HEX(p_id),
                21, 0, '-'), 17, 0, '-'), 13, 0, '-'), 9, 0, '-')), ' was appended before'),
            'append.duplicate');
    END IF;
END;
#--> statement-breakpoint
-- Deletes the drafts of these rows, because older relays would deliver them. A rollback would be
-- simpler, but under REPEATABLE READ it locks a gap against all other appends.
CREATE PROCEDURE IF NOT EXISTS postrider_delete_drafts(p_rows LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_id BINARY(16);
    DECLARE v_number BIGINT;
    DECLARE v_rows CURSOR FOR SELECT UNHEX(r.id), r.number FROM JSON_TABLE(p_rows, '$[*]'
        COLUMNS (id CHAR(32) CHARSET ascii PATH '$[0]', number BIGINT PATH '$[2]')) r;
    DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;
    OPEN v_rows;
    LOOP
        FETCH v_rows INTO v_id, v_number;
        IF v_number = 0 THEN
            DELETE l FROM postrider_later l FORCE INDEX (PRIMARY) WHERE id = v_id;
        ELSE
            DELETE FROM postrider_outbox WHERE number = v_number;
        END IF;
    END LOOP;
END;
#--> statement-breakpoint
-- Claims the id of a call's only draft. p_row is the result of postrider_insert_draft.
CREATE PROCEDURE IF NOT EXISTS postrider_claim(
    p_writer BIGINT, p_row VARCHAR(96) CHARSET utf8mb4, p_on_duplicate LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE EXIT HANDLER FOR 1062 BEGIN
        CALL postrider_delete_drafts(CONCAT('[', p_row, ']'));
        CALL postrider_refuse_duplicate(UNHEX(SUBSTRING(p_row, 3, 32)), p_on_duplicate);
    END;
    IF p_row IS NOT NULL THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        INSERT INTO postrider_ids (id, writer) VALUES (UNHEX(SUBSTRING(p_row, 3, 32)), p_writer);
    END IF;
END;
#--> statement-breakpoint
-- Appends one event. The arguments after the payload may be NULL.
CREATE PROCEDURE IF NOT EXISTS postrider_append(
    p_key LONGTEXT CHARSET utf8mb4, p_topic LONGTEXT CHARSET utf8mb4,
    p_type LONGTEXT CHARSET utf8mb4, p_payload LONGBLOB, p_content_type LONGTEXT CHARSET utf8mb4,
    p_headers LONGTEXT CHARSET utf8mb4, p_id LONGTEXT CHARSET utf8mb4,
    p_on_duplicate LONGTEXT CHARSET utf8mb4, p_not_before LONGTEXT CHARSET utf8mb4)
BEGIN
    GET DIAGNOSTICS @postrider_warnings = NUMBER;
    GET DIAGNOSTICS CONDITION @postrider_warnings
        @postrider_errno = MYSQL_ERRNO, @postrider_warning = MESSAGE_TEXT;
    IF @postrider_warnings > 0 AND @postrider_errno = 1366 AND @@error_count = 0 THEN
        CALL postrider_check_conversion(@postrider_warning);
    END IF;
    BEGIN
        DECLARE v_writer BIGINT;
        DECLARE v_row VARCHAR(96) CHARSET utf8mb4;
        CALL postrider_begin_call(1, v_writer);
        CALL postrider_insert_draft(v_writer, v_writer, FALSE, p_key, p_topic, p_type, p_payload,
            p_content_type, p_headers, p_id, p_on_duplicate, p_not_before, v_row);
        CALL postrider_claim(v_writer, v_row, p_on_duplicate);
    END;
END;
#--> statement-breakpoint
CREATE PROCEDURE IF NOT EXISTS postrider_append_json(
    p_key LONGTEXT CHARSET utf8mb4, p_topic LONGTEXT CHARSET utf8mb4,
    p_type LONGTEXT CHARSET utf8mb4, p_payload LONGTEXT CHARSET utf8mb4)
BEGIN
    GET DIAGNOSTICS @postrider_warnings = NUMBER;
    GET DIAGNOSTICS CONDITION @postrider_warnings
        @postrider_errno = MYSQL_ERRNO, @postrider_warning = MESSAGE_TEXT;
    IF @postrider_warnings > 0 AND @postrider_errno = 1366 AND @@error_count = 0 THEN
        CALL postrider_check_conversion(@postrider_warning);
    END IF;
    IF JSON_VALID(p_payload) IS NOT TRUE THEN
        CALL postrider_refuse(
            'the payload is not JSON, or nested too deeply; correct it, or call postrider_append',
            'append.invalid');
    END IF;
    BEGIN
        DECLARE v_writer BIGINT;
        DECLARE v_id, v_row VARCHAR(96) CHARSET utf8mb4;
        CALL postrider_begin_call(1, v_writer);
        CALL postrider_insert_draft(v_writer, v_writer, FALSE, p_key, p_topic, p_type, p_payload,
            'application/json', NULL, v_id, NULL, NULL, v_row);
        CALL postrider_claim(v_writer, v_row, NULL);
    END;
END;
#--> statement-breakpoint
-- Appends a JSON array of events, as the language packages send it. append.sql explains drafts.
--
-- Invariant: the short cuts for one event and for usual events accept only what
-- postrider_insert_drafts accepts, and store the same. They leave all else to that procedure.
-- Appends an array of one event, without the temporary table that a cursor needs. If the event has
-- an unknown member, it does nothing, and p_id is NULL.
CREATE PROCEDURE IF NOT EXISTS postrider_append_single(
    p_writer BIGINT, p_events LONGTEXT CHARSET utf8mb4, p_on_duplicate LONGTEXT CHARSET utf8mb4,
    OUT p_id LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_key, v_topic, v_type, v_base64, v_content_type, v_headers, v_due
        LONGTEXT CHARSET utf8mb4;
    DECLARE v_row VARCHAR(96) CHARSET utf8mb4;
    DECLARE v_payload LONGBLOB;
    DECLARE EXIT HANDLER FOR NOT FOUND SET p_id = NULL;
    -- MariaDB's error for bad base64. MySQL returns NULL.
    DECLARE CONTINUE HANDLER FOR 1958 SET v_payload = NULL;
    SELECT e.k, e.topic, e.type, e.base64, e.content_type, e.headers, e.id, e.due
    INTO v_key, v_topic, v_type, v_base64, v_content_type, v_headers, p_id, v_due
    FROM JSON_TABLE(p_events, '$[*]' COLUMNS (whole JSON PATH '$',
        k LONGTEXT CHARSET utf8mb4 PATH '$.key', topic LONGTEXT CHARSET utf8mb4 PATH '$.topic',
        type LONGTEXT CHARSET utf8mb4 PATH '$.type',
        base64 LONGTEXT CHARSET utf8mb4 PATH '$.base64',
        content_type JSON PATH '$.content_type', headers JSON PATH '$.headers',
        id JSON PATH '$.id', due JSON PATH '$.not_before')) e
    WHERE JSON_CONTAINS(
        '["key","topic","type","base64","content_type","headers","id","not_before"]',
        JSON_KEYS(e.whole))
    LIMIT 1;
    SET v_payload = FROM_BASE64(v_base64);
    SET p_id = JSON_UNQUOTE(NULLIF(p_id, 'null'));
    CALL postrider_insert_draft(p_writer, p_writer, FALSE, v_key, v_topic, v_type, v_payload,
        JSON_UNQUOTE(NULLIF(v_content_type, 'null')), JSON_UNQUOTE(NULLIF(v_headers, 'null')), p_id,
        p_on_duplicate, JSON_UNQUOTE(NULLIF(v_due, 'null')), v_row);
    SET p_id = LOWER(p_id);
    CALL postrider_claim(p_writer, v_row, p_on_duplicate);
END;
#--> statement-breakpoint
-- Follows an error between two drafts. p_rows has a comma before each row.
CREATE PROCEDURE IF NOT EXISTS postrider_abandon_drafts(p_rows LONGTEXT CHARSET utf8mb4)
BEGIN
    -- After a deadlock, the savepoint is gone with the transaction and its drafts.
    DECLARE EXIT HANDLER FOR 1305 BEGIN END;
    RELEASE SAVEPOINT postrider_call;
    CALL postrider_delete_drafts(CONCAT('[', SUBSTRING(p_rows, 2), ']'));
END;
#--> statement-breakpoint
-- Does the work of postrider_insert_drafts if all events are usual: small, valid and not for later.
-- Otherwise it does nothing, and its results are NULL. The keys must be locked.
--
-- One query checks all events. Its columns are short, because MariaDB keeps a cursor on disk if an
-- expression can have over 512 bytes. Each row has its own INSERT, because on MariaDB an
-- INSERT ... SELECT would hold the table's AUTO-INC lock against all other appends.
CREATE PROCEDURE IF NOT EXISTS postrider_insert_usual_drafts(
    p_first BIGINT, p_events LONGTEXT CHARSET utf8mb4, p_count INT,
    OUT p_rows LONGTEXT CHARSET utf8mb4, OUT p_ids LONGTEXT CHARSET utf8mb4)
usual: BEGIN
    DECLARE v_now BIGINT
        DEFAULT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000;
    -- A new id has a counter with a random start (RFC 9562, 6.2), then 32 bits of a seeded hash.
    DECLARE v_front CHAR(19) CHARSET utf8mb4 DEFAULT CONCAT(
        INSERT(LPAD(HEX(v_now), 12, '0'), 9, 0, '-'), '-7', LEFT(HEX(RANDOM_BYTES(2)), 3), '-');
    DECLARE v_counter BIGINT DEFAULT CONV(HEX(RANDOM_BYTES(4)), 16, 10) & 536870911 | 1 << 31;
    DECLARE v_seed BINARY(16) DEFAULT RANDOM_BYTES(16);
    DECLARE v_last_insert_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
    DECLARE v_key, v_topic, v_type, v_content_type, v_headers, v_checked VARBINARY(512);
    DECLARE v_base64 VARBINARY(8192);
    DECLARE v_id CHAR(36) CHARSET utf8mb4;
    DECLARE v_ids, v_part, v_rows, v_new_rows LONGBLOB DEFAULT '';
    DECLARE v_is_usual BOOL;
    DECLARE v_at INT DEFAULT 0;
    -- An unusual event comes first. Without the buffer, MariaDB parses each event again after the
    -- sort.
    DECLARE v_events CURSOR FOR
        SELECT /*M! SQL_BUFFER_RESULT */
            (LENGTH(e.k) BETWEEN 1 AND 512 AND LENGTH(e.topic) BETWEEN 1 AND 255
                AND LENGTH(e.type) BETWEEN 1 AND 255 AND LENGTH(e.content_type) BETWEEN 1 AND 255
                AND CONCAT(e.k, e.topic, e.type, e.content_type) NOT REGEXP '[[:cntrl:]]'
                AND LENGTH(e.base64) < 8192 AND FROM_BASE64(e.base64) IS NOT NULL
                AND IFNULL(LENGTH(e.headers), 0) <= 512 AND e.due IS NULL
                AND (e.id IS NULL OR LENGTH(e.id) = 36
                    AND e.id REGEXP '^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){4}[0-9a-fA-F]{8}')
                AND JSON_CONTAINS(
                    '["key","topic","type","base64","content_type","headers","id","not_before"]',
                    e.names)) IS TRUE AS is_usual,
            LEFT(CAST(e.k AS BINARY), 512), LEFT(CAST(e.topic AS BINARY), 255),
            LEFT(CAST(e.type AS BINARY), 255), LEFT(CAST(e.content_type AS BINARY), 255),
            LEFT(CAST(e.headers AS BINARY), 512), e.base64,
            LOWER(LEFT(IFNULL(e.id, CONCAT(v_front, INSERT(HEX(v_counter + e.n), 5, 0, '-'),
                SHA2(CONCAT(v_seed, e.n), 256))), 36))
        FROM (SELECT j.n, JSON_KEYS(j.whole) AS names, j.k, j.topic, j.type, j.base64,
                IFNULL(JSON_UNQUOTE(NULLIF(CAST(j.content_type AS CHAR CHARSET utf8mb4), 'null')),
                    'application/octet-stream') AS content_type,
                JSON_UNQUOTE(NULLIF(CAST(j.headers AS CHAR CHARSET utf8mb4), 'null')) AS headers,
                JSON_UNQUOTE(NULLIF(CAST(j.id AS CHAR CHARSET utf8mb4), 'null')) AS id,
                NULLIF(CAST(j.due AS BINARY), 'null') AS due
            FROM JSON_TABLE(p_events, '$[*]' COLUMNS (n FOR ORDINALITY, whole JSON PATH '$',
                k LONGTEXT CHARSET utf8mb4 PATH '$.key',
                topic LONGTEXT CHARSET utf8mb4 PATH '$.topic',
                type LONGTEXT CHARSET utf8mb4 PATH '$.type',
                base64 VARCHAR(8192) CHARSET ascii PATH '$.base64',
                content_type JSON PATH '$.content_type', headers JSON PATH '$.headers',
                id JSON PATH '$.id', due JSON PATH '$.not_before')) j) e
        ORDER BY is_usual, e.n;
    DECLARE EXIT HANDLER FOR SQLEXCEPTION, NOT FOUND BEGIN
        CALL postrider_abandon_drafts(CONCAT(v_rows, v_new_rows));
        RESIGNAL;
    END;
    OPEN v_events;
    SAVEPOINT postrider_call;
    WHILE v_at < p_count DO
        FETCH v_events
        INTO v_is_usual, v_key, v_topic, v_type, v_content_type, v_headers, v_base64, v_id;
        IF NOT v_is_usual THEN
            LEAVE usual;
        ELSEIF v_headers IS NOT NULL AND NOT v_headers <=> v_checked THEN
            -- A transaction's events often have the same headers, such as those of its trace.
            CALL postrider_check_headers(v_headers);
            SET v_checked = v_headers;
        END IF;
        INSERT INTO postrider_outbox
            (connection_id, appended_ms, id, `key`, topic, type, content_type, headers, payload)
        VALUES (p_first + (v_at << 32), v_now, UNHEX(REPLACE(v_id, '-', '')), v_key, v_topic,
            v_type, v_content_type, v_headers, FROM_BASE64(v_base64));
        SET v_new_rows = CONCAT(v_new_rows, ',["', REPLACE(v_id, '-', ''), '",', v_at, ',',
                LAST_INSERT_ID(), ']'),
            v_last_insert_id = LAST_INSERT_ID(v_last_insert_id),
            v_part = CONCAT(v_part, ',', v_id), v_at = v_at + 1;
        IF v_at % 256 = 0 OR v_at = p_count THEN
            SET v_ids = CONCAT(v_ids, v_part), v_rows = CONCAT(v_rows, v_new_rows);
            SET v_part = '', v_new_rows = '';
        END IF;
    END WHILE;
    CLOSE v_events;
    SET p_rows = CONCAT('[', SUBSTRING(v_rows, 2), ']'), p_ids = SUBSTRING(v_ids, 2);
    RELEASE SAVEPOINT postrider_call;
END;
#--> statement-breakpoint
-- Inserts the drafts of any batch. Returns their rows as a JSON array, and all ids joined by
-- commas.
CREATE PROCEDURE IF NOT EXISTS postrider_insert_drafts(
    p_first BIGINT, p_events LONGTEXT CHARSET utf8mb4, p_count INT,
    p_on_duplicate LONGTEXT CHARSET utf8mb4, OUT p_rows LONGTEXT CHARSET utf8mb4,
    OUT p_ids LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_names, v_key, v_topic, v_type, v_base64, v_content_type, v_headers, v_id, v_due
        LONGTEXT CHARSET utf8mb4;
    DECLARE v_ids, v_part, v_rows, v_new_rows LONGTEXT CHARSET utf8mb4 DEFAULT '';
    DECLARE v_row VARCHAR(96) CHARSET utf8mb4;
    DECLARE v_payload LONGBLOB;
    DECLARE v_at INT DEFAULT 0;
    -- Optional fields are read as JSON, because a text column turns an array into NULL.
    DECLARE v_events CURSOR FOR
        SELECT JSON_KEYS(e.whole), e.k, e.topic, e.type, e.base64, e.content_type, e.headers, e.id,
            e.due
        FROM JSON_TABLE(p_events, '$[*]' COLUMNS (n FOR ORDINALITY, whole JSON PATH '$',
            k LONGTEXT CHARSET utf8mb4 PATH '$.key', topic LONGTEXT CHARSET utf8mb4 PATH '$.topic',
            type LONGTEXT CHARSET utf8mb4 PATH '$.type',
            base64 LONGTEXT CHARSET utf8mb4 PATH '$.base64',
            content_type JSON PATH '$.content_type', headers JSON PATH '$.headers',
            id JSON PATH '$.id', due JSON PATH '$.not_before')) e
        ORDER BY e.n;
    DECLARE EXIT HANDLER FOR SQLEXCEPTION, NOT FOUND BEGIN
        CALL postrider_abandon_drafts(CONCAT(v_rows, v_new_rows));
        RESIGNAL;
    END;
    SAVEPOINT postrider_call;
    OPEN v_events;
    WHILE v_at < p_count DO
        FETCH v_events
        INTO v_names, v_key, v_topic, v_type, v_base64, v_content_type, v_headers, v_id, v_due;
        SET v_names = REGEXP_REPLACE(v_names,
            '(?-i)"(key|topic|type|base64|content_type|headers|id|not_before)"(, *)?', '');
        IF v_names <> '[]' THEN
            CALL postrider_refuse(CONCAT('an event has the unknown member ',
                LEFT(REGEXP_SUBSTR(v_names, '"[^"]*"'), 32), '; correct or remove it'),
                'append.invalid');
        END IF;
        BEGIN
            DECLARE CONTINUE HANDLER FOR 1958 SET v_payload = NULL;
            SET v_payload = FROM_BASE64(v_base64);
        END;
        SET v_id = JSON_UNQUOTE(NULLIF(v_id, 'null'));
        CALL postrider_insert_draft(p_first, p_first + (v_at << 32), p_count > 1, v_key, v_topic,
            v_type, v_payload, JSON_UNQUOTE(NULLIF(v_content_type, 'null')),
            JSON_UNQUOTE(NULLIF(v_headers, 'null')), v_id, p_on_duplicate,
            JSON_UNQUOTE(NULLIF(v_due, 'null')), v_row);
        SET v_part = CONCAT(v_part, ',', LOWER(v_id)), v_at = v_at + 1,
            v_new_rows = CONCAT_WS(',', v_new_rows, v_row);
        -- Each addition copies the long text, so it grows by many ids at once.
        IF v_at % 256 = 0 OR v_at = p_count THEN
            SET v_ids = CONCAT(v_ids, v_part), v_rows = CONCAT(v_rows, v_new_rows);
            SET v_part = '', v_new_rows = '';
        END IF;
    END WHILE;
    CLOSE v_events;
    SET p_rows = CONCAT('[', SUBSTRING(v_rows, 2), ']'), p_ids = SUBSTRING(v_ids, 2);
    RELEASE SAVEPOINT postrider_call;
END;
#--> statement-breakpoint
-- Follows a batch's claim that has met ids which were appended before.
CREATE PROCEDURE IF NOT EXISTS postrider_settle_duplicates(
    p_first BIGINT, p_rows LONGTEXT CHARSET utf8mb4, p_on_duplicate LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_lost LONGTEXT CHARSET utf8mb4;
    /*M! SET STATEMENT group_concat_max_len = 1073741824 FOR */
    SELECT JSON_ARRAYAGG(JSON_ARRAY(r.id, r.place, r.number)) INTO v_lost
    FROM JSON_TABLE(p_rows, '$[*]' COLUMNS (id CHAR(32) CHARSET utf8mb4 PATH '$[0]',
        place BIGINT PATH '$[1]', number BIGINT PATH '$[2]')) r
    WHERE NOT (SELECT i.writer FROM postrider_ids i WHERE i.id = UNHEX(r.id))
        <=> p_first + (r.place << 32);
    IF NOT p_on_duplicate <=> 'ignore' THEN
        /*M! SET STATEMENT sql_safe_updates = 0 FOR */
        DELETE i FROM JSON_TABLE(p_rows, '$[*]'
            COLUMNS (id CHAR(32) CHARSET ascii PATH '$[0]', place BIGINT PATH '$[1]')) r
        STRAIGHT_JOIN postrider_ids i FORCE INDEX (PRIMARY) ON i.id = UNHEX(r.id)
        WHERE i.writer = p_first + (r.place << 32);
    END IF;
    CALL postrider_delete_drafts(IF(p_on_duplicate <=> 'ignore', v_lost, p_rows));
    CALL postrider_refuse_duplicate(UNHEX(JSON_UNQUOTE(JSON_EXTRACT(v_lost, '$[0][0]'))),
        p_on_duplicate);
END;
#--> statement-breakpoint
-- Appends all events or none, and returns their ids, joined by commas. MySQL sorts the names of an
-- object, so headers keep their order only as a string that holds the object.
CREATE PROCEDURE IF NOT EXISTS postrider_append_many(
    p_events LONGTEXT CHARSET utf8mb4, p_on_duplicate LONGTEXT CHARSET utf8mb4)
BEGIN
    GET DIAGNOSTICS @postrider_warnings = NUMBER;
    GET DIAGNOSTICS CONDITION @postrider_warnings
        @postrider_errno = MYSQL_ERRNO, @postrider_warning = MESSAGE_TEXT;
    IF @postrider_warnings > 0 AND @postrider_errno = 1366 AND @@error_count = 0 THEN
        CALL postrider_check_conversion(@postrider_warning);
    END IF;
    BEGIN
        DECLARE v_rows, v_ids LONGTEXT CHARSET utf8mb4;
        DECLARE v_first BIGINT;
        DECLARE v_count INT;
        IF JSON_VALID(p_events) THEN
            SET v_count = IF(JSON_TYPE(p_events) = 'ARRAY', JSON_LENGTH(p_events), NULL);
        END IF;
        CALL postrider_begin_call(IFNULL(v_count, 0), v_first);
        IF v_count IS NULL OR v_count > 100000 THEN
            CALL postrider_refuse('events must be a JSON array of at most 100000 objects',
                'append.invalid');
        ELSEIF v_count = 1 THEN
            CALL postrider_append_single(v_first, p_events, p_on_duplicate, v_ids);
        ELSEIF v_count > 1 THEN
            CALL postrider_lock_keys(p_events);
            -- Large events would be parsed in vain.
            IF IFNULL(p_on_duplicate, 'fail') IN ('fail', 'ignore')
                AND LENGTH(p_events) < 8192 * v_count
            THEN
                CALL postrider_insert_usual_drafts(v_first, p_events, v_count, v_rows, v_ids);
            END IF;
        END IF;
        IF v_ids IS NULL THEN
            CALL postrider_insert_drafts(v_first, p_events, v_count, p_on_duplicate, v_rows, v_ids);
        END IF;
        -- A single event has been claimed already.
        IF v_rows IS NOT NULL THEN
            -- A failed insert of several rows would lock a gap.
            /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
            INSERT IGNORE INTO postrider_ids (id, writer)
            SELECT UNHEX(r.id), v_first + (r.place << 32) FROM JSON_TABLE(v_rows, '$[*]'
                COLUMNS (id CHAR(32) CHARSET ascii PATH '$[0]', place BIGINT PATH '$[1]')) r
            ORDER BY 1, 2;
            IF ROW_COUNT() < JSON_LENGTH(v_rows) THEN
                CALL postrider_settle_duplicates(v_first, v_rows, p_on_duplicate);
            END IF;
        END IF;
        SELECT v_ids AS result;
    END;
END;
#--> statement-breakpoint
-- Events that wait for their time.
-- Removes an event that waits for its time, and returns whether there was one.
CREATE PROCEDURE IF NOT EXISTS postrider_cancel(p_id LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_last_insert_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
    DECLARE v_id BINARY(16);
    DECLARE v_is_in_transaction BOOL DEFAULT TRUE;
    DECLARE v_count INT DEFAULT 0;
    DECLARE v_due BIGINT DEFAULT 0;
    CALL postrider_parse_id(p_id, 'append.invalid', v_id);
    BEGIN
        DECLARE EXIT HANDLER FOR SQLSTATE '45000' SET v_is_in_transaction = FALSE;
        CALL postrider_require_transaction('append.transaction');
    END;
    -- Deleting a missing row would lock a gap until the commit, and block other appends. So a
    -- placeholder fills it. Relays pass over a negative time.
    IF v_is_in_transaction THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        INSERT INTO postrider_later
            (id, not_before_ms, slot, size, `key`, topic, type, content_type, payload)
        VALUES (v_id, -1, 0, 0, '', '', '', '', '') ON DUPLICATE KEY UPDATE slot = slot;
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        SELECT not_before_ms INTO v_due FROM postrider_later WHERE id = v_id FOR UPDATE;
    END IF;
    IF v_due < 0 THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        DELETE l FROM postrider_later l FORCE INDEX (PRIMARY) WHERE id = v_id;
    ELSE
        -- One statement, so that no claim outlives its event. If the row is a draft, the id may
        -- belong to another event.
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        DELETE l, i FROM postrider_later l FORCE INDEX (PRIMARY) LEFT JOIN postrider_ids i
            ON i.id = l.id AND (i.writer = l.connection_id OR IFNULL(l.connection_id, 0) >> 32 = 0)
        WHERE l.id = v_id;
        SET v_count = ROW_COUNT();
    END IF;
    DO LAST_INSERT_ID(v_last_insert_id);
    SELECT IF(v_count > 0, 'true', 'false') AS result;
END;
#--> statement-breakpoint
-- The ids of the events that consumers have handled.
-- Records that a consumer handles an event, and returns whether it is the first time. It waits for
-- another open handler of the same event.
CREATE PROCEDURE IF NOT EXISTS postrider_first_time(
    p_consumer LONGTEXT CHARSET utf8mb4, p_id LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_id BINARY(16);
    DECLARE v_result VARCHAR(5) CHARSET utf8mb4 DEFAULT 'true';
    DECLARE CONTINUE HANDLER FOR 1062 SET v_result = 'false';
    CALL postrider_check_text('consumer', p_consumer, 255, 'inbox.invalid');
    CALL postrider_parse_id(p_id, 'inbox.invalid', v_id);
    CALL postrider_require_transaction('inbox.transaction');
    /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
    INSERT INTO postrider_inbox (consumer, id, seen_ms)
    VALUES (p_consumer, v_id, TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000);
    SELECT v_result AS result;
END;
#--> statement-breakpoint
-- Deletes up to p_max of a consumer's ids that are older than p_seconds, and returns how many.
-- It deletes them one by one, because a range would lock gaps against running handlers.
CREATE PROCEDURE IF NOT EXISTS postrider_prune_inbox(
    p_consumer LONGTEXT CHARSET utf8mb4, p_seconds BIGINT, p_max BIGINT)
BEGIN
    DECLARE v_id BINARY(16);
    DECLARE v_consumer VARBINARY(255);
    DECLARE v_before BIGINT;
    DECLARE v_count BIGINT DEFAULT 0;
    DECLARE v_is_own BOOL DEFAULT FALSE;
    DECLARE v_ids CURSOR FOR SELECT id FROM postrider_inbox
        WHERE consumer = v_consumer AND seen_ms <= v_before ORDER BY seen_ms LIMIT p_max;
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN IF v_is_own THEN ROLLBACK; END IF; RESIGNAL; END;
    CALL postrider_check_text('consumer', p_consumer, 255, 'inbox.invalid');
    IF p_seconds < 0 OR p_max < 1 THEN
        CALL postrider_refuse('pass seconds >= 0 and max > 0', 'inbox.invalid');
    END IF;
    SET v_consumer = p_consumer, p_max = IFNULL(p_max, 10000),
        v_before = TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000
            - LEAST(IFNULL(p_seconds, 1209600), 999999999999) * 1000;
    BEGIN
        -- Otherwise each row would be a commit.
        DECLARE EXIT HANDLER FOR SQLSTATE '45000' BEGIN START TRANSACTION; SET v_is_own = TRUE; END;
        CALL postrider_require_transaction('inbox.transaction');
    END;
    OPEN v_ids;
    BEGIN
        DECLARE EXIT HANDLER FOR NOT FOUND CLOSE v_ids;
        LOOP
            FETCH v_ids INTO v_id;
            /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
            DELETE FROM postrider_inbox
            WHERE consumer = v_consumer AND id = v_id AND seen_ms + 0 <= v_before;
            SET v_count = v_count + ROW_COUNT();
        END LOOP;
    END;
    IF v_is_own THEN
        COMMIT AND NO CHAIN NO RELEASE;
    END IF;
    SELECT CAST(v_count AS CHAR CHARSET utf8mb4) AS result;
END;
#--> statement-breakpoint
-- Returns the cursor that a consumer has saved for the HTTP feed, or an empty text.
CREATE PROCEDURE IF NOT EXISTS postrider_read_inbox_cursor(p_consumer LONGTEXT CHARSET utf8mb4)
BEGIN
    SELECT IFNULL(MAX(CONVERT(feed_cursor USING utf8mb4)), '') AS result
    FROM postrider_inbox_cursor WHERE consumer = CAST(p_consumer AS BINARY);
END;
#--> statement-breakpoint
-- Saves a consumer's cursor, unless another reader has moved it from p_previous. Returns whether it
-- did. Other readers wait until the caller's transaction ends.
CREATE PROCEDURE IF NOT EXISTS postrider_save_inbox_cursor(p_consumer LONGTEXT CHARSET utf8mb4,
    p_next LONGTEXT CHARSET utf8mb4, p_previous LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_is_unmoved BOOL;
    CALL postrider_check_text('consumer', p_consumer, 255, 'inbox.invalid');
    CALL postrider_require_transaction('inbox.transaction');
    /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
    INSERT INTO postrider_inbox_cursor (consumer, feed_cursor) VALUES (p_consumer, p_previous)
    ON DUPLICATE KEY UPDATE consumer = consumer;
    /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
    SELECT feed_cursor = CAST(p_previous AS BINARY) INTO v_is_unmoved
    FROM postrider_inbox_cursor WHERE consumer = CAST(p_consumer AS BINARY) FOR UPDATE;
    /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
    UPDATE postrider_inbox_cursor SET feed_cursor = p_next
    WHERE consumer = CAST(p_consumer AS BINARY) AND v_is_unmoved;
    SELECT IF(v_is_unmoved, 'true', 'false') AS result;
END;
#--> statement-breakpoint
-- What an application's tests call.
-- Returns this connection's events that no relay has taken, as a JSON array.
CREATE PROCEDURE IF NOT EXISTS postrider_appended()
BEGIN
    DECLARE v_all, v_one LONGTEXT CHARSET utf8mb4;
    DECLARE v_events CURSOR FOR
        SELECT JSON_OBJECT('id', LOWER(INSERT(INSERT(INSERT(INSERT(HEX(e.id),
                21, 0, '-'), 17, 0, '-'), 13, 0, '-'), 9, 0, '-')),
            'key', CONVERT(e.`key` USING utf8mb4), 'topic', CONVERT(e.topic USING utf8mb4),
            'type', CONVERT(e.type USING utf8mb4),
            'content_type', CONVERT(e.content_type USING utf8mb4),
            'headers', JSON_EXTRACT(CONVERT(e.headers USING utf8mb4), '$'), 'hex', HEX(e.payload),
            'not_before', CONCAT(LEFT(DATE_FORMAT(TIMESTAMP '1970-01-01 00:00:00'
                + INTERVAL e.due * 1000 MICROSECOND, '%Y-%m-%dT%H:%i:%s.%f'), 23), 'Z'))
        FROM (SELECT connection_id, number, not_before_ms AS due, id, `key`, topic, type,
                content_type, headers, payload
            FROM postrider_later WHERE connection_id & 4294967295 = CONNECTION_ID()
            UNION ALL SELECT connection_id, number, NULL, id, `key`, topic, type, content_type,
                headers, payload
            FROM postrider_outbox WHERE connection_id & 4294967295 = CONNECTION_ID()) e
        JOIN postrider_ids i ON i.id = e.id AND i.writer = e.connection_id
        ORDER BY e.due IS NOT NULL, e.number;
    OPEN v_events;
    BEGIN
        DECLARE EXIT HANDLER FOR NOT FOUND CLOSE v_events;
        LOOP
            FETCH v_events INTO v_one;
            SET v_all = CONCAT_WS(',', v_all, v_one);
        END LOOP;
    END;
    SELECT CONCAT('[', IFNULL(v_all, ''), ']') AS result;
END;
#--> statement-breakpoint
-- Deletes events, dead letters and the inbox, and returns the number of events. No role gets it.
CREATE PROCEDURE IF NOT EXISTS postrider_reset_for_tests() SQL SECURITY INVOKER
BEGIN
    DECLARE v_count BIGINT;
    IF LOWER(DATABASE()) NOT REGEXP '(^|[-_. 0-9])test(s|ing|db)?($|[-_. 0-9])' THEN
        CALL postrider_refuse('reset only a database named like shop_test', 'reset.refused');
    END IF;
    DELETE FROM postrider_later;
    SET v_count = ROW_COUNT();
    DELETE FROM postrider_outbox;
    SET v_count = v_count + ROW_COUNT();
    UPDATE postrider_state
    SET horizon = IFNULL((SELECT MAX(position) FROM postrider_feed), horizon);
    DELETE FROM postrider_feed;
    SET v_count = v_count + ROW_COUNT();
    DELETE FROM postrider_ids;
    -- A running relay loses its leases, and reads its checkpoints again.
    UPDATE postrider_leases SET epoch = epoch + 1;
    UPDATE postrider_checkpoints SET position = (SELECT horizon FROM postrider_state);
    DELETE FROM postrider_dead_letters;
    DELETE FROM postrider_inbox;
    DELETE FROM postrider_inbox_cursor;
    SELECT CAST(v_count AS CHAR CHARSET utf8mb4) AS result;
END;
#--> statement-breakpoint
-- Gives rights, and checks them.
-- Gives an account the rights of a writer, an inbox, a store of documents or a relay.
CREATE PROCEDURE IF NOT EXISTS postrider_grant(
    p_role TEXT CHARSET utf8mb4, p_user TEXT CHARSET utf8mb4, p_host TEXT CHARSET utf8mb4)
SQL SECURITY INVOKER
BEGIN
    DECLARE v_rights, v_right TEXT CHARSET utf8mb4;
    SET v_rights = CONCAT('R state,R key_locks,X check,', CASE p_role
        WHEN 'writer' THEN 'X append,X append_json,X append_many,X lock_keys,X cancel,X appended,'
        WHEN 'inbox' THEN 'X first_time,X prune_inbox,X read_inbox_cursor,X save_inbox_cursor,'
        WHEN 'documents' THEN 'W documents,X append,X append_many,X lock_keys,'
        WHEN 'relay' THEN CONCAT('W state,W outbox,W feed,W later,W ids,W key_locks,W leases,',
            'W keys,W relays,W rates,W checkpoints,W dead_letters,W history,E documents,') END);
    IF v_rights IS NULL OR p_user IS NULL OR p_host IS NULL THEN
        SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT =
            'postrider: pass writer, inbox, documents or relay, then a user and its host';
    END IF;
    WHILE v_rights <> '' DO
        SET v_right = SUBSTRING_INDEX(v_rights, ',', 1);
        SET v_rights = SUBSTRING(v_rights, LENGTH(v_right) + 2);
        SET @postrider_grant = CONCAT('GRANT ', CASE LEFT(v_right, 1)
            WHEN 'R' THEN 'SELECT ON' WHEN 'W' THEN 'SELECT, INSERT, UPDATE, DELETE ON'
            WHEN 'E' THEN 'SELECT (expires_ms), DELETE ON' ELSE 'EXECUTE ON PROCEDURE' END,
            ' postrider_', SUBSTRING(v_right, 3), ' TO ', QUOTE(p_user), '@', QUOTE(p_host));
        PREPARE postrider_grant FROM @postrider_grant;
        EXECUTE postrider_grant;
        DEALLOCATE PREPARE postrider_grant;
    END WHILE;
END;
#--> statement-breakpoint
-- Fails if appends would. It only prepares their statements, so it changes and locks nothing.
-- It is created last, and tells the version of all procedures in @postrider_version.
CREATE PROCEDURE IF NOT EXISTS postrider_check()
BEGIN
    DECLARE v_statements TEXT CHARSET utf8mb4 DEFAULT CONCAT(
        'SELECT slot FROM postrider_key_locks;UPDATE postrider_keys SET used_ms = 0;',
        'INSERT INTO postrider_keys SELECT * FROM postrider_keys;',
        'INSERT INTO postrider_ids SELECT id, writer FROM postrider_ids;DELETE FROM postrider_ids;',
        'INSERT INTO postrider_later SELECT * FROM postrider_later;DELETE FROM postrider_later;',
        'INSERT INTO postrider_outbox SELECT * FROM postrider_outbox;');
    IF VERSION() LIKE '%MariaDB%' /*M! AND FALSE */ THEN
        CALL postrider_refuse('the client removed comments that MariaDB needs; run postrider init',
            'mysql.procedures');
    ELSEIF (SELECT COUNT(*) FROM information_schema.routines WHERE routine_schema = DATABASE()
        AND routine_name IN (
            'postrider_refuse',
            'postrider_require_transaction',
            'postrider_check_conversion',
            'postrider_check_text',
            'postrider_check_headers',
            'postrider_parse_id',
            'postrider_parse_time',
            'postrider_lock_key',
            'postrider_lock_keys',
            'postrider_begin_call',
            'postrider_delete_left_draft',
            'postrider_insert_draft',
            'postrider_refuse_duplicate',
            'postrider_delete_drafts',
            'postrider_claim',
            'postrider_append',
            'postrider_append_json',
            'postrider_append_single',
            'postrider_abandon_drafts',
            'postrider_insert_usual_drafts',
            'postrider_insert_drafts',
            'postrider_settle_duplicates',
            'postrider_append_many',
            'postrider_cancel',
            'postrider_first_time',
            'postrider_prune_inbox',
            'postrider_read_inbox_cursor',
            'postrider_save_inbox_cursor',
            'postrider_appended',
            'postrider_reset_for_tests',
            'postrider_grant',
            'postrider_check')) < 32
    THEN
        CALL postrider_refuse('a procedure is missing; run postrider init', 'mysql.procedures');
    END IF;
    CALL postrider_check_text('key', 'key', 3, 'mysql.procedures');
    WHILE v_statements <> '' DO
        SET @postrider_sql = SUBSTRING_INDEX(v_statements, ';', 1);
        SET v_statements = SUBSTRING(v_statements, LENGTH(@postrider_sql) + 2);
        PREPARE postrider_sql FROM @postrider_sql;
        DEALLOCATE PREPARE postrider_sql;
    END WHILE;
    SET @postrider_version = 2;
END;
#--> statement-breakpoint
SET @postrider_has_writer = EXISTS (SELECT 1 FROM information_schema.columns
    WHERE table_schema = DATABASE() AND table_name = 'postrider_ids' AND column_name = 'writer');
#--> statement-breakpoint
INSERT IGNORE INTO postrider_state
    (only_row, version, compatible_from, identity, generations, horizon)
VALUES (1, IF(@postrider_has_writer, 2, 1), 1, LOWER(HEX(RANDOM_BYTES(16))), '[[8,"00000000000000000000000000"]]',
    UNHEX(REPEAT('00', 16)));
#--> statement-breakpoint
COMMIT;
#--> statement-breakpoint
SET SESSION sql_mode = @postrider_sql_mode, collation_connection = @postrider_collation,
    lock_wait_timeout = @postrider_timeout;
