-- Fails if appends would fail, because a procedure is missing or its definer has lost a privilege.
-- The statements below are only prepared, which checks privileges but changes and locks no row.
{create_procedure} postrider_check()
BEGIN
    DECLARE v_statements TEXT CHARSET utf8mb4 DEFAULT CONCAT(
        'SELECT slot FROM postrider_key_locks;UPDATE postrider_keys SET used_ms = 0;',
        'INSERT INTO postrider_keys SELECT * FROM postrider_keys;',
        'INSERT INTO postrider_ids SELECT id, writer FROM postrider_ids;DELETE FROM postrider_ids;',
        'INSERT INTO postrider_later SELECT * FROM postrider_later;DELETE FROM postrider_later;',
        'INSERT INTO postrider_outbox SELECT * FROM postrider_outbox;');
    -- Only MariaDB executes the special comment in this condition. So the condition is true only on
    -- a MariaDB whose client stripped such comments from the script, and thus from all procedures.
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
    -- This tells the caller that all procedures have at least schema version 2. That holds because
    -- every script creates this procedure last.
    SET @postrider_version = 2;
END
