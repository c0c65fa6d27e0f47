-- A row of what an outbox's own read function returns; see its comment.
CREATE TYPE {schema}.feed_row AS (
    stamp bigint, seq bigint, generation integer, at_ms bigint, id uuid, key text, topic text,
    type text, content_type text, headers text, payload bytea
);
