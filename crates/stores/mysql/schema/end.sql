SET SESSION sql_mode = @postrider_sql_mode, collation_connection = @postrider_collation,
    lock_wait_timeout = @postrider_timeout;
