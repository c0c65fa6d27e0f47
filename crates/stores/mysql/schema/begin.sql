-- A procedure keeps the sql_mode and collation under which it was created. So the script sets both,
-- and restores the session's own settings at its end.
SET @postrider_sql_mode = @@SESSION.sql_mode, @postrider_collation = @@SESSION.collation_connection,
    @postrider_timeout = @@SESSION.lock_wait_timeout;
SET SESSION sql_mode = CONCAT('STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION',
    IF(VERSION() LIKE '%MariaDB%', ',NO_AUTO_CREATE_USER', ''));
-- The timeout is short because appends queue behind a DDL statement that waits for a metadata lock.
SET SESSION collation_connection = utf8mb4_bin, lock_wait_timeout = 1;
