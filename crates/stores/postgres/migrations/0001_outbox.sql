-- One outbox and its feed. {outbox} is the table's name, {outbox_tick} that of its ticks and so on,
-- each quoted as an identifier; {outbox_text} is the outbox's name as a text literal, {lock_class}
-- the number under which it takes advisory locks, {payload} bytea or json.
--
-- The order of the first three columns is what the feed rests on. PostgreSQL evaluates defaults in
-- column order, so a row's transaction id is drawn before its seq: whoever has read the sequence at
-- S and then draws an id of its own knows that every row up to S belongs to a smaller one. The
-- segment is chosen before the seq, too.

CREATE SEQUENCE {schema}.{outbox_segment} AS smallint MINVALUE 0 MAXVALUE 15 START 0 CYCLE;
SELECT setval({outbox_segment_text}::regclass, 0, true);

CREATE TABLE {schema}.{outbox} (
    xid          xid8        NOT NULL DEFAULT pg_current_xact_id(),
    segment      smallint    NOT NULL
                     DEFAULT pg_sequence_last_value({outbox_segment_text}::regclass),
    seq          bigint      NOT NULL GENERATED ALWAYS AS IDENTITY
                     (SEQUENCE NAME {schema}.{outbox_seq} CACHE 1),
    created_at   timestamptz NOT NULL DEFAULT clock_timestamp(),
    id           uuid        NOT NULL DEFAULT {schema}.uuid7(),
    -- The limits stand in the columns' types.
    key          {schema}.event_key          NOT NULL,
    topic        {schema}.event_topic        NOT NULL,
    type         {schema}.event_type         NOT NULL,
    content_type {schema}.event_content_type NOT NULL DEFAULT {content_type_text},
    -- A JSON object of texts, its order kept, or NULL.
    headers      {schema}.event_headers,
    payload      {schema}.event_{payload}    NOT NULL
) PARTITION BY LIST (segment);

-- Retention empties whole segments, and the ring is used again: none is ever missing, with or
-- without a relay.
DO $body$
BEGIN
    FOR i IN 0..15 LOOP
        EXECUTE format('CREATE TABLE %s.%I PARTITION OF %s.%s FOR VALUES IN (%s)',
            {schema_ident_text}, {outbox_text} || '_s' || i, {schema_ident_text},
            {outbox_ident_text}, i);
        EXECUTE format('ALTER TABLE %s.%I ADD PRIMARY KEY (seq)',
            {schema_ident_text}, {outbox_text} || '_s' || i);
    END LOOP;
END
$body$;
CREATE INDEX ON {schema}.{outbox} (xid, seq);

-- When each segment was taken into use last, and what had been drawn from the sequence by then. A
-- row that chose it since then has a larger seq, because that is drawn later; one that chose it at
-- an earlier turn of the ring may still come.
CREATE TABLE {schema}.{outbox_ring} (
    segment    smallint    PRIMARY KEY,
    after_seq  bigint      NOT NULL,
    opened_at  timestamptz NOT NULL
);
INSERT INTO {schema}.{outbox_ring} VALUES (0, 0, clock_timestamp());

-- Ids that callers gave, so that the same one is appended once. Fresh ones can't repeat.
CREATE TABLE {schema}.{outbox_given} (
    id         uuid        PRIMARY KEY,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
CREATE INDEX ON {schema}.{outbox_given} (created_at);

-- One cut of the feed each. Its records are the rows visible in its snapshot and not in the one of
-- the tick before, by seq.
CREATE TABLE {schema}.{outbox_tick} (
    -- The upper half of the ULIDs of its records: milliseconds << 16 | number within them.
    stamp      bigint      PRIMARY KEY,
    -- The sequence's last value before the snapshot, and after it.
    seq_lo     bigint      NOT NULL,
    seq_hi     bigint      NOT NULL,
    -- Up to here all is settled by the last anchor: ids of transactions mean nothing there.
    floor      bigint      NOT NULL,
    -- The cluster that its transaction ids belong to.
    system     bigint      NOT NULL,
    -- This transaction's own id, drawn after all of the above was read.
    own        xid8        NOT NULL DEFAULT pg_current_xact_id(),
    timeline   integer     NOT NULL,
    generation integer     NOT NULL,
    anchor     boolean     NOT NULL,
    snap       pg_snapshot NOT NULL
)
-- Whoever looks for the oldest steps over those that were deleted and not yet vacuumed. By shares
-- of the table, millions of them would gather.
WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 20000);
-- How far a snapshot's ticks go, for retention.
CREATE INDEX ON {schema}.{outbox_tick} (system, own);
INSERT INTO {schema}.{outbox_tick}
    (stamp, seq_lo, seq_hi, floor, system, timeline, generation, anchor, snap)
SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint << 16, 0, 0, 0,
    s.system_identifier, ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer,
    0, false, pg_current_snapshot()
FROM pg_control_system() AS s;
