-- Checks one event, and inserts it into postrider_outbox, or into postrider_later if it has a
-- p_not_before. The row is a draft: relays do not deliver it unless the caller goes on to insert
-- its id and p_token into postrider_ids.
--
-- p_draft returns the JSON array [id in hexadecimal, index of the event within the call, number of
-- the row in postrider_outbox]. For a delayed event, the number is 0. p_draft is NULL if a delayed
-- event was skipped because one with its id is already waiting.
{create_procedure} postrider_insert_draft(
    p_first_token BIGINT, p_token BIGINT, p_is_locked BOOL,
    p_key LONGTEXT CHARSET utf8mb4, p_topic LONGTEXT CHARSET utf8mb4,
    p_type LONGTEXT CHARSET utf8mb4, p_payload LONGBLOB, p_content_type LONGTEXT CHARSET utf8mb4,
    p_headers LONGTEXT CHARSET utf8mb4, INOUT p_id LONGTEXT CHARSET utf8mb4,
    p_on_duplicate LONGTEXT CHARSET utf8mb4, p_not_before LONGTEXT CHARSET utf8mb4,
    OUT p_draft VARCHAR(96) CHARSET utf8mb4)
BEGIN
    DECLARE v_now_ms BIGINT
        DEFAULT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000;
    DECLARE v_hash BINARY(8) DEFAULT UNHEX(SUBSTRING(SHA2(p_key, 256), 5, 16));
    DECLARE v_last_insert_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
    DECLARE v_id BINARY(16);
    DECLARE v_due_ms BIGINT;
    DECLARE v_failures INT DEFAULT 0;
    DECLARE v_texts LONGTEXT CHARSET utf8mb4
        DEFAULT CONCAT(p_key, p_topic, p_type, IFNULL(p_content_type, ''));
    SET p_content_type = IFNULL(p_content_type, 'application/octet-stream');
    -- Procedure calls are slow, so one condition tests all four texts, and the calls below only
    -- find out which is invalid. Regular expressions are slow too, so plain ASCII avoids them: if
    -- JSON_QUOTE adds only its two quotes, the text has no control character except perhaps DEL.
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
        -- The default id is a UUID of version 7: the time in milliseconds, then random bits.
        SET p_id = CONCAT(INSERT(LPAD(HEX(v_now_ms), 12, '0'), 9, 0, '-'), '-7',
            LEFT(HEX(RANDOM_BYTES(2)), 3), '-', HEX(128 + ASCII(RANDOM_BYTES(1)) % 64),
            HEX(RANDOM_BYTES(1)), '-', HEX(RANDOM_BYTES(6)));
        SET v_id = UNHEX(REPLACE(p_id, '-', ''));
    ELSE
        CALL postrider_parse_id(p_id, 'append.invalid', v_id);
    END IF;
    IF p_not_before IS NULL THEN
        -- The key must be locked before the row gets its AUTO_INCREMENT number, so that the key's
        -- events are numbered in the order of their commits.
        IF NOT p_is_locked THEN
            CALL postrider_lock_key(v_hash, v_now_ms);
        END IF;
        INSERT INTO postrider_outbox
            (connection_id, appended_ms, id, `key`, topic, type, content_type, headers, payload)
        VALUES (p_token, v_now_ms, v_id, p_key, p_topic, p_type, p_content_type, p_headers,
            p_payload);
        SET p_draft = CONCAT('["', HEX(v_id), '",', p_token - p_first_token >> 32, ',',
            LAST_INSERT_ID(), ']');
    ELSE
        CALL postrider_parse_time(p_not_before, v_due_ms);
        -- A duplicate key (error 1062) may come from a row that a cancelled call has left behind.
        -- So the insert is tried a second time, after deleting any such row.
        WHILE p_draft IS NULL AND v_failures < 2 DO
            IF v_failures > 0 THEN
                CALL postrider_delete_left_draft(v_id, p_first_token, p_token);
            END IF;
            BEGIN
                DECLARE EXIT HANDLER FOR 1062 SET v_failures = v_failures + 1;
                /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
                INSERT INTO postrider_later (connection_id, not_before_ms, slot, size, id, `key`,
                    topic, type, content_type, headers, payload)
                VALUES (p_token, v_due_ms, CONV(HEX(LEFT(v_hash, 2)), 16, 10),
                    LENGTH(p_payload) + IFNULL(LENGTH(p_headers), 0), v_id, p_key, p_topic, p_type,
                    p_content_type, p_headers, p_payload);
                SET p_draft = CONCAT('["', HEX(v_id), '",', p_token - p_first_token >> 32, ',0]');
            END;
        END WHILE;
        IF p_draft IS NULL THEN
            CALL postrider_refuse_duplicate(v_id, p_on_duplicate);
        END IF;
    END IF;
    -- The inserts above changed LAST_INSERT_ID(). It is restored, because the application may still
    -- need the id of the row that it inserted before the append.
    DO LAST_INSERT_ID(v_last_insert_id);
END
