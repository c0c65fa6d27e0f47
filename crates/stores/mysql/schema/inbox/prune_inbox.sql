-- Deletes up to p_max of a consumer's ids that are older than p_seconds, and returns how many. It
-- deletes them one by one, because the gap locks of a range would block postrider_first_time.
{create_procedure} postrider_prune_inbox(
    p_consumer LONGTEXT CHARSET utf8mb4, p_seconds BIGINT, p_max BIGINT)
BEGIN
    DECLARE v_id BINARY(16);
    DECLARE v_consumer VARBINARY(255);
    DECLARE v_cutoff_ms BIGINT;
    DECLARE v_count BIGINT DEFAULT 0;
    DECLARE v_owns_transaction BOOL DEFAULT FALSE;
    DECLARE v_ids CURSOR FOR SELECT id FROM postrider_inbox
        WHERE consumer = v_consumer AND seen_ms <= v_cutoff_ms ORDER BY seen_ms LIMIT p_max;
    DECLARE EXIT HANDLER FOR SQLEXCEPTION
        BEGIN IF v_owns_transaction THEN ROLLBACK; END IF; RESIGNAL; END;
    CALL postrider_check_text('consumer', p_consumer, 255, 'inbox.invalid');
    IF p_seconds < 0 OR p_max < 1 THEN
        CALL postrider_refuse('pass seconds >= 0 and max > 0', 'inbox.invalid');
    END IF;
    SET v_consumer = p_consumer, p_max = IFNULL(p_max, 10000),
        v_cutoff_ms = TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000
            - LEAST(IFNULL(p_seconds, 1209600), 999999999999) * 1000;
    BEGIN
        -- If the caller has no transaction, one is started, to avoid a commit for every row.
        DECLARE EXIT HANDLER FOR SQLSTATE '45000'
            BEGIN START TRANSACTION; SET v_owns_transaction = TRUE; END;
        CALL postrider_require_transaction('inbox.transaction');
    END;
    OPEN v_ids;
    BEGIN
        DECLARE EXIT HANDLER FOR NOT FOUND CLOSE v_ids;
        LOOP
            FETCH v_ids INTO v_id;
            /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
            DELETE FROM postrider_inbox
            WHERE consumer = v_consumer AND id = v_id AND seen_ms + 0 <= v_cutoff_ms;
            SET v_count = v_count + ROW_COUNT();
        END LOOP;
    END;
    IF v_owns_transaction THEN
        COMMIT AND NO CHAIN NO RELEASE;
    END IF;
    SELECT CAST(v_count AS CHAR CHARSET utf8mb4) AS result;
END
