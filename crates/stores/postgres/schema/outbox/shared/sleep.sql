-- Lets a relay that serves many outboxes check, in one statement, whether an idle outbox has work.
-- Readers see an event once the function NAME_tick has stored a snapshot (a tick) that includes it.
--
-- Invariant: these functions write nothing. If they cannot rule out work, they report work.

-- Returns whether an outbox needs a new tick. It calls NAME_tick in read-only mode, and takes an
-- attempt to write as a yes. The huge minimum interval makes that call return before it could wait
-- for a writer.
CREATE OR REPLACE FUNCTION {schema}.needs_tick(name text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    needed boolean;
BEGIN
    PERFORM set_config('transaction_read_only', 'on', true);
    EXECUTE format('SELECT outcome <> ''quiet'' OR wait_ms > 0 FROM %I.%I(2147483647)',
        {schema_text}, name || '_tick') INTO needed;
    RETURN needed;
EXCEPTION WHEN read_only_sql_transaction THEN
    RETURN true;
END
$body$;

-- Returns whether anything older than keep_ms can be deleted. It examines the two oldest ticks
-- first, which usually spares an idle outbox the expensive checks.
CREATE OR REPLACE FUNCTION {schema}.can_prune(name text, keep_ms bigint) RETURNS boolean
LANGUAGE plpgsql VOLATILE STRICT SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    oldest_stamp  bigint;
    oldest_seq_hi bigint;
    next_stamp    bigint;
    has_work      boolean := false;
BEGIN
    EXECUTE format('SELECT stamp, seq_hi, lead(stamp) OVER (ORDER BY stamp) AS next'
        ' FROM %I.%I ORDER BY stamp LIMIT 1', {schema_text}, name || '_tick')
        INTO oldest_stamp, oldest_seq_hi, next_stamp;
    IF next_stamp >> 16 <= extract(epoch FROM clock_timestamp()) * 1000 - keep_ms THEN
        EXECUTE format('SELECT stamp > $2 FROM %I.%I($1)', {schema_text}, name || '_forgettable')
            INTO has_work USING keep_ms, oldest_stamp;
    END IF;
    IF NOT has_work AND oldest_seq_hi > 0 THEN
        EXECUTE format('SELECT events > 0 FROM %I.%I($1)', {schema_text}, name || '_prunable')
            INTO has_work USING keep_ms;
    END IF;
    IF has_work IS NOT TRUE AND {schema}.has_all_features() THEN
        RETURN {schema}.has_expired_documents();
    END IF;
    RETURN has_work;
END
$body$;

-- Reports the work that outbox `name` has for the consumers in `sinks`:
--
-- - `consumers`, `partitions`: parallel arrays that name each feed partition with dead letters to
--   retry, or with a checkpoint that is not exactly at the end of the newest tick.
-- - `due_ms`: when the next scheduled event is due.
-- - `can_prune`: whether old data can be deleted.
-- - `parked`: the number of parked or waiting dead letters, counted up to 10,000.
-- - `history`, `entry`: the number and text of the newest row in the table history.
CREATE OR REPLACE FUNCTION {schema}.find_work(
    name text, sinks text[], keep_ms bigint, OUT consumers text[], OUT partitions text[],
    OUT due_ms bigint, OUT can_prune boolean, OUT parked bigint, OUT history bigint, OUT entry text
) LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off
SET jit = off SET lock_timeout = '2s' AS $body$
DECLARE
    end_position       pg_catalog.bytea;
    current_generation integer;
BEGIN
    IF pg_is_in_recovery() THEN
        RETURN;
    END IF;
    SELECT g.number INTO STRICT current_generation FROM {schema}.generation AS g
        WHERE g.outbox = name ORDER BY g.number DESC LIMIT 1;
    -- Check scheduled events, then new events, then checkpoints. An event passes these stages in
    -- the same order, so it cannot be missed by moving on between two checks.
    IF {schema}.has_all_features() THEN
        due_ms := {schema}.hook_find_due_ms(name);
    END IF;
    IF NOT {schema}.needs_tick(name) THEN
        EXECUTE format('SELECT int8send(stamp) || int8send(seq_hi) FROM %I.%I'
            ' ORDER BY stamp DESC LIMIT 1', {schema_text}, name || '_tick') INTO end_position;
    END IF;
    SELECT coalesce(array_agg(w.sink), '{}'), coalesce(array_agg(w.partition), '{}')
    INTO consumers, partitions FROM (
        SELECT s.sink, i || '/' || g.partitions AS partition
        FROM unnest(sinks) AS s (sink) CROSS JOIN {schema}.generation AS g
        CROSS JOIN LATERAL generate_series(0, g.partitions - 1) AS i
        LEFT JOIN {schema}.checkpoint AS c ON c.outbox = name AND c.consumer = s.sink
            AND c.partition = i || '/' || g.partitions
        WHERE g.outbox = name AND c.ended IS NOT TRUE AND (g.number = 0 OR c.position IS NOT NULL)
            AND (g.number = current_generation AND c.position = end_position) IS NOT TRUE
        UNION
        SELECT d.consumer, d.partition FROM {schema}.dead_letter AS d
        WHERE d.outbox = name AND d.consumer = ANY (sinks) AND d.state <> 'skipped'
        GROUP BY d.consumer, d.partition, d.key
        -- A key's dead letters are retried in order, so only those before its first parked one
        -- count.
        HAVING min(d.number) FILTER (WHERE d.state <> 'parked' AND d.malformed IS NULL)
            < coalesce(min(d.number) FILTER (WHERE d.state = 'parked'), 9223372036854775807)) AS w;
    can_prune := {schema}.can_prune(name, keep_ms) IS TRUE;
    SELECT count(*) INTO parked FROM (SELECT FROM {schema}.dead_letter AS d
        WHERE d.outbox = name AND d.consumer = ANY (sinks) AND d.state IN ('parked', 'waiting')
        LIMIT 10000) AS d;
    SELECT h.number, h.entry INTO history, entry FROM {schema}.history AS h
        WHERE h.outbox = name ORDER BY h.number DESC LIMIT 1;
END
$body$;
