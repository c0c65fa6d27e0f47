-- Appends a batch that has only one event. This is faster than postrider_insert_drafts, whose
-- cursor needs a temporary table. If the event has an unknown JSON member, nothing is appended and
-- p_id is NULL, so that the caller falls back to that procedure.
{create_procedure} postrider_append_single(
    p_token BIGINT, p_events LONGTEXT CHARSET utf8mb4, p_on_duplicate LONGTEXT CHARSET utf8mb4,
    OUT p_id LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_key, v_topic, v_type, v_base64, v_content_type, v_headers, v_not_before
        LONGTEXT CHARSET utf8mb4;
    DECLARE v_draft VARCHAR(96) CHARSET utf8mb4;
    DECLARE v_payload LONGBLOB;
    DECLARE EXIT HANDLER FOR NOT FOUND SET p_id = NULL;
    -- For invalid base64, MariaDB raises error 1958, whereas MySQL returns NULL.
    DECLARE CONTINUE HANDLER FOR 1958 SET v_payload = NULL;
    SELECT item.event_key, item.topic, item.type, item.base64, item.content_type, item.headers,
        item.id, item.due
    INTO v_key, v_topic, v_type, v_base64, v_content_type, v_headers, p_id, v_not_before
    FROM JSON_TABLE(p_events, '$[*]' COLUMNS (whole JSON PATH '$',
        event_key LONGTEXT CHARSET utf8mb4 PATH '$.key',
        topic LONGTEXT CHARSET utf8mb4 PATH '$.topic', type LONGTEXT CHARSET utf8mb4 PATH '$.type',
        base64 LONGTEXT CHARSET utf8mb4 PATH '$.base64',
        content_type JSON PATH '$.content_type', headers JSON PATH '$.headers',
        id JSON PATH '$.id', due JSON PATH '$.not_before')) item
    WHERE JSON_CONTAINS(
        '["key","topic","type","base64","content_type","headers","id","not_before"]',
        JSON_KEYS(item.whole))
    LIMIT 1;
    SET v_payload = FROM_BASE64(v_base64);
    SET p_id = JSON_UNQUOTE(NULLIF(p_id, 'null'));
    CALL postrider_insert_draft(p_token, p_token, FALSE, v_key, v_topic, v_type, v_payload,
        JSON_UNQUOTE(NULLIF(v_content_type, 'null')), JSON_UNQUOTE(NULLIF(v_headers, 'null')), p_id,
        p_on_duplicate, JSON_UNQUOTE(NULLIF(v_not_before, 'null')), v_draft);
    SET p_id = LOWER(p_id);
    CALL postrider_claim(p_token, v_draft, p_on_duplicate);
END
