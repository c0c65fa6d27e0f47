-- Adds the table of named records. The first relay or command fills it from the history.
CREATE TABLE {schema}.relay_record (
    outbox     text   NOT NULL COLLATE "C",
    kind       text   NOT NULL COLLATE "C",
    name       text   NOT NULL COLLATE "C",
    version    bigint NOT NULL,
    content    text   NOT NULL,
    written_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (outbox, kind, name)
) WITH (fillfactor = 50, autovacuum_analyze_threshold = 50000);
