-- Stores documents: application objects that Postrider's library saves in the same transaction as
-- the events about them.

-- One row for each document, with its latest content.
CREATE TABLE {schema}.document (
    -- Rises in the order of creation. Listings are sorted and paginated by it.
    number        bigint  GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    partition_key text    NOT NULL COLLATE "C",
    id            text    NOT NULL COLLATE "C",
    type          text    NOT NULL COLLATE "C",
    data          bytea   NOT NULL,
    -- The time to live, in seconds after written_at. -1 means that the document never expires.
    ttl           bigint  NOT NULL CHECK (ttl = -1 OR ttl > 0),
    deleted       boolean NOT NULL,
    version       bigint  NOT NULL,
    written_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    UNIQUE (partition_key, id)
);
-- Lets the search for expired documents skip those that never expire.
CREATE INDEX document_mortal ON {schema}.document (written_at) WHERE ttl > 0;
CREATE INDEX document_type ON {schema}.document (type, number);
CREATE SEQUENCE {schema}.document_version;
