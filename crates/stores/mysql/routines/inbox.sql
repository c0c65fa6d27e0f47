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

-- Returns the cursor that a consumer has saved for the HTTP feed, or an empty text.
CREATE PROCEDURE IF NOT EXISTS postrider_read_inbox_cursor(p_consumer LONGTEXT CHARSET utf8mb4)
BEGIN
    SELECT IFNULL(MAX(CONVERT(feed_cursor USING utf8mb4)), '') AS result
    FROM postrider_inbox_cursor WHERE consumer = CAST(p_consumer AS BINARY);
END$$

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
END$$
