-- What all outboxes of this schema share: their list, what relays keep, documents and the inbox.
--
-- {schema} stands for the schema's name, quoted as an identifier; {schema_text} for the same as a
-- text literal.

CREATE TABLE {schema}.feed (
    outbox      text    NOT NULL PRIMARY KEY COLLATE "C",
    -- Names the data. A dump or a copy keeps it.
    identity    uuid    NOT NULL DEFAULT gen_random_uuid(),
    -- How payloads are stored: bytea, or json with its text as it was given.
    payload     text    NOT NULL CHECK (payload IN ('bytea', 'json')),
    created_at  timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- Partitions in force: each tick names the generation that its records belong to.
CREATE TABLE {schema}.generation (
    outbox      text    NOT NULL COLLATE "C" REFERENCES {schema}.feed ON DELETE CASCADE,
    number      integer NOT NULL,
    partitions  integer NOT NULL CHECK (partitions BETWEEN 1 AND 65536),
    -- The last tick of the generation before; 0 for the first one.
    after_stamp bigint  NOT NULL,
    PRIMARY KEY (outbox, number)
);

-- Which relay may work on a partition. Rows stay when released: epochs must never repeat.
CREATE TABLE {schema}.lease (
    outbox      text    NOT NULL COLLATE "C",
    group_name  text    NOT NULL COLLATE "C",
    partition   text    NOT NULL COLLATE "C",
    holder      text    NOT NULL COLLATE "C",
    epoch       bigint  NOT NULL,
    released    boolean NOT NULL,
    expires_at  timestamptz NOT NULL,
    PRIMARY KEY (outbox, group_name, partition)
) WITH (fillfactor = 50);

-- Live relays, by which partitions are shared out.
CREATE TABLE {schema}.relay (
    outbox      text    NOT NULL COLLATE "C",
    group_name  text    NOT NULL COLLATE "C",
    relay       text    NOT NULL COLLATE "C",
    expires_at  timestamptz NOT NULL,
    PRIMARY KEY (outbox, group_name, relay)
) WITH (fillfactor = 50);

CREATE TABLE {schema}.checkpoint (
    outbox      text    NOT NULL COLLATE "C",
    consumer    text    NOT NULL COLLATE "C",
    partition   text    NOT NULL COLLATE "C",
    -- NULL: only counted so far, no position yet. In the feed 16 bytes, in the log 22.
    position    bytea   CHECK (octet_length(position) IN (16, 22)),
    published   bigint  NOT NULL DEFAULT 0,
    dropped     bigint  NOT NULL DEFAULT 0,
    ended       boolean NOT NULL DEFAULT false,
    -- The group whose lease it was last advanced under.
    lease_group text    COLLATE "C",
    updated_at  timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (outbox, consumer, partition)
) WITH (fillfactor = 50);

CREATE TABLE {schema}.dead_letter (
    number       bigint  GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    outbox       text    NOT NULL COLLATE "C",
    consumer     text    NOT NULL COLLATE "C",
    partition    text    NOT NULL COLLATE "C",
    position     bytea   NOT NULL,
    state        text    NOT NULL CHECK (state IN ('parked', 'waiting', 'requeued', 'skipped')),
    reason       text    NOT NULL,
    attempts     integer NOT NULL,
    parked_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    updated_at   timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- When the event was appended, in milliseconds since 1970.
    appended_ms  bigint  NOT NULL,
    -- Not NULL when the event could not be read; payload then holds its bytes as found.
    malformed    text,
    id           uuid,
    key          text    COLLATE "C",
    topic        text    COLLATE "C",
    type         text    COLLATE "C",
    content_type text    COLLATE "C",
    -- A JSON object of texts, its order kept, or NULL.
    headers      json,
    payload      bytea   NOT NULL,
    UNIQUE (outbox, consumer, partition, position)
);
-- Each heartbeat of a relay asks whether there is one; mostly it is empty.
CREATE INDEX dead_letter_requeued ON {schema}.dead_letter (outbox) WHERE state = 'requeued';
CREATE INDEX dead_letter_key ON {schema}.dead_letter (outbox, consumer, partition, key, number);

CREATE TABLE {schema}.document (
    -- The order of creation: pages follow it.
    number        bigint  GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    partition_key text    NOT NULL COLLATE "C",
    id            text    NOT NULL COLLATE "C",
    type          text    NOT NULL COLLATE "C",
    data          bytea   NOT NULL,
    -- Seconds, or -1 for ever.
    ttl           bigint  NOT NULL CHECK (ttl = -1 OR ttl > 0),
    deleted       boolean NOT NULL,
    version       bigint  NOT NULL,
    written_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    UNIQUE (partition_key, id)
);
-- What can run out at all.
CREATE INDEX document_mortal ON {schema}.document (written_at) WHERE ttl > 0;
CREATE INDEX document_type ON {schema}.document (type, number);
CREATE SEQUENCE {schema}.document_version;

CREATE TABLE {schema}.inbox (
    consumer text        NOT NULL COLLATE "C",
    id       uuid        NOT NULL,
    seen_at  timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (consumer, id)
);
CREATE INDEX inbox_seen ON {schema}.inbox (consumer, seen_at);

-- What an event's columns hold. Types, not constraints of the table: those the server would parse
-- anew for each statement, which costs more than the insert itself. A NULL is refused here, too:
-- the table's own NOT NULL would show the whole row, in the error and in the server's log. A check
-- is named by what a refusal should say. It calls as few functions as it can, because each of them
-- is made ready again for each append.
CREATE DOMAIN {schema}.event_key AS text COLLATE "C" NOT NULL
    CONSTRAINT "key must have 1 to 1024 bytes and no control character" CHECK (
        octet_length(VALUE) <= 1024 AND VALUE ~ E'^[^\\x01-\\x1f\\x7f-\\x9f]+$');
CREATE DOMAIN {schema}.event_topic AS text COLLATE "C" NOT NULL
    CONSTRAINT "topic must have 1 to 255 bytes and no control character" CHECK (
        octet_length(VALUE) <= 255 AND VALUE ~ E'^[^\\x01-\\x1f\\x7f-\\x9f]+$');
CREATE DOMAIN {schema}.event_type AS text COLLATE "C" NOT NULL
    CONSTRAINT "type must have 1 to 255 bytes and no control character" CHECK (
        octet_length(VALUE) <= 255 AND VALUE ~ E'^[^\\x01-\\x1f\\x7f-\\x9f]+$');
CREATE DOMAIN {schema}.event_content_type AS text COLLATE "C" NOT NULL
    CONSTRAINT "content type must have 1 to 255 bytes and no control character" CHECK (
        octet_length(VALUE) <= 255 AND VALUE ~ E'^[^\\x01-\\x1f\\x7f-\\x9f]+$');
CREATE DOMAIN {schema}.event_headers AS json CHECK ({schema}.headers_allowed(VALUE));
CREATE DOMAIN {schema}.event_bytea AS bytea NOT NULL
    CONSTRAINT "payload has more than 16777216 bytes: send a reference instead" CHECK (
        octet_length(VALUE) <= 16777216);
CREATE DOMAIN {schema}.event_json AS json NOT NULL
    CONSTRAINT "payload has more than 16777216 bytes: send a reference instead" CHECK (
        octet_length(VALUE::text) <= 16777216);
