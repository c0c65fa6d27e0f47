-- Deletes rows that the running call has inserted but must not append, such as those with duplicate
-- ids. p_drafts is a JSON array of results of postrider_insert_draft.
--
-- Current relays would skip these rows, but relays built for schema version 1 would deliver them.
-- ROLLBACK TO SAVEPOINT would be simpler, but under REPEATABLE READ it leaves a gap lock that
-- blocks all other appends.
{create_procedure} postrider_delete_drafts(p_drafts LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_id BINARY(16);
    DECLARE v_number BIGINT;
    DECLARE v_drafts CURSOR FOR
        SELECT UNHEX(draft.id), draft.number FROM JSON_TABLE(p_drafts, '$[*]'
            COLUMNS (id CHAR(32) CHARSET ascii PATH '$[0]', number BIGINT PATH '$[2]')) draft;
    DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;
    OPEN v_drafts;
    LOOP
        FETCH v_drafts INTO v_id, v_number;
        IF v_number = 0 THEN
            DELETE later FROM postrider_later later FORCE INDEX (PRIMARY) WHERE id = v_id;
        ELSE
            DELETE FROM postrider_outbox WHERE number = v_number AND id = v_id;
        END IF;
    END LOOP;
END
