-- The domains that validate an event's columns.
--
-- Table constraints would be parsed again for each statement, which costs more than the insert. The
-- domains also refuse NULL, because a table's NOT NULL error would print the whole event to the
-- server's log. Each constraint's name is the message that the caller should see. The checks call
-- few functions, because PostgreSQL initializes each call again for every append.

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
