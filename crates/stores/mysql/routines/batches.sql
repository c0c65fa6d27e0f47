-- Appends a JSON array of events, as the language packages send it. append.sql explains drafts.
--
-- Invariant: the short cuts for one event and for usual events accept only what
-- postrider_insert_drafts accepts, and store the same. They leave all else to that procedure.

-- Appends an array of one event, without the temporary table that a cursor needs. If the event has
-- an unknown member, it does nothing, and p_id is NULL.
CREATE PROCEDURE IF NOT EXISTS postrider_append_single(
    p_writer BIGINT, p_events LONGTEXT CHARSET utf8mb4, p_on_duplicate LONGTEXT CHARSET utf8mb4,
    OUT p_id LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_key, v_topic, v_type, v_base64, v_content_type, v_headers, v_due
        LONGTEXT CHARSET utf8mb4;
    DECLARE v_row VARCHAR(96) CHARSET utf8mb4;
    DECLARE v_payload LONGBLOB;
    DECLARE EXIT HANDLER FOR NOT FOUND SET p_id = NULL;
    -- MariaDB's error for bad base64. MySQL returns NULL.
    DECLARE CONTINUE HANDLER FOR 1958 SET v_payload = NULL;
    SELECT e.k, e.topic, e.type, e.base64, e.content_type, e.headers, e.id, e.due
    INTO v_key, v_topic, v_type, v_base64, v_content_type, v_headers, p_id, v_due
    FROM JSON_TABLE(p_events, '$[*]' COLUMNS (whole JSON PATH '$',
        k LONGTEXT CHARSET utf8mb4 PATH '$.key', topic LONGTEXT CHARSET utf8mb4 PATH '$.topic',
        type LONGTEXT CHARSET utf8mb4 PATH '$.type',
        base64 LONGTEXT CHARSET utf8mb4 PATH '$.base64',
        content_type JSON PATH '$.content_type', headers JSON PATH '$.headers',
        id JSON PATH '$.id', due JSON PATH '$.not_before')) e
    WHERE JSON_CONTAINS(
        '["key","topic","type","base64","content_type","headers","id","not_before"]',
        JSON_KEYS(e.whole))
    LIMIT 1;
    SET v_payload = FROM_BASE64(v_base64);
    SET p_id = JSON_UNQUOTE(NULLIF(p_id, 'null'));
    CALL postrider_insert_draft(p_writer, p_writer, FALSE, v_key, v_topic, v_type, v_payload,
        JSON_UNQUOTE(NULLIF(v_content_type, 'null')), JSON_UNQUOTE(NULLIF(v_headers, 'null')), p_id,
        p_on_duplicate, JSON_UNQUOTE(NULLIF(v_due, 'null')), v_row);
    SET p_id = LOWER(p_id);
    CALL postrider_claim(p_writer, v_row, p_on_duplicate);
END$$

-- Follows an error between two drafts. p_rows has a comma before each row.
CREATE PROCEDURE IF NOT EXISTS postrider_abandon_drafts(p_rows LONGTEXT CHARSET utf8mb4)
BEGIN
    -- After a deadlock, the savepoint is gone with the transaction and its drafts.
    DECLARE EXIT HANDLER FOR 1305 BEGIN END;
    RELEASE SAVEPOINT postrider_call;
    CALL postrider_delete_drafts(CONCAT('[', SUBSTRING(p_rows, 2), ']'));
END$$

-- Does the work of postrider_insert_drafts if all events are usual: small, valid and not for later.
-- Otherwise it does nothing, and its results are NULL. The keys must be locked.
--
-- One query checks all events. Its columns are short, because MariaDB keeps a cursor on disk if an
-- expression can have over 512 bytes. Each row has its own INSERT, because on MariaDB an
-- INSERT ... SELECT would hold the table's AUTO-INC lock against all other appends.
CREATE PROCEDURE IF NOT EXISTS postrider_insert_usual_drafts(
    p_first BIGINT, p_events LONGTEXT CHARSET utf8mb4, p_count INT,
    OUT p_rows LONGTEXT CHARSET utf8mb4, OUT p_ids LONGTEXT CHARSET utf8mb4)
usual: BEGIN
    DECLARE v_now BIGINT
        DEFAULT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000;
    -- A new id has a counter with a random start (RFC 9562, 6.2), then 32 bits of a seeded hash.
    DECLARE v_front CHAR(19) CHARSET utf8mb4 DEFAULT CONCAT(
        INSERT(LPAD(HEX(v_now), 12, '0'), 9, 0, '-'), '-7', LEFT(HEX(RANDOM_BYTES(2)), 3), '-');
    DECLARE v_counter BIGINT DEFAULT CONV(HEX(RANDOM_BYTES(4)), 16, 10) & 536870911 | 1 << 31;
    DECLARE v_seed BINARY(16) DEFAULT RANDOM_BYTES(16);
    DECLARE v_last_insert_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
    DECLARE v_key, v_topic, v_type, v_content_type, v_headers, v_checked VARBINARY(512);
    DECLARE v_base64 VARBINARY(8192);
    DECLARE v_id CHAR(36) CHARSET utf8mb4;
    DECLARE v_ids, v_part, v_rows, v_new_rows LONGBLOB DEFAULT '';
    DECLARE v_is_usual BOOL;
    DECLARE v_at INT DEFAULT 0;
    -- An unusual event comes first. Without the buffer, MariaDB parses each event again after the
    -- sort.
    DECLARE v_events CURSOR FOR
        SELECT /*M! SQL_BUFFER_RESULT */
            (LENGTH(e.k) BETWEEN 1 AND 512 AND LENGTH(e.topic) BETWEEN 1 AND 255
                AND LENGTH(e.type) BETWEEN 1 AND 255 AND LENGTH(e.content_type) BETWEEN 1 AND 255
                AND CONCAT(e.k, e.topic, e.type, e.content_type) NOT REGEXP '[[:cntrl:]]'
                AND LENGTH(e.base64) < 8192 AND FROM_BASE64(e.base64) IS NOT NULL
                AND IFNULL(LENGTH(e.headers), 0) <= 512 AND e.due IS NULL
                AND (e.id IS NULL OR LENGTH(e.id) = 36
                    AND e.id REGEXP '^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){4}[0-9a-fA-F]{8}')
                AND JSON_CONTAINS(
                    '["key","topic","type","base64","content_type","headers","id","not_before"]',
                    e.names)) IS TRUE AS is_usual,
            LEFT(CAST(e.k AS BINARY), 512), LEFT(CAST(e.topic AS BINARY), 255),
            LEFT(CAST(e.type AS BINARY), 255), LEFT(CAST(e.content_type AS BINARY), 255),
            LEFT(CAST(e.headers AS BINARY), 512), e.base64,
            LOWER(LEFT(IFNULL(e.id, CONCAT(v_front, INSERT(HEX(v_counter + e.n), 5, 0, '-'),
                SHA2(CONCAT(v_seed, e.n), 256))), 36))
        FROM (SELECT j.n, JSON_KEYS(j.whole) AS names, j.k, j.topic, j.type, j.base64,
                IFNULL(JSON_UNQUOTE(NULLIF(CAST(j.content_type AS CHAR CHARSET utf8mb4), 'null')),
                    'application/octet-stream') AS content_type,
                JSON_UNQUOTE(NULLIF(CAST(j.headers AS CHAR CHARSET utf8mb4), 'null')) AS headers,
                JSON_UNQUOTE(NULLIF(CAST(j.id AS CHAR CHARSET utf8mb4), 'null')) AS id,
                NULLIF(CAST(j.due AS BINARY), 'null') AS due
            FROM JSON_TABLE(p_events, '$[*]' COLUMNS (n FOR ORDINALITY, whole JSON PATH '$',
                k LONGTEXT CHARSET utf8mb4 PATH '$.key',
                topic LONGTEXT CHARSET utf8mb4 PATH '$.topic',
                type LONGTEXT CHARSET utf8mb4 PATH '$.type',
                base64 VARCHAR(8192) CHARSET ascii PATH '$.base64',
                content_type JSON PATH '$.content_type', headers JSON PATH '$.headers',
                id JSON PATH '$.id', due JSON PATH '$.not_before')) j) e
        ORDER BY is_usual, e.n;
    DECLARE EXIT HANDLER FOR SQLEXCEPTION, NOT FOUND BEGIN
        CALL postrider_abandon_drafts(CONCAT(v_rows, v_new_rows));
        RESIGNAL;
    END;
    OPEN v_events;
    SAVEPOINT postrider_call;
    WHILE v_at < p_count DO
        FETCH v_events
        INTO v_is_usual, v_key, v_topic, v_type, v_content_type, v_headers, v_base64, v_id;
        IF NOT v_is_usual THEN
            LEAVE usual;
        ELSEIF v_headers IS NOT NULL AND NOT v_headers <=> v_checked THEN
            -- A transaction's events often have the same headers, such as those of its trace.
            CALL postrider_check_headers(v_headers);
            SET v_checked = v_headers;
        END IF;
        INSERT INTO postrider_outbox
            (connection_id, appended_ms, id, `key`, topic, type, content_type, headers, payload)
        VALUES (p_first + (v_at << 32), v_now, UNHEX(REPLACE(v_id, '-', '')), v_key, v_topic,
            v_type, v_content_type, v_headers, FROM_BASE64(v_base64));
        SET v_new_rows = CONCAT(v_new_rows, ',["', REPLACE(v_id, '-', ''), '",', v_at, ',',
                LAST_INSERT_ID(), ']'),
            v_last_insert_id = LAST_INSERT_ID(v_last_insert_id),
            v_part = CONCAT(v_part, ',', v_id), v_at = v_at + 1;
        IF v_at % 256 = 0 OR v_at = p_count THEN
            SET v_ids = CONCAT(v_ids, v_part), v_rows = CONCAT(v_rows, v_new_rows);
            SET v_part = '', v_new_rows = '';
        END IF;
    END WHILE;
    CLOSE v_events;
    SET p_rows = CONCAT('[', SUBSTRING(v_rows, 2), ']'), p_ids = SUBSTRING(v_ids, 2);
    RELEASE SAVEPOINT postrider_call;
END$$

-- Inserts the drafts of any batch. Returns their rows as a JSON array, and all ids joined by
-- commas. It has the rights of the procedure that calls it, whichever account has upgraded it.
CREATE PROCEDURE IF NOT EXISTS postrider_insert_drafts(
    p_first BIGINT, p_events LONGTEXT CHARSET utf8mb4, p_count INT,
    p_on_duplicate LONGTEXT CHARSET utf8mb4, OUT p_rows LONGTEXT CHARSET utf8mb4,
    OUT p_ids LONGTEXT CHARSET utf8mb4)
SQL SECURITY INVOKER
BEGIN
    DECLARE v_known TEXT CHARSET utf8mb4
        DEFAULT '["key","topic","type","base64","content_type","headers","id","not_before"]';
    DECLARE v_misspelt TEXT CHARSET utf8mb4;
    DECLARE v_names, v_key, v_topic, v_type, v_base64, v_content_type, v_headers, v_id, v_due
        LONGTEXT CHARSET utf8mb4;
    DECLARE v_ids, v_part, v_rows, v_new_rows LONGTEXT CHARSET utf8mb4 DEFAULT '';
    DECLARE v_row VARCHAR(96) CHARSET utf8mb4;
    DECLARE v_payload LONGBLOB;
    DECLARE v_at INT DEFAULT 0;
    -- Optional fields are read as JSON, because a text column turns an array into NULL.
    DECLARE v_events CURSOR FOR
        SELECT JSON_KEYS(e.whole), e.k, e.topic, e.type, e.base64, e.content_type, e.headers, e.id,
            e.due
        FROM JSON_TABLE(p_events, '$[*]' COLUMNS (n FOR ORDINALITY, whole JSON PATH '$',
            k LONGTEXT CHARSET utf8mb4 PATH '$.key', topic LONGTEXT CHARSET utf8mb4 PATH '$.topic',
            type LONGTEXT CHARSET utf8mb4 PATH '$.type',
            base64 LONGTEXT CHARSET utf8mb4 PATH '$.base64',
            content_type JSON PATH '$.content_type', headers JSON PATH '$.headers',
            id JSON PATH '$.id', due JSON PATH '$.not_before')) e
        ORDER BY e.n;
    DECLARE EXIT HANDLER FOR SQLEXCEPTION, NOT FOUND BEGIN
        CALL postrider_abandon_drafts(CONCAT(v_rows, v_new_rows));
        RESIGNAL;
    END;
    SAVEPOINT postrider_call;
    OPEN v_events;
    WHILE v_at < p_count DO
        FETCH v_events
        INTO v_names, v_key, v_topic, v_type, v_base64, v_content_type, v_headers, v_id, v_due;
        -- A misspelt not_before would send its event at once. Other extra members are ignored.
        -- A misspelling differs in case and separators, and in at most two adjacent letters.
        IF NOT JSON_CONTAINS(v_known, v_names) THEN
            SELECT MIN(m.k) INTO v_misspelt
            FROM (SELECT j.k, REPLACE(REPLACE(REPLACE(LOWER(j.k), '_', ''), '-', ''), ' ', '') name
                    FROM JSON_TABLE(v_names, '$[*]' COLUMNS (k TEXT CHARSET utf8mb4 PATH '$')) j) m,
                JSON_TABLE('["contenttype","headers","notbefore"]',
                    '$[*]' COLUMNS (ours CHAR(11) CHARSET utf8mb4 PATH '$')) o,
                JSON_TABLE('[0,1,2,3,4,5,6,7,8,9]', '$[*]' COLUMNS (i INT PATH '$')) p
            WHERE NOT JSON_CONTAINS(v_known, JSON_QUOTE(m.k)) AND (m.name = 'id'
                OR LENGTH(m.name) BETWEEN LENGTH(o.ours) - 1 AND LENGTH(o.ours) + 1
                    AND m.name LIKE CONCAT(LEFT(o.ours, p.i), '%', SUBSTRING(o.ours, p.i + 3)));
        END IF;
        IF v_misspelt IS NOT NULL THEN
            CALL postrider_refuse(CONCAT('an event has the unknown member "', LEFT(v_misspelt, 32),
                '"; correct or remove it'), 'append.invalid');
        END IF;
        BEGIN
            DECLARE CONTINUE HANDLER FOR 1958 SET v_payload = NULL;
            SET v_payload = FROM_BASE64(v_base64);
        END;
        SET v_id = JSON_UNQUOTE(NULLIF(v_id, 'null'));
        CALL postrider_insert_draft(p_first, p_first + (v_at << 32), p_count > 1, v_key, v_topic,
            v_type, v_payload, JSON_UNQUOTE(NULLIF(v_content_type, 'null')),
            JSON_UNQUOTE(NULLIF(v_headers, 'null')), v_id, p_on_duplicate,
            JSON_UNQUOTE(NULLIF(v_due, 'null')), v_row);
        SET v_part = CONCAT(v_part, ',', LOWER(v_id)), v_at = v_at + 1,
            v_new_rows = CONCAT_WS(',', v_new_rows, v_row);
        -- Each addition copies the long text, so it grows by many ids at once.
        IF v_at % 256 = 0 OR v_at = p_count THEN
            SET v_ids = CONCAT(v_ids, v_part), v_rows = CONCAT(v_rows, v_new_rows);
            SET v_part = '', v_new_rows = '';
        END IF;
    END WHILE;
    CLOSE v_events;
    SET p_rows = CONCAT('[', SUBSTRING(v_rows, 2), ']'), p_ids = SUBSTRING(v_ids, 2);
    RELEASE SAVEPOINT postrider_call;
END$$

-- Follows a batch's claim that has met ids which were appended before.
CREATE PROCEDURE IF NOT EXISTS postrider_settle_duplicates(
    p_first BIGINT, p_rows LONGTEXT CHARSET utf8mb4, p_on_duplicate LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_lost LONGTEXT CHARSET utf8mb4;
    /*M! SET STATEMENT group_concat_max_len = 1073741824 FOR */
    SELECT JSON_ARRAYAGG(JSON_ARRAY(r.id, r.place, r.number)) INTO v_lost
    FROM JSON_TABLE(p_rows, '$[*]' COLUMNS (id CHAR(32) CHARSET utf8mb4 PATH '$[0]',
        place BIGINT PATH '$[1]', number BIGINT PATH '$[2]')) r
    WHERE NOT (SELECT i.writer FROM postrider_ids i WHERE i.id = UNHEX(r.id))
        <=> p_first + (r.place << 32);
    IF NOT p_on_duplicate <=> 'ignore' THEN
        /*M! SET STATEMENT sql_safe_updates = 0 FOR */
        DELETE i FROM JSON_TABLE(p_rows, '$[*]'
            COLUMNS (id CHAR(32) CHARSET ascii PATH '$[0]', place BIGINT PATH '$[1]')) r
        STRAIGHT_JOIN postrider_ids i FORCE INDEX (PRIMARY) ON i.id = UNHEX(r.id)
        WHERE i.writer = p_first + (r.place << 32);
    END IF;
    CALL postrider_delete_drafts(IF(p_on_duplicate <=> 'ignore', v_lost, p_rows));
    CALL postrider_refuse_duplicate(UNHEX(JSON_UNQUOTE(JSON_EXTRACT(v_lost, '$[0][0]'))),
        p_on_duplicate);
END$$

-- Appends all events or none, and returns their ids, joined by commas. MySQL sorts the names of an
-- object, so headers keep their order only as a string that holds the object.
CREATE PROCEDURE IF NOT EXISTS postrider_append_many(
    p_events LONGTEXT CHARSET utf8mb4, p_on_duplicate LONGTEXT CHARSET utf8mb4)
BEGIN
    GET DIAGNOSTICS @postrider_warnings = NUMBER;
    GET DIAGNOSTICS CONDITION @postrider_warnings
        @postrider_errno = MYSQL_ERRNO, @postrider_warning = MESSAGE_TEXT;
    IF @postrider_warnings > 0 AND @postrider_errno = 1366 AND @@error_count = 0 THEN
        CALL postrider_check_conversion(@postrider_warning);
    END IF;
    BEGIN
        DECLARE v_rows, v_ids LONGTEXT CHARSET utf8mb4;
        DECLARE v_first BIGINT;
        DECLARE v_count INT;
        IF JSON_VALID(p_events) THEN
            SET v_count = IF(JSON_TYPE(p_events) = 'ARRAY', JSON_LENGTH(p_events), NULL);
        END IF;
        CALL postrider_begin_call(IFNULL(v_count, 0), v_first);
        IF v_count IS NULL OR v_count > 100000 THEN
            CALL postrider_refuse('events must be a JSON array of at most 100000 objects',
                'append.invalid');
        ELSEIF v_count = 1 THEN
            CALL postrider_append_single(v_first, p_events, p_on_duplicate, v_ids);
        ELSEIF v_count > 1 THEN
            CALL postrider_lock_keys(p_events);
            -- Large events would be parsed in vain.
            IF IFNULL(p_on_duplicate, 'fail') IN ('fail', 'ignore')
                AND LENGTH(p_events) < 8192 * v_count
            THEN
                CALL postrider_insert_usual_drafts(v_first, p_events, v_count, v_rows, v_ids);
            END IF;
        END IF;
        IF v_ids IS NULL THEN
            CALL postrider_insert_drafts(v_first, p_events, v_count, p_on_duplicate, v_rows, v_ids);
        END IF;
        -- A single event has been claimed already.
        IF v_rows IS NOT NULL THEN
            -- A failed insert of several rows would lock a gap.
            /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
            INSERT IGNORE INTO postrider_ids (id, writer)
            SELECT UNHEX(r.id), v_first + (r.place << 32) FROM JSON_TABLE(v_rows, '$[*]'
                COLUMNS (id CHAR(32) CHARSET ascii PATH '$[0]', place BIGINT PATH '$[1]')) r
            ORDER BY 1, 2;
            IF ROW_COUNT() < JSON_LENGTH(v_rows) THEN
                CALL postrider_settle_duplicates(v_first, v_rows, p_on_duplicate);
            END IF;
        END IF;
        SELECT v_ids AS result;
    END;
END$$
