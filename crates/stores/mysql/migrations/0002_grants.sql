-- MySQL drops a procedure's grants with it, so they are noted. A second attempt keeps them.
SET @postrider_grants = IFNULL(@postrider_grants, (
    SELECT JSON_ARRAYAGG(JSON_ARRAY(name,
        CONCAT('GRANT ', what, ' TO ', QUOTE(user), IF(host = '', '', CONCAT('@', QUOTE(host))),
            IF(may_grant, ' WITH GRANT OPTION', ''))))
    FROM (
        SELECT CONVERT(routine_name USING utf8mb4) AS name, CONVERT(user USING utf8mb4) AS user,
            CONVERT(host USING utf8mb4) AS host, FIND_IN_SET('Grant', proc_priv) AS may_grant,
            CONVERT(CONCAT(REPLACE(proc_priv, ',Grant', ''), ' ON PROCEDURE ', routine_name)
                USING utf8mb4) AS what
        FROM mysql.procs_priv
        WHERE db = DATABASE() AND routine_type = 'PROCEDURE' AND routine_name IN ({names})
            AND proc_priv NOT IN ('', 'Grant')
        UNION ALL
        -- Relays need the new table.
        SELECT '', CONVERT(user USING utf8mb4), CONVERT(host USING utf8mb4), 0,
            'SELECT, DELETE ON postrider_keys'
        FROM mysql.tables_priv
        WHERE db = DATABASE() AND table_name = 'postrider_feed'
            AND FIND_IN_SET('Delete', table_priv)
    ) grants));

-- An account that may not give them stops here, before any is lost.
CALL postrider_grant_again(@postrider_grants, NULL);
