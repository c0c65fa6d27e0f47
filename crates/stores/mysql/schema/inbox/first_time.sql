-- Records that a consumer handles an event. Returns 'true' the first time, and 'false' for a
-- repeat. If another open transaction has recorded the same event, the call waits for its end.
{create_procedure} postrider_first_time(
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
END
