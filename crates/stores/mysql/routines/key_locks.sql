-- Locks a key until the transaction ends, by changing the key's own row. Only a changed row keeps
-- its lock when a prepared transaction outlives a restart.
--
-- If the first writer of a new key rolls back, two waiters deadlock. An exclusive lock on the slot
-- would deadlock different keys instead. GET_LOCK would hide waits from the detection of deadlocks.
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
END$$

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
END$$
