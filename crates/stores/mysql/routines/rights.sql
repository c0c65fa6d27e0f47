-- Gives rights, and checks them.

-- Gives an account the rights of a writer, an inbox, a store of documents or a relay.
CREATE PROCEDURE IF NOT EXISTS postrider_grant(
    p_role TEXT CHARSET utf8mb4, p_user TEXT CHARSET utf8mb4, p_host TEXT CHARSET utf8mb4)
SQL SECURITY INVOKER
BEGIN
    DECLARE v_rights, v_right TEXT CHARSET utf8mb4;
    SET v_rights = CONCAT('R state,R key_locks,X check,', CASE p_role
        WHEN 'writer' THEN 'X append,X append_json,X append_many,X lock_keys,X cancel,X appended,'
        WHEN 'inbox' THEN 'X first_time,X prune_inbox,X read_inbox_cursor,X save_inbox_cursor,'
        WHEN 'documents' THEN 'W documents,X append,X append_many,X lock_keys,'
        WHEN 'relay' THEN CONCAT('W state,W outbox,W feed,W later,W ids,W key_locks,W leases,',
            'W keys,W relays,W rates,W checkpoints,W dead_letters,W history,E documents,') END);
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
END$$

-- Fails if appends would. It only prepares their statements, so it changes and locks nothing.
-- It is created last, and says in @postrider_version that no procedure is older than version 2.
CREATE PROCEDURE IF NOT EXISTS postrider_check()
BEGIN
    DECLARE v_statements TEXT CHARSET utf8mb4 DEFAULT CONCAT(
        'SELECT slot FROM postrider_key_locks;UPDATE postrider_keys SET used_ms = 0;',
        'INSERT INTO postrider_keys SELECT * FROM postrider_keys;',
        'INSERT INTO postrider_ids SELECT id, writer FROM postrider_ids;DELETE FROM postrider_ids;',
        'INSERT INTO postrider_later SELECT * FROM postrider_later;DELETE FROM postrider_later;',
        'INSERT INTO postrider_outbox SELECT * FROM postrider_outbox;');
    IF VERSION() LIKE '%MariaDB%' /*M! AND FALSE */ THEN
        CALL postrider_refuse('the client removed comments that MariaDB needs; run postrider init',
            'mysql.procedures');
    ELSEIF (SELECT COUNT(*) FROM information_schema.routines WHERE routine_schema = DATABASE()
        AND routine_name IN ({names})) < {count}
    THEN
        CALL postrider_refuse('a procedure is missing; run postrider init', 'mysql.procedures');
    END IF;
    CALL postrider_check_text('key', 'key', 3, 'mysql.procedures');
    WHILE v_statements <> '' DO
        SET @postrider_sql = SUBSTRING_INDEX(v_statements, ';', 1);
        SET v_statements = SUBSTRING(v_statements, LENGTH(@postrider_sql) + 2);
        PREPARE postrider_sql FROM @postrider_sql;
        DEALLOCATE PREPARE postrider_sql;
    END WHILE;
    SET @postrider_version = 2;
END$$
