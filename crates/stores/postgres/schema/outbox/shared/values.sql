-- Functions that use no table. They are created first, because column defaults and checks call
-- them.

-- Returns the partition of a key, from 0 to `partitions` - 1: the first four bytes of its SHA-256
-- hash as a number, modulo `partitions`.
CREATE OR REPLACE FUNCTION {schema}.partition_of(key text, partitions integer) RETURNS integer
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN (('x' || encode(substring(sha256(convert_to(key, 'UTF8')) FROM 1 FOR 4), 'hex'))
    ::bit(32)::bigint % partitions)::integer;

-- uuid7() RETURNS uuid
--
-- Returns a new UUID of version 7 (RFC 9562), on every supported server version.
DO $do$
BEGIN
    -- PostgreSQL has uuidv7() from version 18. On older servers, overwrite the start of a random
    -- UUID with the time in milliseconds and the version digit 7.
    EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text}
        || '.uuid7() RETURNS uuid LANGUAGE sql VOLATILE PARALLEL SAFE RETURN '
        || CASE WHEN current_setting('server_version_num')::integer >= 180000 THEN 'uuidv7()'
            ELSE $sql$overlay(gen_random_uuid()::text PLACING lpad(to_hex(
                (date_part('epoch', clock_timestamp()) * 1000)::bigint * 16 + 7), 13, '0')
                FROM 1 FOR 15)::uuid$sql$ END;
END
$do$;

-- Returns `count` new UUIDs of version 7, in ascending order. Fetching random bytes for each would
-- cost a third as much as inserting its event. So each UUID has a counter with a random start (RFC
-- 9562, section 6.2), followed by 32 bits of a randomly seeded hash.
CREATE OR REPLACE FUNCTION {schema}.uuid7_array(count integer) RETURNS uuid[]
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    first_hex pg_catalog.text := encode(uuid_send({schema}.uuid7()), 'hex');
    high_half pg_catalog.text := left(first_hex, 16);
    -- Clear the counter's top bit, so that counting cannot overflow into the UUID's variant bits.
    low_half  bigint := ('x' || right(first_hex, 16))::bit(64)::bigint & ~(1::bigint << 61);
    seed      bigint := uuid_hash_extended(gen_random_uuid(), 0);
BEGIN
    RETURN ARRAY(
        SELECT (high_half
            || to_hex(low_half + (e.n << 32) + (hashint8extended(e.n, seed) & 4294967295)))::uuid
        FROM (SELECT generate_series(1, count::bigint)) AS e (n));
END
$body$;

-- Returns whether a UUID has version 7. It uses a single LIKE to stay cheap, because PostgreSQL
-- initializes the expression again in every transaction that appends.
CREATE OR REPLACE FUNCTION {schema}.is_uuid7(id uuid) RETURNS boolean
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN id::text LIKE '________-____-7%';

-- Returns true if an event's headers are a JSON object of at most 64 strings with distinct, valid
-- names. Otherwise it raises check_violation.
CREATE OR REPLACE FUNCTION {schema}.headers_allowed(headers json) RETURNS boolean
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    allowed boolean := false;
BEGIN
    -- Most events have one short header or a trace context. These need no JSON parser. One pattern
    -- for both would be slower for a single header.
    IF octet_length(headers::text) < 128 AND headers::text COLLATE "C" ~ ANY (ARRAY[
        '^[{]"[-_0-9A-Za-z]+": ?"[ !#-Z_a-z]*"[}]$',
        '^[{]"traceparent": ?"[-0-9a-f]*", ?"tracestate": ?"[ !#-Z_a-z]*"[}]$'])
    THEN
        RETURN true;
    END IF;
    BEGIN
        allowed := json_typeof(headers) = 'object' AND (
            SELECT count(*) <= 64 AND count(*) = count(DISTINCT lower(h.key))
                AND coalesce(bool_and(json_typeof(h.value) = 'string'
                    AND h.key ~ '^[-!#$%&''*+.^_`|~0-9A-Za-z]{1,128}$'
                    AND octet_length(h.value #>> '{}') <= 8192
                    AND (h.value #>> '{}') !~ E'[\\x01-\\x08\\x0a-\\x1f\\x7f-\\x9f]'), true)
            FROM json_each(headers) AS h);
    EXCEPTION WHEN data_exception OR character_not_in_repertoire THEN
        -- The JSON has a Unicode escape that cannot be converted to text. It is refused below.
        NULL;
    END;
    IF NOT allowed THEN
        RAISE EXCEPTION 'headers must be a JSON object of at most 64 strings. A name has up to'
            ' 128 letters, digits and !#$%%&''*+-.^_`|~. Names must differ in more than case. A'
            ' value has up to 8192 bytes and no control character'
            USING ERRCODE = 'check_violation';
    END IF;
    RETURN true;
END
$body$;

-- Formats an event's 128-bit position, given as two halves, as 26 characters of Crockford's base
-- 32.
CREATE OR REPLACE FUNCTION {schema}.position_text(stamp bigint, seq bigint) RETURNS text
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN (SELECT string_agg(substr('0123456789ABCDEFGHJKMNPQRSTVWXYZ',
        (substring('00'::bit(2) || stamp::bit(64) || seq::bit(64) FROM 5 * i + 1 FOR 5)
            ::bit(5)::integer) + 1, 1), '' ORDER BY i)
    FROM generate_series(0, 25) AS i);

-- Parses an RFC 3339 timestamp. A plain cast would also accept 'tomorrow', and would assume the
-- session's time zone if the text has none.
CREATE OR REPLACE FUNCTION {schema}.parse_not_before(value text) RETURNS timestamptz
LANGUAGE plpgsql STABLE STRICT SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF value !~* '^[0-9]{4}(-[0-9]{2}){2}[T ][0-9]{2}(:[0-9]{2}){2}([.][0-9]+)?(Z|[-+][0-9:]+)$'
    THEN
        RAISE EXCEPTION 'not_before must be a time with its zone, such as 2030-01-31T09:00:00Z'
            USING ERRCODE = 'invalid_datetime_format';
    END IF;
    RETURN value::timestamptz;
END
$body$;
