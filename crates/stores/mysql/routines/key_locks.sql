-- Locks a key until the transaction ends, by changing the key's own row. Only a changed row keeps
-- its lock when a prepared transaction outlives a restart.
--
-- That row is not found by the key's hash, but by a number. When a page splits under REPEATABLE
-- READ, MySQL extends a row's lock to the gap before it. Between hashes, new keys would wait there.
-- Invariant: rows of postrider_keys are read without a lock, unless two writers add one key.

CREATE PROCEDURE IF NOT EXISTS postrider_lock_key(p_hash BINARY(8), p_now BIGINT)
locking: BEGIN
    DECLARE v_slot INT DEFAULT CONV(HEX(LEFT(p_hash, 2)), 16, 10);
    DECLARE v_number BIGINT;
    DECLARE v_is_new BOOL DEFAULT TRUE;
    -- Writers share the slot. It keeps out a relay that moves due events, and a writer that still
    -- runs the procedures of version 1.
    SELECT COUNT(*) INTO v_number FROM postrider_key_locks WHERE slot = v_slot LOCK IN SHARE MODE;
    SELECT MAX(number) INTO v_number FROM postrider_keys WHERE hash = p_hash;
    IF v_number IS NOT NULL THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        UPDATE postrider_key_rows SET used_ms = p_now, is_odd = NOT is_odd WHERE number = v_number;
        IF ROW_COUNT() > 0 THEN
            LEAVE locking;
        END IF;
    END IF;
    INSERT INTO postrider_key_rows (used_ms) VALUES (p_now);
    SET v_number = LAST_INSERT_ID();
    BEGIN
        DECLARE EXIT HANDLER FOR 1062 SET v_is_new = FALSE;
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        INSERT INTO postrider_keys (hash, number) VALUES (p_hash, v_number);
    END;
    IF NOT v_is_new THEN
        DELETE FROM postrider_key_rows WHERE number = v_number;
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        SELECT number INTO v_number FROM postrider_keys WHERE hash = p_hash LOCK IN SHARE MODE;
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        INSERT INTO postrider_key_rows (number, used_ms) VALUES (v_number, p_now)
        ON DUPLICATE KEY UPDATE used_ms = p_now, is_odd = NOT is_odd;
    END IF;
END$$

-- Locks the keys of [{"key": "a"}, ...] in a fixed order, so two callers can't deadlock. It leaves
-- out the events for later, which it knows as postrider_insert_drafts does.
CREATE PROCEDURE IF NOT EXISTS postrider_lock_keys(p_events LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_now BIGINT
        DEFAULT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000;
    DECLARE v_last_insert_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
    DECLARE v_hash BINARY(8);
    DECLARE v_hashes CURSOR FOR SELECT DISTINCT UNHEX(SUBSTRING(SHA2(e.k, 256), 5, 16))
        FROM JSON_TABLE(p_events, '$[*]'
            COLUMNS (k LONGTEXT CHARSET utf8mb4 PATH '$.key', due JSON PATH '$.not_before')) e
        WHERE e.k IS NOT NULL AND IFNULL(CAST(e.due AS BINARY), 'null') = 'null' ORDER BY 1;
    DECLARE EXIT HANDLER FOR NOT FOUND DO LAST_INSERT_ID(v_last_insert_id);
    OPEN v_hashes;
    LOOP
        FETCH v_hashes INTO v_hash;
        CALL postrider_lock_key(v_hash, v_now);
    END LOOP;
END$$
