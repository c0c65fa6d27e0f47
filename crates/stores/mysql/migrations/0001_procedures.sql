-- What applications call. These are procedures, because a function needs SUPER where the binlog
-- is on. They run with their creator's rights. A result is one text in the column "result".
-- A refusal ends in a code in brackets, and has at most 128 characters.
--
-- With innodb_snapshot_isolation, MariaDB ends a transaction that locks a row newer than its
-- snapshot. Each statement that can meet such a row turns that off for itself.

-- A procedure keeps the mode under which it was created, whatever its caller's is.
SET @postrider_sql_mode = @@SESSION.sql_mode;
SET SESSION sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION';

DELIMITER $$

CREATE PROCEDURE IF NOT EXISTS postrider_refuse(
    p_text TEXT CHARSET utf8mb4, p_code TEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_text VARCHAR(128) CHARSET utf8mb4
        DEFAULT CONCAT('postrider: ', LEFT(p_text, 96), ' [', p_code, ']');
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = v_text;
END$$

-- Outside a transaction, a savepoint is gone when its statement ends.
CREATE PROCEDURE IF NOT EXISTS postrider_require_transaction(p_code TEXT CHARSET utf8mb4)
BEGIN
    DECLARE EXIT HANDLER FOR 1305
        CALL postrider_refuse('no transaction is open; begin one first', p_code);
    SAVEPOINT postrider_probe;
    RELEASE SAVEPOINT postrider_probe;
END$$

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
END$$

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
END$$

CREATE PROCEDURE IF NOT EXISTS postrider_parse_id(
    p_text LONGTEXT CHARSET utf8mb4, p_code TEXT CHARSET utf8mb4, OUT p_id BINARY(16))
BEGIN
    IF p_text IS NULL OR LENGTH(p_text) <> 36
        OR p_text NOT REGEXP '^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){4}[0-9a-fA-F]{8}'
    THEN
        CALL postrider_refuse('the id is not a UUID; pass its 36 characters', p_code);
    END IF;
    SET p_id = UNHEX(REPLACE(p_text, '-', ''));
END$$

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
END$$

-- Undoes a failed call. After a deadlock the savepoint is gone with its transaction, and the caller
-- must still see the deadlock.
CREATE PROCEDURE IF NOT EXISTS postrider_undo()
BEGIN
    DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END;
    ROLLBACK TO SAVEPOINT postrider_call;
END$$

-- Deletes what a refused batch has inserted: [[id, number], ...]. Under REPEATABLE READ, MySQL
-- locks the gap of an insert that it rolls back, which blocks all appends. This locks only rows.
CREATE PROCEDURE IF NOT EXISTS postrider_delete_inserted(p_rows LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_id BINARY(16);
    DECLARE v_number BIGINT;
    DECLARE v_rows CURSOR FOR SELECT UNHEX(r.id), r.number FROM JSON_TABLE(p_rows, '$[*]'
        COLUMNS (id CHAR(32) CHARSET ascii PATH '$[0]', number BIGINT PATH '$[1]')) r;
    DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;
    OPEN v_rows;
    LOOP
        FETCH v_rows INTO v_id, v_number;
        IF v_number IS NULL THEN
            DELETE l FROM postrider_later l FORCE INDEX (PRIMARY) WHERE id = v_id;
        ELSE
            DELETE FROM postrider_outbox WHERE number = v_number;
        END IF;
        DELETE FROM postrider_ids WHERE id = v_id;
    END LOOP;
END$$

-- Checks and inserts one event. Its number is drawn under its key's lock, so a key's numbers are in
-- the order of the commits. Every lock is on one row of a primary key, and none is on a gap.
-- p_row is for postrider_delete_inserted, and NULL for an ignored duplicate.
CREATE PROCEDURE IF NOT EXISTS postrider_insert(
    p_key LONGTEXT CHARSET utf8mb4, p_topic LONGTEXT CHARSET utf8mb4,
    p_type LONGTEXT CHARSET utf8mb4, p_payload LONGBLOB, p_content_type LONGTEXT CHARSET utf8mb4,
    p_headers LONGTEXT CHARSET utf8mb4, INOUT p_id LONGTEXT CHARSET utf8mb4,
    p_on_duplicate LONGTEXT CHARSET utf8mb4, p_not_before LONGTEXT CHARSET utf8mb4,
    OUT p_row VARCHAR(64) CHARSET utf8mb4)
BEGIN
    DECLARE v_now BIGINT
        DEFAULT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000;
    DECLARE v_slot INT DEFAULT CONV(SUBSTRING(SHA2(p_key, 256), 5, 4), 16, 10);
    DECLARE v_last_insert_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
    DECLARE v_id BINARY(16);
    DECLARE v_due BIGINT;
    DECLARE v_is_new BOOL DEFAULT TRUE;
    SET p_content_type = IFNULL(p_content_type, 'application/octet-stream');
    -- One test for the usual case, because calls are slow.
    IF (LENGTH(p_key) BETWEEN 1 AND 1024 AND LENGTH(p_topic) BETWEEN 1 AND 255
        AND LENGTH(p_type) BETWEEN 1 AND 255 AND LENGTH(p_content_type) BETWEEN 1 AND 255
        AND CONCAT(p_key, p_topic, p_type, p_content_type) NOT REGEXP '[[:cntrl:]]') IS NOT TRUE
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
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        INSERT INTO postrider_key_locks (slot) VALUES (v_slot) ON DUPLICATE KEY UPDATE slot = slot;
    ELSE
        CALL postrider_parse_time(p_not_before, v_due);
    END IF;
    BEGIN
        DECLARE CONTINUE HANDLER FOR 1062 SET v_is_new = FALSE;
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        INSERT INTO postrider_ids (id) VALUES (v_id);
    END;
    IF v_is_new AND v_due IS NULL THEN
        INSERT INTO postrider_outbox
            (connection_id, appended_ms, id, `key`, topic, type, content_type, headers, payload)
        VALUES (CONNECTION_ID(), v_now, v_id, p_key, p_topic, p_type, p_content_type, p_headers,
            p_payload);
        SET p_row = CONCAT('["', HEX(v_id), '",', LAST_INSERT_ID(), ']');
    ELSEIF v_is_new THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        INSERT INTO postrider_later (connection_id, not_before_ms, slot, size, id, `key`, topic,
            type, content_type, headers, payload)
        VALUES (CONNECTION_ID(), v_due, v_slot, LENGTH(p_payload) + IFNULL(LENGTH(p_headers), 0),
            v_id, p_key, p_topic, p_type, p_content_type, p_headers, p_payload);
        SET p_row = CONCAT('["', HEX(v_id), '"]');
    ELSEIF NOT p_on_duplicate <=> 'ignore' THEN
        CALL postrider_refuse(CONCAT('event ', LOWER(p_id), ' was appended before'),
            'append.duplicate');
    END IF;
    -- The caller may still need the id of its own row.
    DO LAST_INSERT_ID(v_last_insert_id);
END$$

-- Appends one event. The arguments after the payload may be NULL.
CREATE PROCEDURE IF NOT EXISTS postrider_append(
    p_key LONGTEXT CHARSET utf8mb4, p_topic LONGTEXT CHARSET utf8mb4,
    p_type LONGTEXT CHARSET utf8mb4, p_payload LONGBLOB, p_content_type LONGTEXT CHARSET utf8mb4,
    p_headers LONGTEXT CHARSET utf8mb4, p_id LONGTEXT CHARSET utf8mb4,
    p_on_duplicate LONGTEXT CHARSET utf8mb4, p_not_before LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_row VARCHAR(64) CHARSET utf8mb4;
    CALL postrider_require_transaction('append.transaction');
    SAVEPOINT postrider_call;
    BEGIN
        DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN CALL postrider_undo(); RESIGNAL; END;
        CALL postrider_insert(p_key, p_topic, p_type, p_payload, p_content_type, p_headers, p_id,
            p_on_duplicate, p_not_before, v_row);
    END;
    RELEASE SAVEPOINT postrider_call;
END$$

CREATE PROCEDURE IF NOT EXISTS postrider_append_json(
    p_key LONGTEXT CHARSET utf8mb4, p_topic LONGTEXT CHARSET utf8mb4,
    p_type LONGTEXT CHARSET utf8mb4, p_payload LONGTEXT CHARSET utf8mb4)
BEGIN
    IF JSON_VALID(p_payload) IS NOT TRUE THEN
        CALL postrider_refuse(
            'the payload is not JSON, or nested too deeply; correct it, or call postrider_append',
            'append.invalid');
    END IF;
    CALL postrider_append(p_key, p_topic, p_type, p_payload, 'application/json', NULL, NULL, NULL,
        NULL);
END$$

-- Locks the keys of [{"key": "a"}, ...] in the order of their slots, so two callers can't deadlock.
CREATE PROCEDURE IF NOT EXISTS postrider_lock_keys(p_events LONGTEXT CHARSET utf8mb4)
BEGIN
    /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
    INSERT INTO postrider_key_locks (slot)
    SELECT CAST(CONV(SUBSTRING(SHA2(e.k, 256), 5, 4), 16, 10) AS SIGNED)
    FROM JSON_TABLE(p_events, '$[*]' COLUMNS (k VARCHAR(1024) CHARSET utf8mb4 PATH '$.key',
        due VARCHAR(64) CHARSET utf8mb4 PATH '$.not_before')) e
    WHERE e.k IS NOT NULL AND e.due IS NULL ORDER BY 1
    ON DUPLICATE KEY UPDATE slot = slot;
END$$

-- Appends all events or none, and returns their ids, joined by commas. MySQL sorts the names of an
-- object, so headers keep their order only as a string that holds the object.
CREATE PROCEDURE IF NOT EXISTS postrider_append_many(
    p_events LONGTEXT CHARSET utf8mb4, p_on_duplicate LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_key, v_topic, v_type, v_base64, v_content_type, v_headers, v_id, v_due
        LONGTEXT CHARSET utf8mb4;
    DECLARE v_ids, v_part, v_rows, v_new_rows LONGTEXT CHARSET utf8mb4 DEFAULT '';
    DECLARE v_row VARCHAR(64) CHARSET utf8mb4;
    DECLARE v_payload LONGBLOB;
    DECLARE v_left INT;
    -- Optional fields are read as JSON, because a text column turns an array into NULL.
    DECLARE v_events CURSOR FOR
        SELECT e.k, e.topic, e.type, e.base64, e.content_type, e.headers, e.id, e.due
        FROM JSON_TABLE(p_events, '$[*]' COLUMNS (n FOR ORDINALITY,
            k LONGTEXT CHARSET utf8mb4 PATH '$.key', topic LONGTEXT CHARSET utf8mb4 PATH '$.topic',
            type LONGTEXT CHARSET utf8mb4 PATH '$.type',
            base64 LONGTEXT CHARSET utf8mb4 PATH '$.base64',
            content_type JSON PATH '$.content_type', headers JSON PATH '$.headers',
            id JSON PATH '$.id', due JSON PATH '$.not_before')) e
        ORDER BY e.n;
    CALL postrider_require_transaction('append.transaction');
    IF JSON_VALID(p_events) THEN
        SET v_left = IF(JSON_TYPE(p_events) = 'ARRAY', JSON_LENGTH(p_events), NULL);
    END IF;
    IF v_left IS NULL OR v_left > 100000 THEN
        CALL postrider_refuse('events must be a JSON array of at most 100000 objects',
            'append.invalid');
    ELSEIF v_left > 1 THEN
        CALL postrider_lock_keys(p_events);
    END IF;
    SAVEPOINT postrider_call;
    BEGIN
        DECLARE EXIT HANDLER FOR SQLEXCEPTION, NOT FOUND BEGIN CALL postrider_undo(); RESIGNAL; END;
        DECLARE EXIT HANDLER FOR SQLSTATE '45000' BEGIN
            BEGIN
                DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN CALL postrider_undo(); RESIGNAL; END;
                CALL postrider_delete_inserted(
                    CONCAT('[', SUBSTRING(CONCAT(v_rows, v_new_rows), 2), ']'));
            END;
            RESIGNAL;
        END;
        OPEN v_events;
        WHILE v_left > 0 DO
            FETCH v_events
            INTO v_key, v_topic, v_type, v_base64, v_content_type, v_headers, v_id, v_due;
            BEGIN
                -- MariaDB's error for bad base64. MySQL returns NULL.
                DECLARE CONTINUE HANDLER FOR 1958 SET v_payload = NULL;
                SET v_payload = FROM_BASE64(v_base64);
            END;
            SET v_id = JSON_UNQUOTE(NULLIF(v_id, 'null'));
            CALL postrider_insert(v_key, v_topic, v_type, v_payload,
                JSON_UNQUOTE(NULLIF(v_content_type, 'null')),
                JSON_UNQUOTE(NULLIF(v_headers, 'null')), v_id, p_on_duplicate,
                JSON_UNQUOTE(NULLIF(v_due, 'null')), v_row);
            SET v_part = CONCAT(v_part, ',', LOWER(v_id)), v_left = v_left - 1,
                v_new_rows = CONCAT_WS(',', v_new_rows, v_row);
            -- Each addition copies the long text, so it grows by many ids at once.
            IF v_left % 256 = 0 THEN
                SET v_ids = CONCAT(v_ids, v_part), v_rows = CONCAT(v_rows, v_new_rows);
                SET v_part = '', v_new_rows = '';
            END IF;
        END WHILE;
        CLOSE v_events;
    END;
    RELEASE SAVEPOINT postrider_call;
    SELECT SUBSTRING(v_ids, 2) AS result;
END$$

-- Removes an event that waits for its time, and returns whether there was one.
CREATE PROCEDURE IF NOT EXISTS postrider_cancel(p_id LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_last_insert_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
    DECLARE v_id BINARY(16);
    DECLARE v_is_in_transaction BOOL DEFAULT TRUE;
    DECLARE v_count INT;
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
        DELETE l FROM postrider_later l FORCE INDEX (PRIMARY) WHERE id = v_id
            AND not_before_ms >= 0;
        SET v_count = ROW_COUNT();
        IF v_count = 0 THEN
            /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
            DELETE l FROM postrider_later l FORCE INDEX (PRIMARY) WHERE id = v_id;
        ELSE
            /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
            DELETE FROM postrider_ids WHERE id = v_id;
        END IF;
    ELSE
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        DELETE l, i FROM postrider_later l LEFT JOIN postrider_ids i USING (id) WHERE l.id = v_id;
        SET v_count = ROW_COUNT();
    END IF;
    DO LAST_INSERT_ID(v_last_insert_id);
    SELECT IF(v_count > 0, 'true', 'false') AS result;
END$$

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
END$$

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
END$$

-- For tests: this connection's events that no relay has taken, as a JSON array.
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
        FROM (SELECT number, not_before_ms AS due, id, `key`, topic, type, content_type, headers,
                payload FROM postrider_later WHERE connection_id = CONNECTION_ID()
            UNION ALL SELECT number, NULL, id, `key`, topic, type, content_type, headers, payload
            FROM postrider_outbox WHERE connection_id = CONNECTION_ID()) e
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
END$$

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
    SELECT CAST(v_count AS CHAR CHARSET utf8mb4) AS result;
END$$

-- Gives an account the rights of a writer, an inbox, a store of documents or a relay.
CREATE PROCEDURE IF NOT EXISTS postrider_grant(
    p_role TEXT CHARSET utf8mb4, p_user TEXT CHARSET utf8mb4, p_host TEXT CHARSET utf8mb4)
SQL SECURITY INVOKER
BEGIN
    DECLARE v_rights, v_right TEXT CHARSET utf8mb4;
    SET v_rights = CONCAT('R state,R key_locks,X check,', CASE p_role
        WHEN 'writer' THEN 'X append,X append_json,X append_many,X lock_keys,X cancel,X appended,'
        WHEN 'inbox' THEN 'X first_time,X prune_inbox,'
        WHEN 'documents' THEN 'W documents,X append,X append_many,X lock_keys,'
        WHEN 'relay' THEN CONCAT('W state,W outbox,W feed,W later,W ids,W key_locks,W leases,',
            'W relays,W rates,W checkpoints,W dead_letters,W history,E documents,') END);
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
END$$

-- Does nothing. It is created last, so a call shows that the procedures and their creator exist.
CREATE PROCEDURE IF NOT EXISTS postrider_check()
BEGIN
END$$

DELIMITER ;

SET SESSION sql_mode = @postrider_sql_mode;
