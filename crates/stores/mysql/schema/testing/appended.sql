-- Lets an application's test see what it has appended. Returns, as a JSON array, the events of this
-- connection that no relay has moved yet.
{create_procedure} postrider_appended()
BEGIN
    DECLARE v_result, v_event LONGTEXT CHARSET utf8mb4;
    DECLARE v_events CURSOR FOR
        SELECT JSON_OBJECT('id', LOWER(INSERT(INSERT(INSERT(INSERT(HEX(item.id),
                21, 0, '-'), 17, 0, '-'), 13, 0, '-'), 9, 0, '-')),
            'key', CONVERT(item.`key` USING utf8mb4), 'topic', CONVERT(item.topic USING utf8mb4),
            'type', CONVERT(item.type USING utf8mb4),
            'content_type', CONVERT(item.content_type USING utf8mb4),
            'headers', JSON_EXTRACT(CONVERT(item.headers USING utf8mb4), '$'),
            'hex', HEX(item.payload),
            'not_before', CONCAT(LEFT(DATE_FORMAT(TIMESTAMP '1970-01-01 00:00:00'
                + INTERVAL item.due * 1000 MICROSECOND, '%Y-%m-%dT%H:%i:%s.%f'), 23), 'Z'))
        FROM (SELECT connection_id, number, not_before_ms AS due, id, `key`, topic, type,
                content_type, headers, payload
            FROM postrider_later WHERE connection_id & 4294967295 = CONNECTION_ID()
            UNION ALL SELECT connection_id, number, NULL, id, `key`, topic, type, content_type,
                headers, payload
            FROM postrider_outbox WHERE connection_id & 4294967295 = CONNECTION_ID()) item
        JOIN postrider_ids claim ON claim.id = item.id AND claim.writer = item.connection_id
        ORDER BY item.due IS NOT NULL, item.number;
    OPEN v_events;
    BEGIN
        DECLARE EXIT HANDLER FOR NOT FOUND CLOSE v_events;
        LOOP
            FETCH v_events INTO v_event;
            SET v_result = CONCAT_WS(',', v_result, v_event);
        END LOOP;
    END;
    SELECT CONCAT('[', IFNULL(v_result, ''), ']') AS result;
END
