-- Lets a program read an outbox's events with SQL alone, without a relay.
--
-- `tick` groups the newly committed events into a batch, called a tick, and `read_feed` returns
-- them. An event's position is its tick's time (`stamp`) followed by its sequence value (`seq`),
-- written as a ULID of 26 characters. The newest position is the "head", and NULL is the start.
--
-- Events are divided by key into partitions, which are not table partitions. Each increase in the
-- number of partitions begins a new "generation".

-- Decodes a position from its ULID text, in Crockford's base 32, to 128 bits.
CREATE OR REPLACE FUNCTION {schema}.position_bits(ulid text) RETURNS bit varying
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    bits  bit varying := B'';
    digit integer;
BEGIN
    IF ulid !~* '^[0-7][0-9A-HJKMNP-TV-Z]{25}$' THEN
        RAISE EXCEPTION 'position "%" is not a ULID of 26 characters', left(ulid, 64)
            USING ERRCODE = 'invalid_parameter_value',
                HINT = 'Pass a position that read_feed returned, or NULL to start at the oldest'
                    ' event.';
    END IF;
    FOR character_index IN 1..26 LOOP
        digit := strpos('0123456789ABCDEFGHJKMNPQRSTVWXYZ',
            upper(substr(ulid, character_index, 1))) - 1;
        bits := bits || digit::bit(5);
    END LOOP;
    RETURN substring(bits FROM 3);
END
$body$;

-- Splits a position into its tick's stamp and its sequence value. NULL gives two zeros, the start.
CREATE OR REPLACE FUNCTION {schema}.position_halves(ulid text, OUT stamp bigint, OUT seq bigint)
LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    bits bit varying := {schema}.position_bits(coalesce(ulid, repeat('0', 26)));
BEGIN
    stamp := substring(bits FROM 1 FOR 64)::bit(64)::bigint;
    seq := substring(bits FROM 65)::bit(64)::bigint;
    IF stamp < 0 OR seq < 0 THEN
        -- No real position has a half with its top bit set. As a negative bigint, such a half would
        -- wrongly sort before all events.
        RAISE EXCEPTION 'position % is beyond the head', ulid USING ERRCODE = 'PR001';
    END IF;
END
$body$;

-- Makes the events that are committed by now visible to `read_feed`. Call it on the primary, in a
-- separate READ COMMITTED transaction. It creates at most one tick every `min_interval_ms`.
--
-- Returns `head`, the newest position, and one `outcome`:
--
-- - 'made': it created a tick.
-- - 'quiet': there are no new events.
-- - 'early': there may be new events; call again in `wait_ms`.
-- - 'busy': another session is creating a tick.
--
-- Errors: undefined_object (42704) if the outbox does not exist; read_only_sql_transaction (25006)
-- on a standby; invalid_transaction_state (25000) after a write or at another isolation level;
-- PR006 if the outbox's sequence was set back (see `renumber`).
CREATE OR REPLACE FUNCTION {schema}.tick(
    outbox text DEFAULT 'outbox', min_interval_ms integer DEFAULT 20,
    OUT head text, OUT outcome text, OUT wait_ms integer
) LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM {schema}.known_outbox(outbox);
    EXECUTE format('SELECT t.outcome, t.wait_ms FROM %s.%I($1) AS t',
            {schema_ident_text}, outbox || '_tick') INTO outcome, wait_ms USING min_interval_ms;
    head := {schema}.head(outbox);
END
$body$;

-- Returns the newest position of an outbox. A reader that starts there gets only the events of
-- later ticks.
--
-- Errors: undefined_object (42704) if the outbox does not exist.
CREATE OR REPLACE FUNCTION {schema}.head(outbox text DEFAULT 'outbox') RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    head pg_catalog.text;
BEGIN
    PERFORM {schema}.known_outbox(outbox);
    EXECUTE format('SELECT %1$s.position_text(stamp, seq_hi) FROM %1$s.%2$I'
        ' ORDER BY stamp DESC LIMIT 1', {schema_ident_text}, outbox || '_tick') INTO STRICT head;
    RETURN head;
END
$body$;

