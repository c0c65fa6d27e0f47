-- Schema version 5 has the table postrider_records, and a postrider_grant that knows it.
SET @postrider_is_current = NOT EXISTS (SELECT 1 FROM information_schema.routines
    WHERE routine_schema = DATABASE() AND routine_name = 'postrider_grant'
        AND routine_definition NOT LIKE '%W records%');
UPDATE postrider_state SET version = 5 WHERE only_row = 1 AND version = 4 AND @postrider_is_current;
COMMIT;
