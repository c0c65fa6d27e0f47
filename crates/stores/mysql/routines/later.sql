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
END$$
