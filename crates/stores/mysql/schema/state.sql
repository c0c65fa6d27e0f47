-- The row of postrider_state is inserted last, because it marks the installation as complete. The
-- script may also have run on emptied tables of schema version 1, which lack the column writer. It
-- then records version 1, because those tables still need their upgrade.
SET @postrider_has_writer = EXISTS (SELECT 1 FROM information_schema.columns
    WHERE table_schema = DATABASE() AND table_name = 'postrider_ids' AND column_name = 'writer');
INSERT IGNORE INTO postrider_state
    (only_row, version, compatible_from, identity, generations, horizon)
VALUES (1, IF(@postrider_has_writer, 3, 1), 1, LOWER(HEX(RANDOM_BYTES(16))), '{generations}',
    UNHEX(REPEAT('00', 16)));
COMMIT;
