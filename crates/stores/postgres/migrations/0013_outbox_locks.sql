-- Empty tables that exist to be locked by try_lock: one tick and one step of retention at a time.
-- Adopted tables use this file as a template.
CREATE TABLE {schema}.{outbox_tick_lock} ();
CREATE TABLE {schema}.{outbox_prune_lock} ();

-- A tick that began before this upgrade holds an advisory lock instead, so it must not finish after
-- it. Only such a tick relies on this default.
ALTER TABLE {schema}.{outbox_tick} ALTER COLUMN own SET DEFAULT {schema}.refuse_outdated_tick();
