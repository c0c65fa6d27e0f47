-- Appends the usual batch, whose events are all small, valid and not delayed, with a fixed number
-- of statements. For any other batch, it appends nothing and returns NULL in p_ids.
--
-- The rows go into one prepared INSERT ... VALUES. An INSERT ... SELECT would block other appends
-- with MariaDB's AUTO-INC lock, and its rows would not get consecutive numbers on MySQL.
--
-- Invariant: the caller's texts enter the prepared statement only as hexadecimal digits, or as
-- valid base64 without a quote.
{create_procedure} postrider_append_usual(
    p_first_token BIGINT, p_events LONGTEXT CHARSET utf8mb4, p_count INT,
    p_on_duplicate LONGTEXT CHARSET utf8mb4, OUT p_ids LONGTEXT CHARSET utf8mb4)
usual: BEGIN
    DECLARE v_now_ms BIGINT
        DEFAULT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000;
    -- Events without an id get UUIDs of version 7 with this common prefix. It is followed by a
    -- counter with a random start (RFC 9562, section 6.2), and 32 random bits.
    DECLARE v_id_prefix CHAR(19) CHARSET utf8mb4 DEFAULT CONCAT(
        INSERT(LPAD(HEX(v_now_ms), 12, '0'), 9, 0, '-'), '-7', LEFT(HEX(RANDOM_BYTES(2)), 3), '-');
    DECLARE v_counter BIGINT DEFAULT CONV(HEX(RANDOM_BYTES(4)), 16, 10) & 536870911 | 1 << 31;
    DECLARE v_id_suffix CHAR(8) CHARSET utf8mb4 DEFAULT HEX(RANDOM_BYTES(4));
    DECLARE v_last_insert_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
    DECLARE v_first_number BIGINT;
    DECLARE v_ids, v_hashes, v_drafts LONGTEXT CHARSET utf8mb4;
    DECLARE v_rows, v_headers, v_last_headers LONGBLOB;
    DECLARE v_is_usual BOOL;
    -- MariaDB creates a table on disk if an expression in a cursor or in GROUP_CONCAT could exceed
    -- 512 characters. LEFT and SUBSTRING prevent that, and cut nothing from a usual event.
    DECLARE v_all_headers CURSOR FOR
        SELECT DISTINCT LEFT(CAST(JSON_UNQUOTE(item.headers) AS BINARY), 500)
        FROM JSON_TABLE(p_events, '$[*]' COLUMNS (headers JSON PATH '$.headers')) item
        WHERE CAST(item.headers AS BINARY) <> 'null';
    -- The general path takes over if GROUP_CONCAT has cut its result (1260), the server allows no
    -- further prepared statement (1461), or MariaDB meets invalid base64 (1958).
    DECLARE EXIT HANDLER FOR 1260, 1461, 1958 SET @postrider_sql = NULL;
    /*M! SET STATEMENT group_concat_max_len = 1073741824 FOR */
    SELECT /*+ SET_VAR(group_concat_max_len = 1073741824) */
        MIN((LENGTH(item.event_key) BETWEEN 1 AND 256 AND LENGTH(item.topic) BETWEEN 1 AND 255
            AND LENGTH(item.type) BETWEEN 1 AND 255 AND LENGTH(item.content_type) BETWEEN 1 AND 255
            AND LENGTH(item.base64) < 8192 AND FROM_BASE64(item.base64) IS NOT NULL
            AND LOCATE(x'27', CAST(item.base64 AS BINARY)) = 0
            AND IFNULL(LENGTH(item.headers), 0) <= 500 AND item.has_usual_members
            AND (item.own_id IS NULL OR LENGTH(item.own_id) = 36
                AND item.own_id REGEXP '^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){4}[0-9a-fA-F]{8}'))
            IS TRUE) AND GROUP_CONCAT(LEFT(item.event_key, 256), LEFT(item.topic, 255),
                LEFT(item.type, 255), LEFT(item.content_type, 255)) NOT REGEXP '[[:cntrl:]]',
        MIN(item.headers), MAX(item.headers),
        GROUP_CONCAT(DISTINCT SUBSTRING(SHA2(item.event_key, 256), 5, 16) ORDER BY 1
            SEPARATOR '","'),
        LOWER(GROUP_CONCAT(LEFT(IFNULL(item.own_id, item.new_id), 36) ORDER BY item.ordinal)),
        GROUP_CONCAT(CONCAT('(', p_first_token + (item.ordinal - 1 << 32), ',', v_now_ms),
            ',0x', LEFT(REPLACE(IFNULL(item.own_id, item.new_id), '-', ''), 32),
            ',0x', LEFT(CAST(HEX(item.event_key) AS BINARY), 512),
            ',0x', LEFT(CAST(HEX(item.topic) AS BINARY), 512),
            ',0x', LEFT(CAST(HEX(item.type) AS BINARY), 512),
            ',0x', LEFT(CAST(HEX(item.content_type) AS BINARY), 512),
            IFNULL(CONCAT(_binary ',0x', LEFT(CAST(HEX(item.headers) AS BINARY), 500)), ',NULL'),
            IFNULL(SUBSTRING(CAST(HEX(item.headers) AS BINARY), 501, 500), ''),
            ',FROM_BASE64(''', item.base64, '''))' ORDER BY item.ordinal)
    INTO v_is_usual, v_headers, v_last_headers, v_hashes, v_ids, v_rows
    FROM (SELECT given.ordinal, given.event_key, given.topic, given.type, given.base64,
            IFNULL(JSON_UNQUOTE(NULLIF(CAST(given.content_type AS CHAR CHARSET utf8mb4), 'null')),
                'application/octet-stream') AS content_type,
            CAST(JSON_UNQUOTE(NULLIF(CAST(given.headers AS CHAR CHARSET utf8mb4), 'null'))
                AS BINARY) AS headers,
            JSON_UNQUOTE(NULLIF(CAST(given.id AS CHAR CHARSET utf8mb4), 'null')) AS own_id,
            CONCAT(v_id_prefix, INSERT(HEX(v_counter + given.ordinal), 5, 0, '-'), v_id_suffix)
                AS new_id,
            -- Counting the members is faster than comparing their names, and usually enough.
            JSON_LENGTH(given.whole) = 7 - ISNULL(given.content_type) - ISNULL(given.headers)
                    - ISNULL(given.id)
                OR IFNULL(JSON_TYPE(JSON_EXTRACT(given.whole, '$.not_before')), 'NULL') = 'NULL'
                AND JSON_CONTAINS(
                    '["key","topic","type","base64","content_type","headers","id","not_before"]',
                    JSON_KEYS(given.whole)) AS has_usual_members
        FROM JSON_TABLE(p_events, '$[*]' COLUMNS (ordinal FOR ORDINALITY, whole JSON PATH '$',
            event_key LONGTEXT CHARSET utf8mb4 PATH '$.key',
            topic LONGTEXT CHARSET utf8mb4 PATH '$.topic',
            type LONGTEXT CHARSET utf8mb4 PATH '$.type',
            base64 VARCHAR(8192) CHARSET ascii PATH '$.base64',
            content_type JSON PATH '$.content_type', headers JSON PATH '$.headers',
            id JSON PATH '$.id')) given) item;
    IF v_is_usual IS NOT TRUE THEN
        LEAVE usual;
    ELSEIF v_headers <> v_last_headers THEN
        BEGIN
            DECLARE EXIT HANDLER FOR NOT FOUND CLOSE v_all_headers;
            OPEN v_all_headers;
            LOOP
                FETCH v_all_headers INTO v_headers;
                CALL postrider_check_headers(v_headers);
            END LOOP;
        END;
    ELSEIF v_headers IS NOT NULL THEN
        CALL postrider_check_headers(v_headers);
    END IF;
    CALL postrider_lock_hashes(CONCAT('["', v_hashes, '"]'), v_now_ms);
    SET @postrider_sql = CONCAT('INSERT INTO postrider_outbox (connection_id, appended_ms, id, ',
        '`key`, topic, type, content_type, headers, payload) VALUES ', v_rows);
    PREPARE postrider_sql FROM @postrider_sql;
    EXECUTE postrider_sql;
    SET v_first_number = LAST_INSERT_ID(), v_last_insert_id = LAST_INSERT_ID(v_last_insert_id),
        @postrider_sql = NULL, p_ids = v_ids,
        v_ids = CONCAT('["', REPLACE(REPLACE(v_ids, '-', ''), ',', '","'), '"]');
    DEALLOCATE PREPARE postrider_sql;
    -- This claims the ids as postrider_append_many does.
    /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
    INSERT IGNORE INTO postrider_ids (id, writer)
    SELECT UNHEX(draft.id), p_first_token + (draft.ordinal - 1 << 32) FROM JSON_TABLE(v_ids, '$[*]'
        COLUMNS (ordinal FOR ORDINALITY, id CHAR(32) CHARSET ascii PATH '$')) draft
    ORDER BY 1, 2;
    IF ROW_COUNT() < p_count THEN
        /*M! SET STATEMENT group_concat_max_len = 1073741824 FOR */
        SELECT JSON_ARRAYAGG(JSON_ARRAY(draft.id, draft.ordinal - 1,
            v_first_number + (draft.ordinal - 1) * @@auto_increment_increment))
        INTO v_drafts FROM JSON_TABLE(v_ids, '$[*]'
            COLUMNS (ordinal FOR ORDINALITY, id CHAR(32) CHARSET utf8mb4 PATH '$')) draft;
        CALL postrider_settle_duplicates(p_first_token, v_drafts, p_on_duplicate);
    END IF;
END
