-- Generates ULIDs (128-bit ids that begin with a time) that sort in commit order.
--
-- A writer locks one partition of a named feed, allocates ULIDs, and stores them in its own table.
-- Readers poll that table with WHERE ulid > cursor ORDER BY ulid.
--
-- Invariant: within a partition, a ULID never commits after a larger one, because the lock is held
-- until the transaction ends. Writers of different partitions do not wait for each other.

-- Creates a feed for serialised writers, or raises its number of partitions. A second call with the
-- same arguments changes nothing. The writer chooses each key's partition, for example with
-- `partition_of(key, partitions)`.
--
-- Errors: invalid_parameter_value (22023) unless `feed` has 1 to 255 bytes and `partitions` is
-- between 1 and 1,024 and not lower than before.
CREATE OR REPLACE FUNCTION {schema}.setup_serialised_feed(feed text, partitions integer)
RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    old_partitions integer := (SELECT count(*) FROM {schema}.serialised s
        WHERE s.feed = setup_serialised_feed.feed);
BEGIN
    IF feed IS NULL OR feed = '' OR octet_length(feed) > 255 THEN
        RAISE EXCEPTION 'the name of a feed must have 1 to 255 bytes'
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF partitions IS NULL OR partitions NOT BETWEEN 1 AND 1024 THEN
        RAISE EXCEPTION 'partitions: % is not between 1 and 1024', partitions
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF partitions < old_partitions THEN
        RAISE EXCEPTION 'feed "%" has % partitions; the number can be raised, not lowered',
            feed, old_partitions
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    INSERT INTO {schema}.serialised AS s (feed, partition)
    SELECT setup_serialised_feed.feed, p FROM generate_series(0, partitions - 1) AS p
    ON CONFLICT DO NOTHING;
    PERFORM {schema}.save_setup();
END
$body$;

-- Lists the feeds for serialised writers, each with its number of partitions.
CREATE OR REPLACE FUNCTION {schema}.serialised_feeds() RETURNS TABLE (feed text, partitions integer)
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT s.feed, count(*)::integer FROM {schema}.serialised s GROUP BY 1 ORDER BY 1
$body$;

