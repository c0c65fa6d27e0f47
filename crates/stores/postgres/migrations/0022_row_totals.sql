-- Running totals that show whether an adopted table's rows are deleted before a tick has seen them:
-- see schema/adopted/each/notes.sql.
--
-- An upgrade from version 12 commits version 13 first, and ticks need the columns by then. So this
-- file is listed under both versions.
DO $do$
DECLARE
    before text := current_setting('lock_timeout');
BEGIN
    -- Ticks queue behind this lock, so it must not wait for a dump.
    PERFORM set_config('lock_timeout', '2s', true);
    ALTER TABLE {schema}.key_digest
        -- The stamp of the tick at which the counting began.
        ADD COLUMN IF NOT EXISTS since bigint,
        -- How many of the table's rows the server had counted as deleted at that tick.
        ADD COLUMN IF NOT EXISTS earlier_deletes bigint,
        -- The rows that the table had at that tick, and those that later ticks have seen.
        ADD COLUMN IF NOT EXISTS seen bigint,
        -- The numbers that were drawn since then, and for which no tick has found a row.
        ADD COLUMN IF NOT EXISTS unseen bigint;
    PERFORM set_config('lock_timeout', before, true);
EXCEPTION WHEN lock_not_available THEN
    RAISE EXCEPTION 'a dump or another open transaction blocks the upgrade; run it again when that'
        ' has ended' USING ERRCODE = 'lock_not_available';
END
$do$;
