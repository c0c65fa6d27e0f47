-- Deletes the rows that a batch had inserted before one of its events failed. p_drafts lists them
-- as results of postrider_insert_draft, each preceded by a comma.
{create_procedure} postrider_abandon_drafts(p_drafts LONGTEXT CHARSET utf8mb4)
BEGIN
    -- If the caller's savepoint is missing (error 1305), a deadlock has rolled the transaction
    -- back, and no rows are left to delete.
    DECLARE EXIT HANDLER FOR 1305 BEGIN END;
    RELEASE SAVEPOINT postrider_call;
    CALL postrider_delete_drafts(CONCAT('[', SUBSTRING(p_drafts, 2), ']'));
END
