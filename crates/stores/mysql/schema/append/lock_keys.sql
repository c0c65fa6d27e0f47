-- Locks the keys of a JSON array such as [{"key": "a"}, {"key": "b"}] in the order of their hashes,
-- so that two batches cannot deadlock each other. It skips events with a not_before, because they
-- enter the outbox only when they are due.
--
-- Locking all the keys' rows of postrider_key_locks before any key would be faster. But the batch
-- would then hold those locks while it waits for its first key, and could deadlock with that key's
-- holder and an append of schema version 1, which locks those rows exclusively.
{create_procedure} postrider_lock_keys(p_events LONGTEXT CHARSET utf8mb4)
BEGIN
    DECLARE v_now_ms BIGINT
        DEFAULT TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000;
    DECLARE v_hash BINARY(8);
    DECLARE v_hashes CURSOR FOR SELECT DISTINCT UNHEX(SUBSTRING(SHA2(item.event_key, 256), 5, 16))
        FROM JSON_TABLE(p_events, '$[*]' COLUMNS (event_key LONGTEXT CHARSET utf8mb4 PATH '$.key',
            due JSON PATH '$.not_before')) item
        WHERE item.event_key IS NOT NULL AND IFNULL(CAST(item.due AS BINARY), 'null') = 'null'
        ORDER BY 1;
    DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;
    -- This avoids a deadlock with mysqldump, as in postrider_begin_call.
    DO (SELECT 1 FROM postrider_ids WHERE FALSE FOR UPDATE);
    OPEN v_hashes;
    LOOP
        FETCH v_hashes INTO v_hash;
        CALL postrider_lock_key(v_hash, v_now_ms);
    END LOOP;
END
