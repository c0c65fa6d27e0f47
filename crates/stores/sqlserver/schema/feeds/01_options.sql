-- The files of this folder install feeds: ordered logs of the rows that are inserted into a table.
-- Run them in order on one connection, with a tool that splits batches at "go" and stops at an
-- error, such as sqlcmd -b. Running them again keeps all data. To use another schema, replace
-- [changefeed] everywhere with a bracketed name of up to 19 characters.
--
-- A feed is divided into shards, and each event has a position in its shard. An event gets its
-- position in one of two ways. An outbox writer inserts a row into the feed's outbox table, and the
-- next reader moves that row to the feed table and assigns the position. A serialised writer calls
-- lock_feed and assigns positions itself.
--
-- Invariant: whoever assigns positions in a shard, or prunes it, holds the shard's exclusive
-- application lock until the commit. So positions become visible in rising order, and a reader that
-- continues after its last position (its cursor) misses no event.
--
-- Procedures that users call run SET ROWCOUNT 0, because a caller's row limit would also apply to
-- the statements inside them.

-- Client tools differ in their defaults for these options, and a procedure keeps the ANSI_NULLS and
-- QUOTED_IDENTIFIER settings under which it was created.
set ansi_nulls on;
set quoted_identifier on;
set xact_abort on;
set rowcount 0;
go
