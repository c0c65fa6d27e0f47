-- Completes the append of a single event by inserting its id into postrider_ids, after which relays
-- may deliver it. If the id exists (error 1062), the event's new row is deleted instead. p_draft is
-- the result of postrider_insert_draft, and has the id in its characters 3 to 34.
{create_procedure} postrider_claim(
    p_token BIGINT, p_draft VARCHAR(96) CHARSET utf8mb4, p_on_duplicate LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE EXIT HANDLER FOR 1062 BEGIN
        CALL postrider_delete_drafts(CONCAT('[', p_draft, ']'));
        CALL postrider_refuse_duplicate(UNHEX(SUBSTRING(p_draft, 3, 32)), p_on_duplicate);
    END;
    IF p_draft IS NOT NULL THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        INSERT INTO postrider_ids (id, writer) VALUES (UNHEX(SUBSTRING(p_draft, 3, 32)), p_token);
    END IF;
END
