-- Gives every relay's account the privileges on postrider_records. An account that may delete from
-- postrider_feed is a relay. If this account cannot see the grants, it gives none.
SET @postrider_concat = @@SESSION.group_concat_max_len, @postrider_relays = NULL;
SET SESSION group_concat_max_len = 1048576;
SET @postrider_sql = IF(EXISTS (SELECT 1 FROM information_schema.tables
        WHERE table_schema = 'mysql' AND table_name = 'tables_priv'),
    'SET @postrider_relays = (SELECT GROUP_CONCAT(QUOTE(user),
            IF(LENGTH(host), CONCAT(''@'', QUOTE(host)), SPACE(0)))
        FROM mysql.tables_priv WHERE db = DATABASE() AND table_name = ''postrider_feed''
            AND FIND_IN_SET(''Delete'', table_priv))',
    'DO 0');
PREPARE postrider_sql FROM @postrider_sql;
EXECUTE postrider_sql;
DEALLOCATE PREPARE postrider_sql;
SET SESSION group_concat_max_len = @postrider_concat;

SET @postrider_sql = IFNULL(CONCAT('GRANT SELECT, INSERT, UPDATE, DELETE ON postrider_records TO ',
    CONVERT(@postrider_relays USING utf8mb4)), 'DO 0');
PREPARE postrider_sql FROM @postrider_sql;
EXECUTE postrider_sql;
DEALLOCATE PREPARE postrider_sql;
