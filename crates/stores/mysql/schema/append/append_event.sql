-- Appends one event. If p_id is NULL, it returns the generated id there.
--
-- The usual event has plain ASCII names, a generated id and no delay. Procedure calls are slow, so
-- for that event, the first branch repeats the statements that the second branch would reach. The
-- procedures called there, and postrider_lock_key, explain each step.
{create_procedure} postrider_append_event(
    p_key LONGTEXT CHARSET utf8mb4, p_topic LONGTEXT CHARSET utf8mb4,
    p_type LONGTEXT CHARSET utf8mb4, p_payload LONGBLOB, p_content_type LONGTEXT CHARSET utf8mb4,
    p_headers LONGTEXT CHARSET utf8mb4, INOUT p_id LONGTEXT CHARSET utf8mb4,
    p_on_duplicate LONGTEXT CHARSET utf8mb4, p_not_before LONGTEXT CHARSET utf8mb4)
BEGIN
    IF p_id IS NULL AND p_not_before IS NULL AND LENGTH(p_payload) <= 16777216
        AND IFNULL(p_on_duplicate, 'fail') IN ('fail', 'ignore')
        AND LENGTH(p_key) BETWEEN 1 AND 1024 AND LENGTH(p_topic) BETWEEN 1 AND 255
        AND LENGTH(p_type) BETWEEN 1 AND 255 AND LENGTH(p_content_type) BETWEEN 1 AND 255
        AND LENGTH(JSON_QUOTE(
                REPLACE(CONCAT(p_key, p_topic, p_type, p_content_type), _utf8mb4 x'7f', '"')))
            = CHAR_LENGTH(CONCAT(p_key, p_topic, p_type, p_content_type)) + 2
    THEN BEGIN
        DECLARE v_now_ms BIGINT
            DEFAULT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000;
        DECLARE v_hash BINARY(8) DEFAULT UNHEX(SUBSTRING(SHA2(p_key, 256), 5, 16));
        DECLARE v_last_insert_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
        -- No other row has the new id, so its token needs no counter.
        DECLARE v_token BIGINT DEFAULT 1 << 32 | CONNECTION_ID() & 4294967295;
        DECLARE v_slot INT DEFAULT CONV(HEX(LEFT(v_hash, 2)), 16, 10);
        BEGIN
            DECLARE EXIT HANDLER FOR 1305 CALL postrider_require_transaction('append.transaction');
            SAVEPOINT postrider_probe;
            RELEASE SAVEPOINT postrider_probe;
        END;
        IF p_headers IS NOT NULL THEN
            CALL postrider_check_headers(p_headers);
        END IF;
        SET p_id = CONCAT(INSERT(LPAD(HEX(v_now_ms), 12, '0'), 9, 0, '-'), '-7',
            INSERT(INSERT(HEX(RANDOM_BYTES(9)), 7, 0, '-'), 4, 0, '-8'));
        DO (SELECT 1 FROM postrider_ids WHERE FALSE FOR UPDATE);
        SELECT COUNT(*) INTO v_slot FROM postrider_key_locks WHERE slot = v_slot LOCK IN SHARE MODE;
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        INSERT INTO postrider_keys (hash, used_ms) VALUES (v_hash, v_now_ms)
        ON DUPLICATE KEY UPDATE used_ms = v_now_ms, is_odd = NOT is_odd;
        IF ROW_COUNT() = 1 THEN
            /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
            INSERT INTO postrider_keys (hash, used_ms) VALUES (LEFT(v_hash, 7), 0)
            ON DUPLICATE KEY UPDATE used_ms = 0;
        END IF;
        INSERT INTO postrider_outbox
            (connection_id, appended_ms, id, `key`, topic, type, content_type, headers, payload)
        VALUES (v_token, v_now_ms, UNHEX(REPLACE(p_id, '-', '')), p_key, p_topic, p_type,
            p_content_type, p_headers, p_payload);
        DO LAST_INSERT_ID(v_last_insert_id);
        INSERT INTO postrider_ids (id, writer) VALUES (UNHEX(REPLACE(p_id, '-', '')), v_token);
    END; ELSE BEGIN
        DECLARE v_token BIGINT;
        DECLARE v_draft VARCHAR(96) CHARSET utf8mb4;
        CALL postrider_begin_call(1, v_token);
        CALL postrider_insert_draft(v_token, v_token, FALSE, p_key, p_topic, p_type, p_payload,
            p_content_type, p_headers, p_id, p_on_duplicate, p_not_before, v_draft);
        CALL postrider_claim(v_token, v_draft, p_on_duplicate);
    END; END IF;
END
