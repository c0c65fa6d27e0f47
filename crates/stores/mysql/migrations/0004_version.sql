-- Schema version 4 has the same tables as version 3. It records that no procedure of version 2 is
-- in use, because a relay's account cannot see the procedures. A script replaces postrider_check
-- last. If this account cannot read the definitions, it goes by a procedure that version 2 lacks.
SET @postrider_is_current = (
    SELECT SUM(routine_name = 'postrider_append_event') AND NOT SUM(
        routine_name IN ('postrider_append_json', 'postrider_check')
        AND (routine_definition NOT LIKE '%postrider_append_event%') IS TRUE)
    FROM information_schema.routines WHERE routine_schema = DATABASE());
UPDATE postrider_state SET version = 4 WHERE only_row = 1 AND version = 3 AND @postrider_is_current;
COMMIT;
