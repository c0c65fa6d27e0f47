-- Functions of values alone. They come before the tables, whose checks and defaults use them.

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
    -- Before version 18, the milliseconds and the version replace the front of a random UUID.
    EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text}
        || '.uuid7() RETURNS uuid LANGUAGE sql VOLATILE PARALLEL SAFE RETURN '
        || CASE WHEN current_setting('server_version_num')::integer >= 180000 THEN 'uuidv7()'
            ELSE $sql$overlay(gen_random_uuid()::text PLACING lpad(to_hex(
                (date_part('epoch', clock_timestamp()) * 1000)::bigint * 16 + 7), 13, '0')
                FROM 1 FOR 15)::uuid$sql$ END;
END
$do$;

-- Returns new UUIDs of version 7, in ascending order. Random bytes for each would cost a third of
-- its insert. So they have a counter with a random start (RFC 9562, 6.2), then 32 bits of a hash
-- with a random seed.
CREATE OR REPLACE FUNCTION {schema}.uuid7_array(count integer) RETURNS uuid[]
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    first pg_catalog.text := encode(uuid_send({schema}.uuid7()), 'hex');
    high  pg_catalog.text := left(first, 16);
    -- The counter's top bit starts at zero, so it cannot run into the variant.
    low   bigint := ('x' || right(first, 16))::bit(64)::bigint & ~(1::bigint << 61);
    seed  bigint := uuid_hash_extended(gen_random_uuid(), 0);
BEGIN
    RETURN ARRAY(
        SELECT (high
            || to_hex(low + (e.n << 32) + (hashint8extended(e.n, seed) & 4294967295)))::uuid
        FROM (SELECT generate_series(1, count::bigint)) AS e (n));
END
$body$;

-- Whether a UUID has version 7. One operator, because each transaction of a writer prepares it.
CREATE OR REPLACE FUNCTION {schema}.is_uuid7(id uuid) RETURNS boolean
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN id::text LIKE '________-____-7%';

-- Returns true for an object of at most 64 strings with distinct, valid names. Otherwise it raises
-- check_violation.
CREATE OR REPLACE FUNCTION {schema}.headers_allowed(headers json) RETURNS boolean
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    allowed boolean := false;
BEGIN
    BEGIN
        allowed := json_typeof(headers) = 'object' AND (
            SELECT count(*) <= 64 AND count(*) = count(DISTINCT lower(h.key))
                AND coalesce(bool_and(json_typeof(h.value) = 'string'
                    AND h.key ~ '^[-!#$%&''*+.^_`|~0-9A-Za-z]{1,128}$'
                    AND octet_length(h.value #>> '{}') <= 8192
                    AND (h.value #>> '{}') !~ E'[\\x01-\\x08\\x0a-\\x1f\\x7f-\\x9f]'), true)
            FROM json_each(headers) AS h);
    EXCEPTION WHEN data_exception OR character_not_in_repertoire THEN
        -- An escape that stands for no character.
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

-- A position as its 26 characters (Crockford's base 32 over 128 bits), and back.
CREATE OR REPLACE FUNCTION {schema}.position_text(stamp bigint, seq bigint) RETURNS text
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN (SELECT string_agg(substr('0123456789ABCDEFGHJKMNPQRSTVWXYZ',
        (substring('00'::bit(2) || stamp::bit(64) || seq::bit(64) FROM 5 * i + 1 FOR 5)
            ::bit(5)::integer) + 1, 1), '' ORDER BY i)
    FROM generate_series(0, 25) AS i);

CREATE OR REPLACE FUNCTION {schema}.position_bits(ulid text) RETURNS bit varying
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    bits bit varying := B'';
    place integer;
BEGIN
    IF ulid !~* '^[0-7][0-9A-HJKMNP-TV-Z]{25}$' THEN
        RAISE EXCEPTION 'position "%" is not a ULID of 26 characters', left(ulid, 64)
            USING ERRCODE = 'invalid_parameter_value',
                HINT = 'Pass a position that read_feed returned, or NULL to start at the oldest'
                    ' event.';
    END IF;
    FOR i IN 1..26 LOOP
        place := strpos('0123456789ABCDEFGHJKMNPQRSTVWXYZ', upper(substr(ulid, i, 1))) - 1;
        bits := bits || place::bit(5);
    END LOOP;
    RETURN substring(bits FROM 3);
END
$body$;

-- Reads a time of RFC 3339. A cast would also take 'tomorrow', or guess the session's time zone.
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
