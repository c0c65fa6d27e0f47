-- Cleans up after postrider_append_many has found some of a batch's ids already in postrider_ids.
-- If p_on_duplicate is 'ignore', it deletes only the new rows with those ids. Otherwise it deletes
-- all rows and ids that the batch has inserted, and raises an error.
{create_procedure} postrider_settle_duplicates(
    p_first_token BIGINT, p_drafts LONGTEXT CHARSET utf8mb4,
    p_on_duplicate LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_duplicates LONGTEXT CHARSET utf8mb4;
    /*M! SET STATEMENT group_concat_max_len = 1073741824 FOR */
    SELECT JSON_ARRAYAGG(JSON_ARRAY(draft.id, draft.place, draft.number)) INTO v_duplicates
    FROM JSON_TABLE(p_drafts, '$[*]' COLUMNS (id CHAR(32) CHARSET utf8mb4 PATH '$[0]',
        place BIGINT PATH '$[1]', number BIGINT PATH '$[2]')) draft
    WHERE NOT (SELECT claim.writer FROM postrider_ids claim WHERE claim.id = UNHEX(draft.id))
        <=> p_first_token + (draft.place << 32);
    IF NOT p_on_duplicate <=> 'ignore' THEN
        /*M! SET STATEMENT sql_safe_updates = 0 FOR */
        DELETE claim FROM JSON_TABLE(p_drafts, '$[*]'
            COLUMNS (id CHAR(32) CHARSET ascii PATH '$[0]', place BIGINT PATH '$[1]')) draft
        STRAIGHT_JOIN postrider_ids claim FORCE INDEX (PRIMARY) ON claim.id = UNHEX(draft.id)
        WHERE claim.writer = p_first_token + (draft.place << 32);
    END IF;
    CALL postrider_delete_drafts(IF(p_on_duplicate <=> 'ignore', v_duplicates, p_drafts));
    CALL postrider_refuse_duplicate(UNHEX(JSON_UNQUOTE(JSON_EXTRACT(v_duplicates, '$[0][0]'))),
        p_on_duplicate);
END
