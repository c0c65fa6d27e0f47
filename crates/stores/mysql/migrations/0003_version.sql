-- Schema version 3 has the same tables as version 2. It records that postrider_insert_drafts has
-- been replaced by a definition that ignores extra JSON members.
UPDATE postrider_state SET version = 3 WHERE only_row = 1 AND version = 2;
COMMIT;
