-- Two empty tables of each outbox or adopted table, which exist only to be locked. A session locks
-- the first while it creates a tick (a stored snapshot), so that ticks are created one at a time.
CREATE TABLE {schema}.{outbox_tick_lock} ();
-- A session locks this table while it removes old events, so that only one session does so.
CREATE TABLE {schema}.{outbox_prune_lock} ();

-- The tick function of schema version 12 takes an advisory lock instead of the table lock. A call
-- still running after an upgrade could race with a new call. Only the old function uses this
-- column's default, so the default makes that call fail.
ALTER TABLE {schema}.{outbox_tick} ALTER COLUMN own SET DEFAULT {schema}.refuse_outdated_tick();