-- Returns the position from which `read_feed` gives all events appended at or after the time `at`.
-- For a time after the newest tick, it returns the head.
--
-- Errors: undefined_object (42704) if the outbox does not exist; PR003 if retention has deleted the
-- events of that time.
CREATE OR REPLACE FUNCTION {schema}.position_at(outbox text, at timestamptz) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    head          pg_catalog.text := {schema}.head(outbox);
    time_position pg_catalog.text := {schema}.position_text(CASE WHEN at > 'epoch'
        THEN floor(extract(epoch FROM least(at, '6000-01-01'::timestamptz)) * 1000)::bigint << 16
        ELSE 0 END, 0);
BEGIN
    IF time_position > head COLLATE "C" THEN
        RETURN head;
    END IF;
    EXECUTE format('SELECT FROM %s.%I($1, $2)', {schema_ident_text}, outbox || '_place')
        USING ({schema}.position_halves(time_position)).stamp, 0::bigint;
    RETURN time_position;
END
$body$;

-- Returns a payload as text, or NULL if it is not valid UTF-8.
CREATE OR REPLACE FUNCTION {schema}.payload_text(payload bytea) RETURNS text
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN convert_from(payload, 'UTF8');
EXCEPTION WHEN character_not_in_repertoire OR untranslatable_character THEN
    RETURN NULL;
END
$body$;

-- Returns the number of the generation in which the outbox had this many partitions. `partitions`
-- may be NULL if the outbox has only one generation, and is then filled in.
CREATE OR REPLACE FUNCTION {schema}.generation_of(
    outbox text, INOUT partitions integer, OUT number integer
)
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    asked  integer := partitions;
    counts pg_catalog.text;
BEGIN
    SELECT string_agg(g.partitions::text, ', ' ORDER BY g.number) INTO counts
        FROM {schema}.generation g WHERE g.outbox = generation_of.outbox;
    IF partitions IS NULL AND counts LIKE '%, %' THEN
        RAISE EXCEPTION 'the number of partitions of outbox "%" was raised (%), so the argument'
            ' "partitions" is required',
                outbox, counts
            USING ERRCODE = 'PR004',
                HINT = 'Pass the number of partitions that the outbox had when you began to read.'
                    ' At the end of a partition, read_feed names the partitions that follow it.';
    END IF;
    SELECT g.number, g.partitions INTO number, partitions FROM {schema}.generation g
        WHERE g.outbox = generation_of.outbox
            AND g.partitions = coalesce(generation_of.partitions, g.partitions);
    IF NOT FOUND THEN
        RAISE EXCEPTION 'outbox "%" never had % partitions, only %', outbox, asked, counts
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
END
$body$;

-- Returns the partitions that take over the keys of `partition` (one of `partitions`) after the
-- number of partitions was raised. Each row has a partition and the new number of partitions.
CREATE OR REPLACE FUNCTION {schema}.successors(outbox text, partition integer, partitions integer)
RETURNS TABLE (successor integer, successors integer) LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp AS $body$
    SELECT s, later.partitions
    FROM {schema}.generation AS own
    JOIN {schema}.generation AS later
        ON later.outbox = own.outbox AND later.number = own.number + 1
    CROSS JOIN LATERAL generate_series($2, later.partitions - 1, own.partitions) AS s
    WHERE own.outbox = $1 AND own.partitions = $3
    ORDER BY s
$body$;

