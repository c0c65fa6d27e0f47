-- This is a faster form of postrider_insert_drafts for the usual batch, whose events are all small,
-- valid and not delayed. One query checks all events. For any other batch, it inserts nothing and
-- returns NULLs. The caller must have locked the events' keys.
{create_procedure} postrider_insert_usual_drafts(
    p_first_token BIGINT, p_events LONGTEXT CHARSET utf8mb4, p_count INT,
    OUT p_drafts LONGTEXT CHARSET utf8mb4, OUT p_ids LONGTEXT CHARSET utf8mb4)
usual: BEGIN
    DECLARE v_now_ms BIGINT
        DEFAULT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000;
    -- Events without an id get UUIDs of version 7 with this common prefix. It is followed by a
    -- counter with a random start (RFC 9562, section 6.2), and 32 bits hashed from a random seed.
    DECLARE v_id_prefix CHAR(19) CHARSET utf8mb4 DEFAULT CONCAT(
        INSERT(LPAD(HEX(v_now_ms), 12, '0'), 9, 0, '-'), '-7', LEFT(HEX(RANDOM_BYTES(2)), 3), '-');
    DECLARE v_counter BIGINT DEFAULT CONV(HEX(RANDOM_BYTES(4)), 16, 10) & 536870911 | 1 << 31;
    DECLARE v_seed BINARY(16) DEFAULT RANDOM_BYTES(16);
    DECLARE v_last_insert_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
    DECLARE v_key, v_topic, v_type, v_content_type, v_headers, v_checked_headers VARBINARY(512);
    DECLARE v_base64 VARBINARY(8192);
    DECLARE v_id CHAR(36) CHARSET utf8mb4;
    DECLARE v_ids, v_new_ids, v_drafts, v_new_drafts LONGBLOB DEFAULT '';
    DECLARE v_is_usual BOOL;
    DECLARE v_index INT DEFAULT 0;
    -- Events that fail the check sort first, so the loop leaves before it has inserted anything.
    --
    -- Two details keep MariaDB fast. LEFT limits the columns, because the cursor would be stored on
    -- disk if an expression could exceed 512 bytes. SQL_BUFFER_RESULT keeps the server from parsing
    -- each event again after the sort.
    DECLARE v_events CURSOR FOR
        SELECT /*M! SQL_BUFFER_RESULT */
            (LENGTH(item.event_key) BETWEEN 1 AND 512 AND LENGTH(item.topic) BETWEEN 1 AND 255
                AND LENGTH(item.type) BETWEEN 1 AND 255
                AND LENGTH(item.content_type) BETWEEN 1 AND 255
                AND CONCAT(item.event_key, item.topic, item.type, item.content_type)
                    NOT REGEXP '[[:cntrl:]]'
                AND LENGTH(item.base64) < 8192 AND FROM_BASE64(item.base64) IS NOT NULL
                AND IFNULL(LENGTH(item.headers), 0) <= 512 AND item.due IS NULL
                AND (item.id IS NULL OR LENGTH(item.id) = 36
                    AND item.id REGEXP '^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){4}[0-9a-fA-F]{8}')
                AND JSON_CONTAINS(
                    '["key","topic","type","base64","content_type","headers","id","not_before"]',
                    item.names)) IS TRUE AS is_usual,
            LEFT(CAST(item.event_key AS BINARY), 512), LEFT(CAST(item.topic AS BINARY), 255),
            LEFT(CAST(item.type AS BINARY), 255), LEFT(CAST(item.content_type AS BINARY), 255),
            LEFT(CAST(item.headers AS BINARY), 512), item.base64,
            LOWER(LEFT(IFNULL(item.id, CONCAT(v_id_prefix,
                INSERT(HEX(v_counter + item.ordinal), 5, 0, '-'),
                SHA2(CONCAT(v_seed, item.ordinal), 256))), 36))
        FROM (SELECT given.ordinal, JSON_KEYS(given.whole) AS names, given.event_key, given.topic,
                given.type, given.base64,
                IFNULL(JSON_UNQUOTE(NULLIF(CAST(given.content_type AS CHAR CHARSET utf8mb4),
                    'null')), 'application/octet-stream') AS content_type,
                JSON_UNQUOTE(NULLIF(CAST(given.headers AS CHAR CHARSET utf8mb4), 'null'))
                    AS headers,
                JSON_UNQUOTE(NULLIF(CAST(given.id AS CHAR CHARSET utf8mb4), 'null')) AS id,
                NULLIF(CAST(given.due AS BINARY), 'null') AS due
            FROM JSON_TABLE(p_events, '$[*]' COLUMNS (ordinal FOR ORDINALITY, whole JSON PATH '$',
                event_key LONGTEXT CHARSET utf8mb4 PATH '$.key',
                topic LONGTEXT CHARSET utf8mb4 PATH '$.topic',
                type LONGTEXT CHARSET utf8mb4 PATH '$.type',
                base64 VARCHAR(8192) CHARSET ascii PATH '$.base64',
                content_type JSON PATH '$.content_type', headers JSON PATH '$.headers',
                id JSON PATH '$.id', due JSON PATH '$.not_before')) given) item
        ORDER BY is_usual, item.ordinal;
    DECLARE EXIT HANDLER FOR SQLEXCEPTION, NOT FOUND BEGIN
        CALL postrider_abandon_drafts(CONCAT(v_drafts, v_new_drafts));
        RESIGNAL;
    END;
    OPEN v_events;
    SAVEPOINT postrider_call;
    WHILE v_index < p_count DO
        FETCH v_events
        INTO v_is_usual, v_key, v_topic, v_type, v_content_type, v_headers, v_base64, v_id;
        IF NOT v_is_usual THEN
            LEAVE usual;
        ELSEIF v_headers IS NOT NULL AND NOT v_headers <=> v_checked_headers THEN
            -- Headers are checked only if they differ from the last ones checked, because a batch's
            -- events often share their headers, such as a trace id.
            CALL postrider_check_headers(v_headers);
            SET v_checked_headers = v_headers;
        END IF;
        -- Each row has its own INSERT, because on MariaDB an INSERT ... SELECT would hold the
        -- table's AUTO-INC lock, and block all other appends.
        INSERT INTO postrider_outbox
            (connection_id, appended_ms, id, `key`, topic, type, content_type, headers, payload)
        VALUES (p_first_token + (v_index << 32), v_now_ms, UNHEX(REPLACE(v_id, '-', '')), v_key,
            v_topic, v_type, v_content_type, v_headers, FROM_BASE64(v_base64));
        SET v_new_drafts = CONCAT(v_new_drafts, ',["', REPLACE(v_id, '-', ''), '",', v_index, ',',
                LAST_INSERT_ID(), ']'),
            v_last_insert_id = LAST_INSERT_ID(v_last_insert_id),
            v_new_ids = CONCAT(v_new_ids, ',', v_id), v_index = v_index + 1;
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
