-- Deletes a delayed event that is still waiting in postrider_later. Returns 'true' if there was one
-- with this id, and otherwise 'false'.
{create_procedure} postrider_cancel(p_id LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_last_insert_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
    DECLARE v_id BINARY(16);
    DECLARE v_is_in_transaction BOOL DEFAULT TRUE;
    DECLARE v_count INT DEFAULT 0;
    DECLARE v_due_ms BIGINT DEFAULT 0;
    CALL postrider_parse_id(p_id, 'append.invalid', v_id);
    BEGIN
        DECLARE EXIT HANDLER FOR SQLSTATE '45000' SET v_is_in_transaction = FALSE;
        CALL postrider_require_transaction('append.transaction');
    END;
    -- This avoids a deadlock with mysqldump, as in postrider_begin_call.
    DO (SELECT 1 FROM postrider_ids WHERE FALSE FOR UPDATE);
    -- A DELETE that finds no row holds a gap lock until the commit, which would block other
    -- appends. So if the id is missing, a placeholder row is inserted first, and then deleted. Its
    -- negative time makes relays skip it, should the call be interrupted in between.
    IF v_is_in_transaction THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        INSERT INTO postrider_later
            (id, not_before_ms, slot, size, `key`, topic, type, content_type, payload)
        VALUES (v_id, -1, 0, 0, '', '', '', '', '') ON DUPLICATE KEY UPDATE slot = slot;
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        SELECT not_before_ms INTO v_due_ms FROM postrider_later WHERE id = v_id FOR UPDATE;
    END IF;
    IF v_due_ms < 0 THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        DELETE later FROM postrider_later later FORCE INDEX (PRIMARY) WHERE id = v_id;
    ELSE
        -- One statement deletes the event and its row in postrider_ids, so that an interrupted call
        -- cannot leave the id taken. If writer and connection_id differ, the id belongs to another
        -- event, and stays. Rows of schema version 1 have no writer, and a connection_id of at most
        -- 32 bits.
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        DELETE later, claim FROM postrider_later later FORCE INDEX (PRIMARY)
        LEFT JOIN postrider_ids claim ON claim.id = later.id
            AND (claim.writer = later.connection_id OR IFNULL(later.connection_id, 0) >> 32 = 0)
        WHERE later.id = v_id;
        SET v_count = ROW_COUNT();
    END IF;
    DO LAST_INSERT_ID(v_last_insert_id);
    SELECT IF(v_count > 0, 'true', 'false') AS result;
END
