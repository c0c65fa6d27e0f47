-- Appends events in the caller's transaction. @P1: the events as JSON, without their payloads.
-- @P2: the payloads, one after the other. @P3: 1 leaves out events whose ids were appended before.
-- @P4: keys to lock, as JSON. Holds, until the transaction ends: the number of partitions as it
-- is, and the lock of each key, taken in the order of the keys, so that a key's order in the feed
-- is the order of its commits. An error rolls the caller's transaction back whole.
set nocount on;
set xact_abort on;
exec [changefeed].[append_batch] @P1, @P2, @P3, @P4;
