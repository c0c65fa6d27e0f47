-- Appends all events of a JSON array in the caller's transaction, or none. Returns their ids,
-- joined by commas. MySQL sorts the members of a JSON object, so to keep the order of an event's
-- headers, pass them as a string that contains the object.
--
-- Invariant: the fast paths, postrider_append_single and postrider_insert_usual_drafts, accept only
-- what postrider_insert_drafts accepts, and store the same rows. Any other batch they leave to that
-- procedure, by returning NULL in v_ids.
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
    BEGIN
        DECLARE v_drafts, v_ids LONGTEXT CHARSET utf8mb4;
        DECLARE v_first_token BIGINT;
        DECLARE v_count INT;
        IF JSON_VALID(p_events) THEN
            SET v_count = IF(JSON_TYPE(p_events) = 'ARRAY', JSON_LENGTH(p_events), NULL);
        END IF;
        CALL postrider_begin_call(IFNULL(v_count, 0), v_first_token);
        IF v_count IS NULL OR v_count > 100000 THEN
            CALL postrider_refuse('events must be a JSON array of at most 100000 objects',
                'append.invalid');
        ELSEIF v_count = 1 THEN
            CALL postrider_append_single(v_first_token, p_events, p_on_duplicate, v_ids);
        ELSEIF v_count > 1 THEN
            CALL postrider_lock_keys(p_events);
            -- The fast path takes only payloads below 8,192 bytes. If the average event is larger,
            -- trying it would only parse the batch one more time.
            IF IFNULL(p_on_duplicate, 'fail') IN ('fail', 'ignore')
                AND LENGTH(p_events) < 8192 * v_count
            THEN
                CALL postrider_insert_usual_drafts(v_first_token, p_events, v_count, v_drafts,
                    v_ids);
            END IF;
        END IF;
        IF v_ids IS NULL THEN
            CALL postrider_insert_drafts(v_first_token, p_events, v_count, p_on_duplicate, v_drafts,
                v_ids);
        END IF;
        -- v_drafts is NULL if postrider_append_single has already completed the append.
        IF v_drafts IS NOT NULL THEN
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
