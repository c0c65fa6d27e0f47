-- Appends all events of a JSON array in the caller's transaction, or none. Returns their ids,
-- joined by commas. MySQL sorts the members of a JSON object, so to keep the order of an event's
-- headers, pass them as a string that contains the object.
--
-- Invariant: the fast paths, postrider_append_event and postrider_append_usual, accept only what
-- postrider_insert_drafts accepts, take the same locks, and store the same rows.
{create_procedure} postrider_append_many(
    p_events LONGTEXT CHARSET utf8mb4, p_on_duplicate LONGTEXT CHARSET utf8mb4)
BEGIN
    -- Warning 1366 means that the server may have damaged an argument while converting it to
    -- utf8mb4. It must be read first, because any other statement can clear the warnings.
    GET DIAGNOSTICS @postrider_warnings = NUMBER;
    GET DIAGNOSTICS CONDITION @postrider_warnings
        @postrider_errno = MYSQL_ERRNO, @postrider_warning = MESSAGE_TEXT;
    IF @postrider_warnings > 0 AND @postrider_errno = 1366 AND @@error_count = 0 THEN
        CALL postrider_check_conversion(@postrider_warning);
    END IF;
    batch: BEGIN
        DECLARE v_count INT DEFAULT IF(JSON_VALID(p_events),
            IF(JSON_TYPE(p_events) = 'ARRAY', JSON_LENGTH(p_events), NULL), NULL);
        DECLARE v_drafts, v_ids LONGTEXT CHARSET utf8mb4;
        DECLARE v_first_token BIGINT;
        IF v_count = 1 THEN BEGIN
            DECLARE v_key, v_topic, v_type, v_content_type, v_headers, v_not_before
                LONGTEXT CHARSET utf8mb4;
            DECLARE v_payload LONGBLOB;
            -- An unknown member or invalid base64 (MariaDB's 1958) is left to the general path.
            DECLARE EXIT HANDLER FOR NOT FOUND, 1958 SET v_ids = NULL;
            SELECT item.event_key, item.topic, item.type, FROM_BASE64(item.base64),
                item.content_type, item.headers, item.id, item.due
            INTO v_key, v_topic, v_type, v_payload, v_content_type, v_headers, v_ids, v_not_before
            FROM JSON_TABLE(p_events, '$[*]' COLUMNS (whole JSON PATH '$',
                event_key LONGTEXT CHARSET utf8mb4 PATH '$.key',
                topic LONGTEXT CHARSET utf8mb4 PATH '$.topic',
                type LONGTEXT CHARSET utf8mb4 PATH '$.type',
                base64 LONGTEXT CHARSET utf8mb4 PATH '$.base64',
                content_type JSON PATH '$.content_type', headers JSON PATH '$.headers',
                id JSON PATH '$.id', due JSON PATH '$.not_before')) item
            WHERE JSON_CONTAINS(
                '["key","topic","type","base64","content_type","headers","id","not_before"]',
                JSON_KEYS(item.whole))
            LIMIT 1;
            SET v_ids = JSON_UNQUOTE(NULLIF(v_ids, 'null'));
            CALL postrider_append_event(v_key, v_topic, v_type, v_payload,
                IFNULL(JSON_UNQUOTE(NULLIF(v_content_type, 'null')), 'application/octet-stream'),
                JSON_UNQUOTE(NULLIF(v_headers, 'null')), v_ids, p_on_duplicate,
                JSON_UNQUOTE(NULLIF(v_not_before, 'null')));
            SELECT LOWER(v_ids) AS result;
            LEAVE batch;
        END; END IF;
        CALL postrider_begin_call(IFNULL(v_count, 0), v_first_token);
        IF v_count IS NULL OR v_count > 100000 THEN
            CALL postrider_refuse('events must be a JSON array of at most 100000 objects',
                'append.invalid');
        END IF;
        -- The fast path takes only payloads below 8,192 bytes. Its INSERT must fit into a packet,
        -- with two digits for a byte, and the server needs about 15 KB of memory for a row.
        IF v_count BETWEEN 2 AND 4000 AND LENGTH(p_events) < 8192 * v_count
            AND 2 * LENGTH(p_events) + 512 * v_count < @@max_allowed_packet
            AND IFNULL(p_on_duplicate, 'fail') IN ('fail', 'ignore')
        THEN
            CALL postrider_append_usual(v_first_token, p_events, v_count, p_on_duplicate, v_ids);
        END IF;
        IF v_ids IS NULL THEN
            IF v_count > 1 THEN
                CALL postrider_lock_keys(p_events);
            END IF;
            CALL postrider_insert_drafts(v_first_token, p_events, v_count, p_on_duplicate, v_drafts,
                v_ids);
            -- This one statement makes all rows of the batch deliverable. It ignores duplicate ids,
            -- which are handled below, because rolling back a failed multi-row INSERT would leave
            -- gap locks that block other appends.
            /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
            INSERT IGNORE INTO postrider_ids (id, writer)
            SELECT UNHEX(draft.id), v_first_token + (draft.place << 32)
            FROM JSON_TABLE(v_drafts, '$[*]'
                COLUMNS (id CHAR(32) CHARSET ascii PATH '$[0]', place BIGINT PATH '$[1]')) draft
            ORDER BY 1, 2;
            IF ROW_COUNT() < JSON_LENGTH(v_drafts) THEN
                CALL postrider_settle_duplicates(v_first_token, v_drafts, p_on_duplicate);
            END IF;
        END IF;
        SELECT v_ids AS result;
    END;
END
