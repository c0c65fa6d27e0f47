-- Has the rows that the application has deleted from one adopted table, until retention passes
-- them. The first ten columns are those of the outbox's view. each/keep.sql fills the table.
CREATE TABLE {schema}.{outbox_kept} (
    xid          xid8,
    seq          bigint,
    created_at   timestamptz,
    id           uuid,
    key          text,
    topic        text,
    type         text,
    content_type text,
    headers      text,
    payload      bytea,
    -- The row's id, if that is an integer. The view derives the UUID from it for each read, because
    -- a copy of the database derives other UUIDs (see adopted/event_ids.sql).
    id_number    bigint,
    -- The xmin that the row had in the application's table.
    written      xid NOT NULL,
    -- The whole row as JSON, if the mapping did not fit it. The view then applies the current
    -- mapping. A logical subscriber could not compare values of the type json.
    unmapped     text,
    kept_at      timestamptz NOT NULL DEFAULT now()
) WITH (autovacuum_vacuum_scale_factor = 0.05);
-- No index is unique, because a conflict would make the application's statement wait or fail.
CREATE INDEX ON {schema}.{outbox_kept} (seq);
CREATE INDEX ON {schema}.{outbox_kept} (xid, seq);
CREATE INDEX ON {schema}.{outbox_kept} (id_number) WHERE id_number IS NOT NULL;
-- Without a replica identity, a publication FOR ALL TABLES would make retention fail.
ALTER TABLE {schema}.{outbox_kept} REPLICA IDENTITY FULL;
