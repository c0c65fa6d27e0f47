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
END$$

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
END$$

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
END$$

CREATE PROCEDURE IF NOT EXISTS postrider_refuse_duplicate(
    p_id BINARY(16), p_on_duplicate LONGTEXT CHARSET utf8mb4)
BEGIN
    IF NOT p_on_duplicate <=> 'ignore' THEN
        CALL postrider_refuse(CONCAT('event ', LOWER(INSERT(INSERT(INSERT(INSERT(HEX(p_id),
                21, 0, '-'), 17, 0, '-'), 13, 0, '-'), 9, 0, '-')), ' was appended before'),
            'append.duplicate');
    END IF;
END$$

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
END$$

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
END$$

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
END$$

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
END$$
