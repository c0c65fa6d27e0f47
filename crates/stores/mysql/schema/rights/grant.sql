-- Grants an existing account the privileges for one role: 'writer' appends events, 'inbox' receives
-- them, 'documents' saves documents with their events, and 'relay' delivers events.
{create_procedure} postrider_grant(
    p_role TEXT CHARSET utf8mb4, p_user TEXT CHARSET utf8mb4, p_host TEXT CHARSET utf8mb4)
SQL SECURITY INVOKER
BEGIN
    DECLARE v_rights, v_right TEXT CHARSET utf8mb4;
    -- Each entry is a letter and the name of a table or procedure without its prefix. R allows
    -- reading, W reading and writing, X executing, and E finding and deleting expired rows.
    SET v_rights = CONCAT('R state,R key_locks,X check,', CASE p_role
        WHEN 'writer' THEN 'X append,X append_json,X append_many,X lock_keys,X cancel,X appended,'
        WHEN 'inbox' THEN 'X first_time,X prune_inbox,X read_inbox_cursor,X save_inbox_cursor,'
        WHEN 'documents' THEN 'W documents,X append,X append_many,X lock_keys,'
        WHEN 'relay' THEN CONCAT('W state,W outbox,W feed,W later,W ids,W key_locks,W leases,',
            'W keys,W relays,W rates,W checkpoints,W dead_letters,W history,W records,',
            'E documents,') END);
    IF v_rights IS NULL OR p_user IS NULL OR p_host IS NULL THEN
        SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT =
            'postrider: pass writer, inbox, documents or relay, then a user and its host';
    END IF;
    WHILE v_rights <> '' DO
        SET v_right = SUBSTRING_INDEX(v_rights, ',', 1);
        SET v_rights = SUBSTRING(v_rights, LENGTH(v_right) + 2);
        SET @postrider_grant = CONCAT('GRANT ', CASE LEFT(v_right, 1)
            WHEN 'R' THEN 'SELECT ON' WHEN 'W' THEN 'SELECT, INSERT, UPDATE, DELETE ON'
            WHEN 'E' THEN 'SELECT (expires_ms), DELETE ON' ELSE 'EXECUTE ON PROCEDURE' END,
            ' postrider_', SUBSTRING(v_right, 3), ' TO ', QUOTE(p_user), '@', QUOTE(p_host));
        PREPARE postrider_grant FROM @postrider_grant;
        EXECUTE postrider_grant;
        DEALLOCATE PREPARE postrider_grant;
    END WHILE;
END
