-- Records which outbox rows each consumer of the WAL (postgres-wal) has received. If the
-- replication slot is lost, the relay reads the other rows from the table, which is called a
-- "catch-up".
--
-- A row counts as delivered if wal_base, wal_after or wal_recovery covers it. The relay writes
-- these tables together with the consumer's WAL position, which is in the table checkpoint.

-- For each consumer, a snapshot whose visible rows have all been delivered.
CREATE TABLE {schema}.wal_base (
    outbox      text        NOT NULL COLLATE "C",
    consumer    text        NOT NULL COLLATE "C",
    snapshot    pg_snapshot NOT NULL,
    -- The WAL position and the outbox's sequence value, both read after the snapshot was taken.
    -- They are upper bounds for all rows that the snapshot sees.
    lsn         pg_lsn      NOT NULL,
    seq         bigint      NOT NULL,
    -- Rows up to this sequence value count as delivered whatever their transaction ids are. They
    -- were restored from another cluster's dump, so the snapshot does not apply to them.
    floor       bigint      NOT NULL,
    -- The system identifier and the timeline of the cluster on which the snapshot was taken.
    system      bigint      NOT NULL,
    timeline    integer     NOT NULL,
    -- A fingerprint of the publication at the time of the snapshot, to detect later changes to it.
    publication text        NOT NULL,
    -- A transaction that is partly delivered, and the sequence value of its last delivered row.
    partial_xid xid8,
    partial_seq bigint,
    CHECK ((partial_xid IS NULL) = (partial_seq IS NULL)),
    PRIMARY KEY (outbox, consumer)
) WITH (fillfactor = 50);

-- The ids of fully delivered transactions that the snapshot in wal_base does not see. Each row
-- encodes those within one block of 65,536 consecutive ids.
CREATE TABLE {schema}.wal_after (
    outbox   text   NOT NULL COLLATE "C",
    consumer text   NOT NULL COLLATE "C",
    -- The transaction id divided by 65,536.
    block    bigint NOT NULL,
    xids     bytea  NOT NULL CHECK (octet_length(xids) BETWEEN 3 AND 8193),
    PRIMARY KEY (outbox, consumer, block)
) WITH (fillfactor = 50);

-- The unfinished catch-ups of each consumer, ordered by `number`. Each has delivered the rows that
-- its snapshot sees, up to the sequence value `seq`.
CREATE TABLE {schema}.wal_recovery (
    outbox   text        NOT NULL COLLATE "C",
    consumer text        NOT NULL COLLATE "C",
    number   integer     NOT NULL,
    snapshot pg_snapshot NOT NULL,
    floor    bigint      NOT NULL,
    seq      bigint      NOT NULL,
    PRIMARY KEY (outbox, consumer, number)
) WITH (fillfactor = 50);

-- A relay can keep a copy of its checkpoint outside this database. Each copy carries a random
-- token, its "seal", which is stored here first; the newest comes first in `seals`. If this table
-- still has a copy's seal after a restore or failover, the database also has every transaction up
-- to that copy's position, so the copy is safe to use.
CREATE TABLE {schema}.wal_seal (
    outbox   text   NOT NULL COLLATE "C",
    consumer text   NOT NULL COLLATE "C",
    seals    uuid[] NOT NULL,
    PRIMARY KEY (outbox, consumer)
) WITH (fillfactor = 50);

-- Detects that the stored WAL positions were copied from another database, and so are invalid here.
-- `own` is the transaction that wrote the row. It equals the row's xmin here and in a physical
-- copy, but not after a dump and restore or logical replication.
--
-- The table has no primary key on purpose. A data-only restore must be able to add its row, and
-- pg_repack, which would change xmin, skips tables without a key.
CREATE TABLE {schema}.log_origin (
    outbox text NOT NULL COLLATE "C" REFERENCES {schema}.feed ON DELETE CASCADE,
    own    xid8 NOT NULL DEFAULT pg_current_xact_id()
);
-- Without a replica identity, a publication FOR ALL TABLES would make deletes fail.
ALTER TABLE {schema}.log_origin REPLICA IDENTITY FULL;