-- Returns the next events of one partition, oldest first. It needs a READ COMMITTED transaction,
-- and also works on a standby. It writes only when the owner or a relay finds a changed key in an
-- adopted table. It then records that the sinks must read those events again.
--
-- - `partition`: the partition's number, from 0.
-- - `after`: the position of the last row that you have handled. NULL starts at the oldest event.
-- - `max`: the most events to return. A call may return fewer although more exist.
-- - `partitions`: the number of partitions when you began to read. Required once it was raised.
--
-- The last row may have a NULL `appended_at`. It is not an event, but moves the position past the
-- events of other partitions; store its position like any other. No rows means that you are at the
-- head: call `tick`, then read again.
--
-- Errors: undefined_object (42704) if the outbox does not exist; invalid_parameter_value (22023)
-- for an invalid argument; PR001 if `after` is beyond the head; PR002 if it is not a position of
-- this outbox; PR003 if retention has deleted its events; PR004 if `partitions` is required; PR005
-- if the partition has ended (the hint names the partitions that follow).
CREATE OR REPLACE FUNCTION {schema}.read_feed(
    outbox text, partition integer, after text, max integer DEFAULT 100,
    partitions integer DEFAULT NULL
) RETURNS TABLE (
    "position" text, id uuid, key text, topic text, type text, content_type text, headers json,
    payload bytea, appended_at timestamptz
) LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
#variable_conflict use_column
DECLARE
    -- These limits bound the work of one call. They count the events of all partitions.
    most_rows       constant integer := 10000;
    most_bytes      constant bigint := 8388608;
    requested       pg_catalog.record;
    entry           {schema}.feed_row;
    next_generation integer;
    -- The last position that the caller knows: `after`, or that of the last returned event.
    returned        pg_catalog.record;
    -- The position that the scan has reached, which includes other partitions' events.
    stamp           bigint;
    seq             bigint;
    current_tick    {schema}.feed_row;
    is_first_tick   boolean := true;
    event_count     integer := 0;
    has_ended       boolean := false;
    tick_table      pg_catalog.text := format('%s.%I', {schema_ident_text}, outbox || '_tick');
BEGIN
    PERFORM {schema}.known_outbox(outbox);
    requested := {schema}.generation_of(outbox, read_feed.partitions);
    IF partition IS NULL OR partition NOT BETWEEN 0 AND requested.partitions - 1 THEN
        RAISE EXCEPTION 'outbox "%" has the partitions 0 to %; partition % does not exist',
            outbox, requested.partitions - 1,
            partition USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF max IS NULL OR max < 1 THEN
        RAISE EXCEPTION 'the argument "max" is %, but must be at least 1', max
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    returned := {schema}.position_halves(after);
    stamp := returned.stamp;
    seq := returned.seq;
    EXECUTE format('SELECT generation FROM %s WHERE stamp > $1 ORDER BY stamp LIMIT 1', tick_table)
        INTO next_generation USING stamp;
    IF next_generation < requested.number THEN
        -- The requested partition did not exist yet at this position. Skip to the end of the last
        -- tick before its generation.
        EXECUTE format('SELECT stamp, seq_hi FROM %s WHERE generation < $1'
            ' ORDER BY stamp DESC LIMIT 1', tick_table) INTO stamp, seq USING requested.number;
    END IF;
    FOR entry IN EXECUTE format('SELECT * FROM %s.%I($1, $2, $3, $4)', {schema_ident_text},
            outbox || '_read')
        USING stamp, seq, least(max::bigint * requested.partitions, most_rows)::integer, most_bytes
    LOOP
        IF entry.at_ms IS NULL AND entry.generation IS NOT NULL THEN
            -- This row is not an event. It announces the next tick and holds that tick's end
            -- position, so the previous tick has been read completely.
            IF NOT is_first_tick THEN
                stamp := current_tick.stamp;
                seq := current_tick.seq;
            END IF;
            IF entry.generation > requested.number THEN
                has_ended := true;
                EXIT;
            END IF;
            current_tick := entry;
            is_first_tick := false;
            CONTINUE;
        END IF;
        IF (entry.stamp, entry.seq) > (stamp, seq) THEN
            stamp := entry.stamp;
            seq := entry.seq;
        END IF;
        CONTINUE WHEN entry.at_ms IS NULL OR partition <> CASE
            -- A row of an adopted table may lack a key. Partition 0 gets such rows.
            WHEN entry.key IS NULL OR entry.key = '' THEN 0
            ELSE {schema}.partition_of(entry.key, requested.partitions) END;
        event_count := event_count + 1;
        "position" := {schema}.position_text(entry.stamp, entry.seq);
        id := entry.id;
        key := entry.key;
        topic := entry.topic;
        type := entry.type;
        payload := entry.payload;
        content_type := entry.content_type;
        appended_at := to_timestamp(entry.at_ms / 1000.0);
        headers := NULL;
        IF entry.headers IS NOT NULL THEN
            BEGIN
                headers := entry.headers::json;
            EXCEPTION WHEN data_exception THEN
                -- An adopted table may hold headers that are not JSON. Return the event without
                -- them.
                headers := NULL;
            END;
        END IF;
        RETURN NEXT;
        IF event_count >= max THEN
            RETURN;
        END IF;
        returned.stamp := entry.stamp;
        returned.seq := entry.seq;
    END LOOP;
    IF (stamp, seq) > (returned.stamp, returned.seq) THEN
        "position" := {schema}.position_text(stamp, seq);
        id := NULL; key := NULL; topic := NULL; type := NULL; payload := NULL; headers := NULL;
        content_type := NULL; appended_at := NULL;
        RETURN NEXT;
    ELSIF has_ended AND event_count = 0 THEN
        RAISE EXCEPTION 'partition % (of % partitions) has ended', partition, requested.partitions
            USING ERRCODE = 'PR005', HINT = (
                SELECT format('Continue from position %s in partitions %s, and pass partitions =>'
                    ' %s.',
                    {schema}.position_text(stamp, seq), string_agg(s.successor::text, ', '),
                    min(s.successors))
                FROM {schema}.successors(outbox, partition, requested.partitions) AS s);
    END IF;