-- Removes a feed for serialised writers. Your own table is not changed. If you set the feed up
-- again, its ULIDs start at the current time.
CREATE OR REPLACE FUNCTION {schema}.teardown_serialised_feed(feed text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    DELETE FROM {schema}.serialised s WHERE s.feed = $1;
    PERFORM {schema}.save_setup();
END
$body$;

-- Raises the error for a feed or a partition that does not exist.
CREATE OR REPLACE FUNCTION {schema}.no_serialised_partition(feed text, partition integer)
RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RAISE EXCEPTION 'feed "%" has no partition % for serialised writers', left(feed, 64), partition
        USING ERRCODE = 'undefined_object',
            HINT = 'List the feeds with serialised_feeds(), or create one with'
                ' setup_serialised_feed(feed, partitions).';
END
$body$;

-- Locks one partition of a feed for serialised writers until this transaction ends. Call it before
-- `next_ulid`. It waits for the writer that holds the lock, up to lock_timeout.
--
-- Errors: undefined_object (42704) if the feed or the partition does not exist; lock_not_available
-- (55P03) after lock_timeout.
CREATE OR REPLACE FUNCTION {schema}.lock_feed(feed text, partition integer) RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    -- The UPDATE's row lock is the partition's lock. If it waits for a writer that then commits,
    -- PostgreSQL evaluates clock_timestamp() again, so the stored time is not before that writer's.
    UPDATE {schema}.serialised AS s
    SET locked_by = pg_current_xact_id(),
        locked_ms = floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint
    WHERE s.feed = lock_feed.feed AND s.partition = lock_feed.partition;
    IF FOUND THEN
        RETURN;
    END IF;
    -- TRUNCATE or a schema-only restore may have removed the row. Recreate it if the backup copy of
    -- the setup lists this partition.
    IF ({schema}.is_emptied() AND partition >= 0
        AND partition < ({schema}.saved_setup()->'serialised'->feed)::integer) IS NOT TRUE
    THEN
        PERFORM {schema}.no_serialised_partition(feed, partition);
    END IF;
    INSERT INTO {schema}.serialised VALUES ($1, $2) ON CONFLICT DO NOTHING;
    PERFORM {schema}.lock_feed(feed, partition);
END
$body$;

-- Allocates `count` ULIDs from the generator state `high` and `next_low`, the two halves of the
-- next ULID. Returns the first ULID and the new state. If the time has advanced, the range starts
-- at the new time and ten random bytes. Otherwise counting continues under the previous time, so
-- ULIDs rise even if the clock goes back.
CREATE OR REPLACE FUNCTION {schema}.ulid_range(
    INOUT high bigint, INOUT next_low bigint, time_ms bigint, count bigint, random bytea,
    OUT first uuid
) LANGUAGE plpgsql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    low bigint := next_low;
BEGIN
    IF octet_length(random) IS DISTINCT FROM 10 THEN
        RAISE EXCEPTION 'the argument "random" must have 10 bytes'
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF time_ms > high >> 16 THEN
        high := time_ms << 16
            | ('x' || encode(substring(random FROM 1 FOR 2), 'hex'))::bit(16)::integer;
        low := (('x' || encode(substring(random FROM 3), 'hex'))::bit(64)
            & x'BFFFFFFFFFFFFFFF')::bigint;
    END IF;
    next_low := low + count;
    IF low < 0 AND next_low >= 0 THEN
        RAISE EXCEPTION 'cannot allocate more than 2^62 ULIDs in one millisecond'
            USING ERRCODE = 'numeric_value_out_of_range';
    END IF;
    first := encode(int8send(high) || int8send(low), 'hex')::uuid;
END
$body$;

-- Allocates `count` consecutive ULIDs in a partition, and returns the first as a uuid. The others
-- are `ulid_plus(first, 1)` and so on. Within a partition, ULIDs sort in commit order.
--
-- Errors: PR007 unless this transaction has called `lock_feed` for the partition; undefined_object
-- (42704) if the feed or the partition does not exist; invalid_parameter_value (22023) if `count`
-- is below 1.
CREATE OR REPLACE FUNCTION {schema}.next_ulid(feed text, partition integer, count integer DEFAULT 1)
RETURNS uuid LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
    generator {schema}.serialised%ROWTYPE;
    allocated pg_catalog.record;
BEGIN
    IF count IS NULL OR count < 1 THEN
        RAISE EXCEPTION 'the argument "count" is %, but must be at least 1', count
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    SELECT * INTO generator FROM {schema}.serialised AS s
        WHERE s.feed = next_ulid.feed AND s.partition = next_ulid.partition;
    IF NOT FOUND THEN
        PERFORM {schema}.no_serialised_partition(feed, partition);
    END IF;
    IF generator.locked_by IS NULL
        OR generator.locked_by IS DISTINCT FROM pg_current_xact_id_if_assigned()
    THEN
        RAISE EXCEPTION 'partition % of feed "%" is not locked by this transaction', partition, feed
            USING ERRCODE = 'PR007',
                HINT = 'Call lock_feed(feed, partition) first, in the same transaction.';
    END IF;
    -- Take ten random bytes from UUIDs, avoiding the bytes with the fixed version and variant bits.
    allocated := {schema}.ulid_range(generator.high, generator.next_low, generator.locked_ms, count,
        substring(uuid_send(gen_random_uuid()) FROM 1 FOR 6)
            || substring(uuid_send(gen_random_uuid()) FROM 11 FOR 4));
    UPDATE {schema}.serialised AS s SET high = allocated.high, next_low = allocated.next_low
        WHERE s.feed = next_ulid.feed AND s.partition = next_ulid.partition;
    RETURN allocated.first;
END
$body$;

-- Returns the ULID that comes `n` after `ulid`. Use it only within a range that `next_ulid`
-- allocated.
CREATE OR REPLACE FUNCTION {schema}.ulid_plus(ulid uuid, n bigint) RETURNS uuid
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN encode(substring(uuid_send(ulid) FROM 1 FOR 8)
    || int8send(('x' || encode(substring(uuid_send(ulid) FROM 9), 'hex'))::bit(64)::bigint + n),
    'hex')::uuid;

-- Returns a ULID as text of 26 characters.
CREATE OR REPLACE FUNCTION {schema}.ulid_text(ulid uuid) RETURNS text
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN {schema}.position_text(
    ('x' || encode(substring(uuid_send(ulid) FROM 1 FOR 8), 'hex'))::bit(64)::bigint,
    ('x' || encode(substring(uuid_send(ulid) FROM 9), 'hex'))::bit(64)::bigint);

-- Returns the ULID that a text of 26 characters stands for, as a uuid.
--
-- Errors: invalid_parameter_value (22023) if the text is not a ULID.
CREATE OR REPLACE FUNCTION {schema}.ulid_of_text(ulid text) RETURNS uuid
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN encode(int8send(substring({schema}.position_bits(ulid) FROM 1 FOR 64)::bit(64)::bigint)
    || int8send(substring({schema}.position_bits(ulid) FROM 65)::bit(64)::bigint), 'hex')::uuid;

-- Returns the time in a ULID, to the millisecond.
CREATE OR REPLACE FUNCTION {schema}.ulid_time(ulid uuid) RETURNS timestamptz
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN to_timestamp(
    ('x' || encode(substring(uuid_send(ulid) FROM 1 FOR 6), 'hex'))::bit(48)::bigint / 1000.0);
