-- The tables that hold the events of one outbox. The event table has 16 partitions, called
-- segments, which are filled in turn. Retention removes old events by truncating a whole segment.

INSERT INTO {schema}.feed (outbox, payload) VALUES ({outbox_text}, {payload_type_text});
INSERT INTO {schema}.generation (outbox, number, partitions, after_stamp)
VALUES ({outbox_text}, 0, {partitions}, 0);

-- The current value of this sequence is the number of the segment that receives new events.
CREATE SEQUENCE {schema}.{outbox_segment} AS smallint MINVALUE 0 MAXVALUE 15 START 0 CYCLE;
SELECT setval({outbox_segment_text}::regclass, 0, true);

-- Has one row for each event.
--
-- Invariant: a row gets its transaction id (xid) and its segment before its sequence value (seq),
-- because PostgreSQL evaluates defaults in column order. Readers rely on this: if a transaction
-- reads the sequence and then gets its id, all rows up to that sequence value have smaller ids.
CREATE TABLE {schema}.{outbox} (
    xid          xid8        NOT NULL DEFAULT pg_current_xact_id(),
    segment      smallint    NOT NULL
                     DEFAULT pg_sequence_last_value({outbox_segment_text}::regclass),
    seq          bigint      NOT NULL GENERATED ALWAYS AS IDENTITY
                     (SEQUENCE NAME {schema}.{outbox_seq} CACHE 1),
    created_at   timestamptz NOT NULL DEFAULT clock_timestamp(),
    id           uuid        NOT NULL DEFAULT {schema}.uuid7(),
    -- The domains of the following columns check each value's length and characters.
    key          {schema}.event_key          NOT NULL,
    topic        {schema}.event_topic        NOT NULL,
    type         {schema}.event_type         NOT NULL,
    content_type {schema}.event_content_type NOT NULL DEFAULT {content_type_text},
    -- A JSON object of strings, or NULL. The order of its members is preserved.
    headers      {schema}.event_headers,
    payload      {schema}.event_{payload}    NOT NULL
) PARTITION BY LIST (segment);

-- All segments are created now and then reused, so an INSERT never lacks a partition, even if no
-- relay is running.
DO $body$
BEGIN
    FOR segment IN 0..15 LOOP
        EXECUTE format('CREATE TABLE %s.%I PARTITION OF %s.%s FOR VALUES IN (%s)',
            {schema_ident_text}, {outbox_text} || '_s' || segment, {schema_ident_text},
            {outbox_ident_text}, segment);
        EXECUTE format('ALTER TABLE %s.%I ADD PRIMARY KEY (seq)',
            {schema_ident_text}, {outbox_text} || '_s' || segment);
    END LOOP;
END
$body$;
CREATE INDEX ON {schema}.{outbox} (xid, seq);

-- A restore may leave the segment sequence without a value, and INSERT must still work. If seq has
-- restarted too, segment 15 is the least likely to hold an old row with the same primary key.
ALTER TABLE ONLY {schema}.{outbox}
    ALTER segment SET DEFAULT coalesce(pg_sequence_last_value({outbox_segment_text}::regclass), 15);

-- An undelivered event could be skipped if an UPDATE changes its key. This trigger then makes the
-- consumers read again: see shared/moved_keys.sql.
CREATE TRIGGER note_moved_keys AFTER UPDATE ON {schema}.{outbox}
    REFERENCING OLD TABLE AS old_rows NEW TABLE AS new_rows
    EXECUTE FUNCTION {schema}.note_moved_keys();

-- Records when each segment last began to receive events, and the last seq assigned by then.
-- Retention uses it to truncate the oldest segment first.
CREATE TABLE {schema}.{outbox_ring} (
    segment    smallint    PRIMARY KEY,
    after_seq  bigint      NOT NULL,
    opened_at  timestamptz NOT NULL
);
INSERT INTO {schema}.{outbox_ring} VALUES (0, 0, clock_timestamp());

-- Remembers the event ids that callers chose themselves, so that an append can detect duplicates.
-- Generated ids cannot repeat, and are not stored here.
CREATE TABLE {schema}.{outbox_given} (
    id         uuid        PRIMARY KEY,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- The role that appended the event, or NULL in rows written by schema version 12.
    writer     text
);
CREATE INDEX ON {schema}.{outbox_given} (created_at);
