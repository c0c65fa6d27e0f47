-- Deletes the row of postrider_later with this id if it is not an event, but was left over by an
-- interrupted call. An append leaves a row whose token (connection_id) is not in postrider_ids, and
-- postrider_cancel leaves a placeholder with a negative time. Rows with the tokens from
-- p_first_token to p_token belong to the running call, and stay.
{create_procedure} postrider_delete_left_draft(
    p_id BINARY(16), p_first_token BIGINT, p_token BIGINT)
BEGIN
    DECLARE v_token BIGINT;
    DECLARE v_is_left_over BOOL;
    /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
    SELECT MAX(connection_id), MAX(not_before_ms) < 0 INTO v_token, v_is_left_over
    FROM postrider_later WHERE id = p_id LOCK IN SHARE MODE;
    -- The low 32 bits of a token are a connection id. If another connection wrote the row, only a
    -- locking read is sure to see what that connection committed to postrider_ids.
    IF v_token >> 32 > 0 AND v_token & 4294967295 <> p_token & 4294967295 THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        SELECT COUNT(*) = 0 INTO v_is_left_over FROM postrider_ids
        WHERE id = p_id AND writer = v_token LOCK IN SHARE MODE;
    ELSEIF v_token >> 32 > 0 AND v_token NOT BETWEEN p_first_token AND p_token THEN
        -- This connection wrote the row in an earlier call. A plain read sees the connection's own
        -- writes, and takes no gap lock if the id is missing.
        SELECT COUNT(*) = 0 INTO v_is_left_over FROM postrider_ids
        WHERE id = p_id AND writer = v_token;
    END IF;
    IF v_is_left_over THEN
        /*M!101108 SET STATEMENT innodb_snapshot_isolation = 0 FOR */
        DELETE later FROM postrider_later later FORCE INDEX (PRIMARY) WHERE id = p_id;
    END IF;
END
