-- Postrider on MySQL, schema version 3. Print the next upgrade with --from-version 3.
SET @postrider_sql_mode = @@SESSION.sql_mode, @postrider_collation = @@SESSION.collation_connection,
    @postrider_timeout = @@SESSION.lock_wait_timeout;
#--> statement-breakpoint
SET SESSION sql_mode = CONCAT('STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION',
    IF(VERSION() LIKE '%MariaDB%', ',NO_AUTO_CREATE_USER', ''));
#--> statement-breakpoint
-- Appends queue behind a definition that waits for an open transaction, so it gives up soon.
SET SESSION collation_connection = utf8mb4_bin, lock_wait_timeout = 1;
#--> statement-breakpoint
-- Inserts the drafts of any batch. Returns their rows as a JSON array, and all ids joined by
-- commas. It has the rights of the procedure that calls it, whichever account has upgraded it.
DROP PROCEDURE IF EXISTS postrider_insert_drafts;
#--> statement-breakpoint
SET SESSION lock_wait_timeout = 300;
#--> statement-breakpoint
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
END;
#--> statement-breakpoint
UPDATE postrider_state SET version = 3 WHERE only_row = 1 AND version = 2;
#--> statement-breakpoint
COMMIT;
#--> statement-breakpoint
SET SESSION sql_mode = @postrider_sql_mode, collation_connection = @postrider_collation,
    lock_wait_timeout = @postrider_timeout;
