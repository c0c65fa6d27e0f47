-- Locks an event key until the transaction ends, by modifying the key's row in postrider_keys. A
-- locking read would not do, because a prepared XA transaction keeps only the locks on modified
-- rows when the server restarts.
--
-- If the transaction that inserted a key's row rolls back, two others that wait for it deadlock.
-- The alternatives are worse: an exclusive lock in postrider_key_locks would deadlock unrelated
-- keys that share a slot, and InnoDB's deadlock detection cannot see waits for GET_LOCK.
--
-- Invariant: every read here is a locking read. A plain SELECT would start the caller's REPEATABLE
-- READ snapshot before the wait, and so hide what the key's previous holder commits.
{create_procedure} postrider_lock_key(p_hash BINARY(8), p_now_ms BIGINT)
BEGIN
    DECLARE v_slot INT DEFAULT CONV(HEX(LEFT(p_hash, 2)), 16, 10);
    DECLARE v_unused INT;
    -- The shared lock on the key's slot does not block other calls of this procedure. It keeps out
    -- those who lock the slot exclusively: a relay that moves delayed events to the outbox, and an
    -- append that still runs the procedures of schema version 1.
    SELECT COUNT(*) INTO v_unused FROM postrider_key_locks WHERE slot = v_slot LOCK IN SHARE MODE;
    /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
    INSERT INTO postrider_keys (hash, used_ms) VALUES (p_hash, p_now_ms)
    ON DUPLICATE KEY UPDATE used_ms = p_now_ms, is_odd = NOT is_odd;
    -- When an index page splits at a locked row, InnoDB also locks the gap before that row, which
    -- would block new keys. So a new key gets a spacer row that sorts directly before its own and
    -- leaves no room for other keys. Later appends do not lock the spacer.
    IF ROW_COUNT() = 1 THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        INSERT INTO postrider_keys (hash, used_ms) VALUES (LEFT(p_hash, 7), 0)
        ON DUPLICATE KEY UPDATE used_ms = 0;
    END IF;
END
