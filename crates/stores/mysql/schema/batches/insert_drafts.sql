-- Calls postrider_insert_draft for each event of a batch. p_drafts returns the results as a JSON
-- array, and p_ids returns the events' ids, joined by commas.
--
-- SQL SECURITY INVOKER makes it run with the privileges of postrider_append_many's definer, even if
-- another account has replaced this procedure in an upgrade.
{create_procedure} postrider_insert_drafts(
    p_first_token BIGINT, p_events LONGTEXT CHARSET utf8mb4, p_count INT,
    p_on_duplicate LONGTEXT CHARSET utf8mb4, OUT p_drafts LONGTEXT CHARSET utf8mb4,
    OUT p_ids LONGTEXT CHARSET utf8mb4)
SQL SECURITY INVOKER
BEGIN
    DECLARE v_known_names TEXT CHARSET utf8mb4
        DEFAULT '["key","topic","type","base64","content_type","headers","id","not_before"]';
    DECLARE v_misspelt TEXT CHARSET utf8mb4;
    DECLARE v_names, v_key, v_topic, v_type, v_base64, v_content_type, v_headers, v_id, v_not_before
        LONGTEXT CHARSET utf8mb4;
    DECLARE v_ids, v_new_ids, v_drafts, v_new_drafts LONGTEXT CHARSET utf8mb4 DEFAULT '';
    DECLARE v_draft VARCHAR(96) CHARSET utf8mb4;
    DECLARE v_payload LONGBLOB;
    DECLARE v_index INT DEFAULT 0;
    -- Optional members are read as JSON. A text column would turn a wrong value, such as an array,
    -- into NULL, and the member would count as absent instead of being refused.
    DECLARE v_events CURSOR FOR
        SELECT JSON_KEYS(item.whole), item.event_key, item.topic, item.type, item.base64,
            item.content_type, item.headers, item.id, item.due
        FROM JSON_TABLE(p_events, '$[*]' COLUMNS (ordinal FOR ORDINALITY, whole JSON PATH '$',
            event_key LONGTEXT CHARSET utf8mb4 PATH '$.key',
            topic LONGTEXT CHARSET utf8mb4 PATH '$.topic',
            type LONGTEXT CHARSET utf8mb4 PATH '$.type',
            base64 LONGTEXT CHARSET utf8mb4 PATH '$.base64',
            content_type JSON PATH '$.content_type', headers JSON PATH '$.headers',
            id JSON PATH '$.id', due JSON PATH '$.not_before')) item
        ORDER BY item.ordinal;
    DECLARE EXIT HANDLER FOR SQLEXCEPTION, NOT FOUND BEGIN
        CALL postrider_abandon_drafts(CONCAT(v_drafts, v_new_drafts));
        RESIGNAL;
    END;
    SAVEPOINT postrider_call;
    OPEN v_events;
    WHILE v_index < p_count DO
        FETCH v_events
        INTO v_names, v_key, v_topic, v_type, v_base64, v_content_type, v_headers, v_id,
            v_not_before;
        -- Unknown members are ignored, unless they look like a misspelling of an optional member.
        -- If a misspelt not_before were ignored, its event would be delivered at once. Names count
        -- as alike if they differ only in case, in separators, and in at most two adjacent letters.
        IF NOT JSON_CONTAINS(v_known_names, v_names) THEN
            SELECT MIN(given.name) INTO v_misspelt
            FROM (SELECT name,
                        REPLACE(REPLACE(REPLACE(LOWER(name), '_', ''), '-', ''), ' ', '') letters
                    FROM JSON_TABLE(v_names, '$[*]'
                        COLUMNS (name TEXT CHARSET utf8mb4 PATH '$')) members) given,
                JSON_TABLE('["contenttype","headers","notbefore"]',
                    '$[*]' COLUMNS (known CHAR(11) CHARSET utf8mb4 PATH '$')) known_names,
                JSON_TABLE('[0,1,2,3,4,5,6,7,8,9]', '$[*]' COLUMNS (prefix INT PATH '$')) prefixes
            WHERE NOT JSON_CONTAINS(v_known_names, JSON_QUOTE(given.name)) AND (letters = 'id'
                OR LENGTH(letters) BETWEEN LENGTH(known) - 1 AND LENGTH(known) + 1
                AND letters LIKE CONCAT(LEFT(known, prefix), '%', SUBSTRING(known, prefix + 3)));
        END IF;
        IF v_misspelt IS NOT NULL THEN
            CALL postrider_refuse(CONCAT('an event has the unknown member "', LEFT(v_misspelt, 32),
                '"; correct or remove it'), 'append.invalid');
        END IF;
        BEGIN
            -- For invalid base64, MariaDB raises error 1958, whereas MySQL returns NULL.
            DECLARE CONTINUE HANDLER FOR 1958 SET v_payload = NULL;
            SET v_payload = FROM_BASE64(v_base64);
        END;
        SET v_id = JSON_UNQUOTE(NULLIF(v_id, 'null'));
        CALL postrider_insert_draft(p_first_token, p_first_token + (v_index << 32), p_count > 1,
            v_key, v_topic, v_type, v_payload, JSON_UNQUOTE(NULLIF(v_content_type, 'null')),
            JSON_UNQUOTE(NULLIF(v_headers, 'null')), v_id, p_on_duplicate,
            JSON_UNQUOTE(NULLIF(v_not_before, 'null')), v_draft);
        SET v_new_ids = CONCAT(v_new_ids, ',', LOWER(v_id)), v_index = v_index + 1,
            v_new_drafts = CONCAT_WS(',', v_new_drafts, v_draft);
        -- CONCAT copies its whole input. To keep large batches fast, results are collected in short
        -- strings, and added to the long ones only every 256 events.
        IF v_index % 256 = 0 OR v_index = p_count THEN
            SET v_ids = CONCAT(v_ids, v_new_ids), v_drafts = CONCAT(v_drafts, v_new_drafts);
            SET v_new_ids = '', v_new_drafts = '';
        END IF;
    END WHILE;
    CLOSE v_events;
    SET p_drafts = CONCAT('[', SUBSTRING(v_drafts, 2), ']'), p_ids = SUBSTRING(v_ids, 2);
    RELEASE SAVEPOINT postrider_call;
END
