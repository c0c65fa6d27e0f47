-- Saves p_next as the consumer's cursor in the HTTP feed, and returns 'true'. Returns 'false' if
-- the cursor is no longer p_previous, because another process has handled the same events.
{create_procedure} postrider_save_inbox_cursor(p_consumer LONGTEXT CHARSET utf8mb4,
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
END