END
$body$;

-- Lists every partition that an outbox has or had, with the positions where it `begins` and `ends`.
-- `begins` is NULL if it starts at the oldest event; `ends` is NULL if it has not ended. New
-- partitions appear after the next tick.
--
-- Errors: undefined_object (42704) if the outbox does not exist.
CREATE OR REPLACE FUNCTION {schema}.partitions(outbox text DEFAULT 'outbox')
RETURNS TABLE (partition integer, partitions integer, begins text, ends text)
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM {schema}.known_outbox(outbox);
    RETURN QUERY EXECUTE format(
        'WITH last AS (SELECT DISTINCT ON (generation) generation,'
        '         %1$s.position_text(stamp, seq_hi) AS place'
        '     FROM %1$s.%2$I ORDER BY generation, stamp DESC),'
        ' spans AS (SELECT g.number, g.partitions,'
        '         (SELECT l.place FROM last AS l WHERE l.generation < g.number'
        '             ORDER BY l.generation DESC LIMIT 1) AS begins,'
        '         (SELECT l.place FROM last AS l WHERE l.generation <= g.number'
        '             ORDER BY l.generation DESC LIMIT 1) AS ends,'
        '         EXISTS (SELECT FROM last AS l WHERE l.generation = g.number) AS begun,'
        '         EXISTS (SELECT FROM last AS l WHERE l.generation > g.number) AS ended'
        '     FROM %1$s.generation AS g WHERE g.outbox = $1)'
        ' SELECT p, s.partitions, s.begins, CASE WHEN s.ended THEN s.ends END'
        ' FROM spans AS s CROSS JOIN generate_series(0, s.partitions - 1) AS p'
        ' WHERE s.begun OR s.ended AND s.ends IS NOT NULL'
        ' ORDER BY s.number, p',
        {schema_ident_text}, outbox || '_tick') USING outbox;
END
$body$;

-- Lists all outboxes, each with its payload type, current number of partitions, newest position and
-- creation time.
CREATE OR REPLACE FUNCTION {schema}.outboxes()
RETURNS TABLE (outbox text, payload text, partitions integer, head text, created_at timestamptz)
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT f.outbox, f.payload,
        (SELECT g.partitions FROM {schema}.generation g
            WHERE g.outbox = f.outbox ORDER BY g.number DESC LIMIT 1),
        {schema}.head(f.outbox), f.created_at
    FROM {schema}.feed f ORDER BY f.outbox
$body$;

-- Raises the number of partitions of an outbox, from the next tick on. `partitions` must be a
-- larger multiple of the current number. Stay within the limit of 1,024 partitions. The command
-- `postrider partitions raise` enforces it, but this function refuses only numbers above 65,536.
--
-- Errors: undefined_object (42704) if the outbox does not exist; invalid_parameter_value (22023)
-- for any other number.
CREATE OR REPLACE FUNCTION {schema}.raise_partitions(outbox text, partitions integer) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM {schema}.known_outbox(outbox);
    EXECUTE format('SELECT %s.%I($1)', {schema_ident_text}, outbox || '_raise') USING partitions;
END
$body$;
