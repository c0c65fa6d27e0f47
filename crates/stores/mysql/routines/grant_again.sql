-- An upgrade creates this procedure for itself, and drops it at its end.

-- Runs the statements of [[procedure, statement], ...] for one procedure, or for NULL all of them.
CREATE PROCEDURE IF NOT EXISTS postrider_grant_again(
    p_grants LONGTEXT CHARSET utf8mb4, p_name TEXT CHARSET utf8mb4) SQL SECURITY INVOKER
BEGIN
    DECLARE v_at INT DEFAULT 0;
    WHILE v_at < JSON_LENGTH(p_grants) DO
        IF p_name IS NULL OR p_name = JSON_UNQUOTE(JSON_EXTRACT(p_grants,
            CONCAT('$[', v_at, '][0]')))
        THEN
            SET @postrider_sql = JSON_UNQUOTE(JSON_EXTRACT(p_grants, CONCAT('$[', v_at, '][1]')));
            PREPARE postrider_sql FROM @postrider_sql;
            EXECUTE postrider_sql;
            DEALLOCATE PREPARE postrider_sql;
        END IF;
        SET v_at = v_at + 1;
    END WHILE;
END$$
