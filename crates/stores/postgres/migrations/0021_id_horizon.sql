-- The newest transaction that had ended when a mark was written: see routines/event_ids.sql.
--
-- An upgrade from version 12 commits version 13 first, and ticks need the column by then. So this
-- file is listed under both versions.
DO $do$
DECLARE
    before text := current_setting('lock_timeout');
BEGIN
    -- Ticks queue behind this lock, so it must not wait for a dump.
    PERFORM set_config('lock_timeout', '2s', true);
    ALTER TABLE {schema}.id_mark ADD COLUMN IF NOT EXISTS horizon xid8;
    PERFORM set_config('lock_timeout', before, true);
EXCEPTION WHEN lock_not_available THEN
    RAISE EXCEPTION 'a dump or another open transaction blocks the upgrade; run it again when that'
        ' has ended' USING ERRCODE = 'lock_not_available';
END
$do$;
