-- What Postrider stores about adopted tables: tables of the application that serve as outboxes.
--
-- A row's "number" is the sequence value that orders it. A tick is a batch of newly committed rows,
-- and is identified by its `stamp` (see outbox/tick_table.sql).

-- One row for each adopted table. adopt_table writes it.
CREATE TABLE {schema}.adopted (
    outbox   text  NOT NULL PRIMARY KEY COLLATE "C" REFERENCES {schema}.feed ON DELETE CASCADE,
    -- The quoted, schema-qualified names of the table and of the sequence that numbers its rows.
    source   text  NOT NULL,
    sequence text  NOT NULL,
    -- The quoted name of the column that the sequence fills.
    number   text  NOT NULL,
    -- True if the table was adopted with add_columns, and so has postrider_xid and postrider_seq.
    columns  boolean NOT NULL,
    mapping  jsonb NOT NULL,
    -- Up to 16 earlier mappings, newest first. The WAL may still hold rows with the old columns.
    earlier  jsonb NOT NULL,
    -- The role that owned the table when adopt_table was called with trust_owner => true.
    trusted_owner name,
    -- The table's triggers, rules and policies at the last call of adopt_table. Postrider stops
    -- deleting rows if it finds any other, because a DELETE would run unapproved code.
    hooks    text[] NOT NULL DEFAULT '{}',
    -- State that is valid only in this database. The keys that begin with "id" belong to
    -- event_ids.sql. Each other key identifies a row of pg_publication_rel, as oid:xmin, that
    -- Postrider created by adding the table to a publication again. Its value identifies the
    -- original row, which shows the relay that the table was published without a gap.
    memberships jsonb NOT NULL DEFAULT '{}'
);

-- For each adopted table with integer ids, the state of the id's sequence when rows were last
-- released for delivery. event_ids.sql uses it to detect a restore or a reset of the sequence.
--
-- The table has no primary key on purpose. A data-only restore must be able to add its row, and
-- pg_repack, which would change xmin, skips tables without a key.
CREATE TABLE {schema}.id_mark (
    outbox        text    NOT NULL COLLATE "C" REFERENCES {schema}.feed ON DELETE CASCADE,
    -- The highest id that was seen in a row. The largest bigint means that a reset was detected.
    used          bigint  NOT NULL,
    -- The sequence's last value.
    drawn         bigint  NOT NULL,
    -- The sequence's file node and a hash of its definition. RESTART changes only the file node.
    sequence_file oid     NOT NULL,
    sequence_hash integer NOT NULL,
    timeline      text    NOT NULL,
    -- The transaction that wrote this row. If xmin differs, the row was loaded from a dump.
    own           xid8    NOT NULL,
    -- When `used` was set, in milliseconds since 1970.
    used_ms       bigint  NOT NULL,
    -- No transaction with a higher id had committed when this row was written.
    horizon       xid8
) WITH (fillfactor = 50);
-- Without a replica identity, a publication FOR ALL TABLES would make updates and deletes fail.
ALTER TABLE {schema}.id_mark REPLICA IDENTITY FULL;

-- For each tick, the count of its rows (`events`) and a checksum of their keys (`digest`), up to
-- the row number `last_seq`. The checksum reveals a later UPDATE of a key.
CREATE TABLE {schema}.key_digest (
    outbox   text    NOT NULL COLLATE "C" REFERENCES {schema}.feed ON DELETE CASCADE,
    stamp    bigint  NOT NULL,
    last_seq bigint  NOT NULL,
    events   bigint  NOT NULL,
    digest   numeric NOT NULL,
    -- These four stay empty. Dropping them would make an upgrade wait for a running dump.
    since bigint,
    earlier_deletes bigint,
    seen bigint,
    unseen bigint,
    CONSTRAINT key_digest_of_a_tick PRIMARY KEY (outbox, stamp)
);
