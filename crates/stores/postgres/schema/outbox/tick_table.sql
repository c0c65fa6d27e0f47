-- The ticks of one outbox or adopted table. A tick is a stored snapshot. Readers follow ticks,
-- because sequence values are not committed in order and reading by them alone would skip events.

-- Has one row for each tick. A tick's events are the outbox rows that are visible in its snapshot,
-- `snap`, but not in the previous tick's snapshot.
CREATE TABLE {schema}.{outbox_tick} (
    -- Orders the ticks: the milliseconds since 1970, shifted left by 16 bits, plus a counter.
    stamp      bigint      PRIMARY KEY,
    -- The last value of the outbox's sequence just before the snapshot, and just after it.
    seq_lo     bigint      NOT NULL,
    seq_hi     bigint      NOT NULL,
    -- The seq_hi of the first tick after the latest restore, or 0. Rows up to this value belong to
    -- that tick or an earlier one, and their transaction ids may come from another cluster.
    floor      bigint      NOT NULL,
    -- The system identifier of the cluster in which the snapshot was taken.
    system     bigint      NOT NULL,
    -- The id of the transaction that created the tick. It is assigned after seq_hi was read.
    own        xid8        NOT NULL DEFAULT pg_current_xact_id(),
    timeline   integer     NOT NULL,
    -- Refers to the row of the table `generation` that has the number of feed partitions.
    generation integer     NOT NULL,
    -- True for the first tick after a restore, which includes all rows that no earlier tick did.
    anchor     boolean     NOT NULL,
    snap       pg_snapshot NOT NULL
)
-- Vacuum after a fixed number of deletions. A query for the oldest tick must step over all dead
-- rows, and the default scale factor would let millions of them accumulate in a large table.
WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 20000);
-- Lets retention find the newest tick whose transaction is visible in a given snapshot.
CREATE INDEX ON {schema}.{outbox_tick} (system, own);

-- Readers compare each tick with the previous one, so an initial tick without events is needed.
INSERT INTO {schema}.{outbox_tick}
    (stamp, seq_lo, seq_hi, floor, system, timeline, generation, anchor, snap)
SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint << 16, 0, 0, 0,
    {schema}.read_system_id(), concat('x', {schema}.read_timeline())::bit(32)::integer,
    0, false, pg_current_snapshot();
