-- Deletes all events, dead letters and inbox rows between an application's tests, and returns the
-- number of events. To protect production data, the database's name must have a word such as
-- "test", and postrider_grant gives nobody the right to call this procedure.
{create_procedure} postrider_reset_for_tests() SQL SECURITY INVOKER
BEGIN
    DECLARE v_count BIGINT;
    IF LOWER(DATABASE()) NOT REGEXP '(^|[-_. 0-9])test(s|ing|db)?($|[-_. 0-9])' THEN
        CALL postrider_refuse('reset only a database named like shop_test', 'reset.refused');
    END IF;
    DELETE FROM postrider_later;
    SET v_count = ROW_COUNT();
    DELETE FROM postrider_outbox;
    SET v_count = v_count + ROW_COUNT();
    UPDATE postrider_state
    SET horizon = IFNULL((SELECT MAX(position) FROM postrider_feed), horizon);
    DELETE FROM postrider_feed;
    SET v_count = v_count + ROW_COUNT();
    DELETE FROM postrider_ids;
    -- A new epoch takes the leases from running relays, which then read their checkpoints again.
    UPDATE postrider_leases SET epoch = epoch + 1;
    UPDATE postrider_checkpoints SET position = (SELECT horizon FROM postrider_state);
    DELETE FROM postrider_dead_letters;
    DELETE FROM postrider_inbox;
    DELETE FROM postrider_inbox_cursor;
    SELECT CAST(v_count AS CHAR CHARSET utf8mb4) AS result;
END
