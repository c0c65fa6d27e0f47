-- MySQL can replace a procedure only by dropping it, which also drops its grants. So the upgrade
-- first saves them as GRANT statements. If it is repeated in the same session, it keeps the first
-- list, because some grants may be gone by then.
SET @postrider_grants = IFNULL(@postrider_grants, (
    SELECT JSON_ARRAYAGG(JSON_ARRAY(name,
        CONCAT('GRANT ', privilege, ' TO ', QUOTE(user),
            IF(host = '', '', CONCAT('@', QUOTE(host))), IF(may_grant, ' WITH GRANT OPTION', ''))))
    FROM (
        SELECT CONVERT(routine_name USING utf8mb4) AS name, CONVERT(user USING utf8mb4) AS user,
            CONVERT(host USING utf8mb4) AS host, FIND_IN_SET('Grant', proc_priv) AS may_grant,
            CONVERT(CONCAT(REPLACE(proc_priv, ',Grant', ''), ' ON PROCEDURE ', routine_name)
                USING utf8mb4) AS privilege
        FROM mysql.procs_priv
        WHERE db = DATABASE() AND routine_type = 'PROCEDURE' AND routine_name IN ({names})
            AND proc_priv NOT IN ('', 'Grant')
        UNION ALL
        -- An account that may delete from postrider_feed is a relay. Relays also need privileges on
        -- postrider_keys, which schema version 1 did not have.
        SELECT '', CONVERT(user USING utf8mb4), CONVERT(host USING utf8mb4), 0,
            'SELECT, INSERT, UPDATE, DELETE ON postrider_keys'
        FROM mysql.tables_priv
        WHERE db = DATABASE() AND table_name = 'postrider_feed'
            AND FIND_IN_SET('Delete', table_priv)
    ) grants));

-- Running all saved grants now makes the upgrade fail before it drops a procedure, if this account
-- is not allowed to restore them.
CALL postrider_grant_again(@postrider_grants, NULL);
