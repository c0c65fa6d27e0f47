SET @postrider_sql = IF(@postrider_has_writer, 'DO 0',
    'ALTER TABLE postrider_ids ADD COLUMN writer BIGINT, ALGORITHM = INSTANT');
PREPARE postrider_sql FROM @postrider_sql;
EXECUTE postrider_sql;
DEALLOCATE PREPARE postrider_sql;

SET @postrider_sql = IF(EXISTS (SELECT 1 FROM information_schema.columns
        WHERE table_schema = DATABASE() AND table_name = 'postrider_relays'
            AND column_name = 'ttl_ms'),
    'DO 0', 'ALTER TABLE postrider_relays ADD COLUMN ttl_ms BIGINT, ALGORITHM = INSTANT');
PREPARE postrider_sql FROM @postrider_sql;
EXECUTE postrider_sql;
DEALLOCATE PREPARE postrider_sql;

-- From here on, relays tell drafts from events. The procedures that write drafts come afterwards.
UPDATE postrider_state SET version = 2 WHERE only_row = 1 AND version < 2;
COMMIT;
