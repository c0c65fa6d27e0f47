-- Restores the grants that were lost when an upgrade dropped the procedure p_name, or all saved
-- grants if p_name is NULL. p_grants is a JSON array of [procedure name, GRANT statement]. This
-- procedure exists only during an upgrade.
{create_procedure} postrider_grant_again(
    p_grants LONGTEXT CHARSET utf8mb4, p_name TEXT CHARSET utf8mb4) SQL SECURITY INVOKER
BEGIN
    DECLARE v_index INT DEFAULT 0;
    WHILE v_index < JSON_LENGTH(p_grants) DO
        IF p_name IS NULL OR p_name = JSON_UNQUOTE(JSON_EXTRACT(p_grants,
            CONCAT('$[', v_index, '][0]')))
        THEN
            SET @postrider_sql = JSON_UNQUOTE(JSON_EXTRACT(p_grants,
                CONCAT('$[', v_index, '][1]')));
            PREPARE postrider_sql FROM @postrider_sql;
            EXECUTE postrider_sql;
            DEALLOCATE PREPARE postrider_sql;
        END IF;
        SET v_index = v_index + 1;
    END WHILE;
END
