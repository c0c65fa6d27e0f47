-- What an application's tests call.

-- Returns this connection's events that no relay has taken, as a JSON array.
CREATE PROCEDURE IF NOT EXISTS postrider_appended()
BEGIN
    DECLARE v_all, v_one LONGTEXT CHARSET utf8mb4;
    DECLARE v_events CURSOR FOR
        SELECT JSON_OBJECT('id', LOWER(INSERT(INSERT(INSERT(INSERT(HEX(e.id),
                21, 0, '-'), 17, 0, '-'), 13, 0, '-'), 9, 0, '-')),
            'key', CONVERT(e.`key` USING utf8mb4), 'topic', CONVERT(e.topic USING utf8mb4),
            'type', CONVERT(e.type USING utf8mb4),
            'content_type', CONVERT(e.content_type USING utf8mb4),
            'headers', JSON_EXTRACT(CONVERT(e.headers USING utf8mb4), '$'), 'hex', HEX(e.payload),
            'not_before', CONCAT(LEFT(DATE_FORMAT(TIMESTAMP '1970-01-01 00:00:00'
                + INTERVAL e.due * 1000 MICROSECOND, '%Y-%m-%dT%H:%i:%s.%f'), 23), 'Z'))
        FROM (SELECT connection_id, number, not_before_ms AS due, id, `key`, topic, type,
                content_type, headers, payload
            FROM postrider_later WHERE connection_id & 4294967295 = CONNECTION_ID()
            UNION ALL SELECT connection_id, number, NULL, id, `key`, topic, type, content_type,
                headers, payload
            FROM postrider_outbox WHERE connection_id & 4294967295 = CONNECTION_ID()) e
        JOIN postrider_ids i ON i.id = e.id AND i.writer = e.connection_id
        ORDER BY e.due IS NOT NULL, e.number;
    OPEN v_events;
    BEGIN
        DECLARE EXIT HANDLER FOR NOT FOUND CLOSE v_events;
        LOOP
            FETCH v_events INTO v_one;
            SET v_all = CONCAT_WS(',', v_all, v_one);
        END LOOP;
    END;
    SELECT CONCAT('[', IFNULL(v_all, ''), ']') AS result;
END$$

-- Deletes events, dead letters and the inbox, and returns the number of events. No role gets it.
CREATE PROCEDURE IF NOT EXISTS postrider_reset_for_tests() SQL SECURITY INVOKER
BEGIN
    DECLARE v_count BIGINT;
    IF LOWER(DATABASE()) NOT REGEXP '(^|[-_. 0-9])test(s|ing|db)?($|[-_. 0-9])' THEN
        CALL postrider_refuse('reset only a database named like shop_test', 'reset.refused');
    END IF;
    DELETE FROM postrider_later;
    SET v_count = ROW_COUNT();
    DELETE FROM postrider_outbox;
    SET v_count = v_count + ROW_COUNT();
    UPDATE postrider_state
    SET horizon = IFNULL((SELECT MAX(position) FROM postrider_feed), horizon);
    DELETE FROM postrider_feed;
    SET v_count = v_count + ROW_COUNT();
    DELETE FROM postrider_ids;
    -- A running relay loses its leases, and reads its checkpoints again.
    UPDATE postrider_leases SET epoch = epoch + 1;
    UPDATE postrider_checkpoints SET position = (SELECT horizon FROM postrider_state);
    DELETE FROM postrider_dead_letters;
    DELETE FROM postrider_inbox;
    DELETE FROM postrider_inbox_cursor;
    SELECT CAST(v_count AS CHAR CHARSET utf8mb4) AS result;
END$$
