-- Stores the events of one outbox that are scheduled for a later time.

-- One row for each event that waits until `not_before`. `number` orders events with the same time.
CREATE TABLE {schema}.{outbox_later} (
    not_before   timestamptz NOT NULL,
    number       bigint      NOT NULL GENERATED ALWAYS AS IDENTITY
                     (SEQUENCE NAME {schema}.{outbox_later_seq}),
    xid          xid8        NOT NULL DEFAULT pg_current_xact_id(),
    id           uuid        CONSTRAINT {outbox_later_by_id} PRIMARY KEY,
    key          {schema}.event_key          NOT NULL,
    topic        {schema}.event_topic        NOT NULL,
    type         {schema}.event_type         NOT NULL,
    content_type {schema}.event_content_type NOT NULL,
    headers      {schema}.event_headers,
    payload      {schema}.event_{payload}    NOT NULL
)
-- Vacuum after a fixed number of dead rows, however large the table is. Every search for due events
-- has to skip the dead rows of events that were already moved into the outbox.
WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 20000);
CREATE INDEX {outbox_later_by_time} ON {schema}.{outbox_later} (not_before, number);
-- This empty table exists only to be locked, so that one session at a time moves due events.
CREATE TABLE {schema}.{outbox_later_lock} ();
