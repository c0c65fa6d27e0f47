-- Events that are written only to the write-ahead log. They need no row and no retention.
--
-- A message holds the length of its description (four bytes), the description (a JSON object) and
-- the payload. emit runs as the owner, so pg_logical_emit_message can be revoked from other roles.

-- Writes one event to the write-ahead log, without a table row, and returns its id. A relay of kind
-- "postgres-wal" with the option `messages` delivers it. If the relay's slot is lost, so are the
-- undelivered events.
--
-- - `key`, `topic`, `type`, `content_type`, `headers`, `id`: as in `append`. Ids are not checked
--   for duplicates.
-- - `payload`: bytea, text or json, up to 16 MiB.
-- - `prefix`: the message prefix. It must match the relay's option `messages`.
-- - `transactional`: with true, the event is sent only if the transaction commits. With false, it
--   is sent even after a rollback.
--
-- Errors: check_violation (23514) for a value outside the limits of `append`;
-- invalid_parameter_value (22023) if `prefix` or `transactional` is NULL, the prefix exceeds 8,192
-- bytes or the headers exceed 4 MiB.
CREATE OR REPLACE FUNCTION {schema}.emit(
    key text, topic text, type text, payload bytea,
    content_type text DEFAULT 'application/octet-stream', headers json DEFAULT NULL,
    id uuid DEFAULT NULL, prefix text DEFAULT 'postrider', transactional boolean DEFAULT true
) RETURNS uuid LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
    description pg_catalog.bytea;
BEGIN
    id := coalesce(id, {schema}.uuid7());
    -- The casts to domains enforce the same limits as the columns of an outbox table.
    description := convert_to(json_build_object('id', id, 'key', key::{schema}.event_key,
        'topic', topic::{schema}.event_topic, 'type', type::{schema}.event_type,
        'content_type', content_type::{schema}.event_content_type,
        'headers', headers::{schema}.event_headers,
        'at', floor(date_part('epoch', clock_timestamp()) * 1000)::bigint)::text, 'UTF8');
    -- pg_logical_emit_message silently does nothing if an argument is NULL. The size limits keep
    -- the message far below 1 GB, at which logical decoding would fail.
    IF transactional IS NULL OR prefix IS NULL OR octet_length(prefix) > 8192
        OR octet_length(headers::text) > 4194304
    THEN
        RAISE EXCEPTION 'emit: "prefix" and "transactional" must not be NULL; "prefix" may have'
            ' up to 8192 bytes, and "headers" up to 4194304 bytes'
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    PERFORM pg_logical_emit_message(transactional, prefix,
        int4send(octet_length(description)) || description || payload::{schema}.event_bytea);
    RETURN id;
END
$body$;

-- The same as `emit` with a bytea payload, for a text payload.
CREATE OR REPLACE FUNCTION {schema}.emit(
    key text, topic text, type text, payload text,
    content_type text DEFAULT 'text/plain; charset=utf-8', headers json DEFAULT NULL,
    id uuid DEFAULT NULL, prefix text DEFAULT 'postrider', transactional boolean DEFAULT true
) RETURNS uuid LANGUAGE sql VOLATILE
RETURN {schema}.emit(key, topic, type, convert_to(payload, 'UTF8'), content_type, headers, id,
    prefix, transactional);

-- The same as `emit` with a bytea payload, for a JSON payload.
CREATE OR REPLACE FUNCTION {schema}.emit(
    key text, topic text, type text, payload json,
    content_type text DEFAULT 'application/json', headers json DEFAULT NULL,
    id uuid DEFAULT NULL, prefix text DEFAULT 'postrider', transactional boolean DEFAULT true
) RETURNS uuid LANGUAGE sql VOLATILE
RETURN {schema}.emit(key, topic, type, convert_to(payload::text, 'UTF8'), content_type, headers, id,
    prefix, transactional);
