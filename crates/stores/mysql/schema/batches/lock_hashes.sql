-- Takes the locks of postrider_lock_key for many keys, in the same order as postrider_lock_keys.
-- p_hashes is a sorted JSON array of distinct hashes in hexadecimal.
{create_procedure} postrider_lock_hashes(p_hashes LONGTEXT CHARSET utf8mb4, p_now_ms BIGINT)
BEGIN
    -- This has one letter for each key, which the next statement changes from n (new) to k (known).
    -- Finding the new rows by a query would lock them before they have their spacers.
    SET @postrider_keys = CAST(REPEAT('n', JSON_LENGTH(p_hashes)) AS BINARY);
    -- The subquery only serves to lock each key's slot. Any value will do for a new row's is_odd.
    /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
    INSERT INTO postrider_keys (hash, used_ms, is_odd)
    SELECT UNHEX(item.digits), p_now_ms, (SELECT COUNT(*) FROM postrider_key_locks
        WHERE slot = CAST(CONV(LEFT(item.digits, 4), 16, 10) AS SIGNED) LOCK IN SHARE MODE)
    FROM JSON_TABLE(p_hashes, '$[*]'
        COLUMNS (ordinal FOR ORDINALITY, digits CHAR(16) CHARSET ascii PATH '$')) item
    ON DUPLICATE KEY UPDATE is_odd = NOT is_odd, used_ms = p_now_ms
        + 0 * LENGTH(@postrider_keys := INSERT(@postrider_keys, item.ordinal, 1, 'k'));
    IF LOCATE('n', @postrider_keys) THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        INSERT INTO postrider_keys (hash, used_ms)
        SELECT UNHEX(LEFT(item.digits, 14)), 0 FROM JSON_TABLE(p_hashes, '$[*]'
            COLUMNS (ordinal FOR ORDINALITY, digits CHAR(16) CHARSET ascii PATH '$')) item
        WHERE SUBSTRING(@postrider_keys, item.ordinal, 1) = 'n'
        ON DUPLICATE KEY UPDATE used_ms = 0;
    END IF;
END
