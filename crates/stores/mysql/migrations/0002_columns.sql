-- Adds the columns that tables of schema version 1 lack. MySQL has no ADD COLUMN IF NOT EXISTS, so
-- each statement is prepared as the no-op DO 0 if its column exists.
SET @postrider_has_writer = EXISTS (SELECT 1 FROM information_schema.columns
    WHERE table_schema = DATABASE() AND table_name = 'postrider_ids' AND column_name = 'writer');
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

-- From version 2 on, relays skip the rows that a cancelled append has left in the outbox. The
-- version is raised before the procedures are replaced, because the new ones rely on that.
UPDATE postrider_state SET version = 2 WHERE only_row = 1 AND version < 2;
COMMIT;
