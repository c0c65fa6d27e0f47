-- What a fleet asks of a sleeping member, in one statement.
--
-- Invariant: it writes nothing, and where it cannot tell, there is work.

-- Whether tick has anything to do. Asking tick itself covers late commits, copies and adopted
-- tables. It runs read-only, and with this interval it stops before it would wait for a writer.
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

-- Whether retention could delete anything. The cheap checks spare an idle outbox the dear ones.
CREATE OR REPLACE FUNCTION {schema}.can_prune(name text, keep_ms bigint) RETURNS boolean
LANGUAGE plpgsql VOLATILE STRICT SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    oldest pg_catalog.record;
    can    boolean := false;
BEGIN
    EXECUTE format('SELECT stamp, seq_hi, lead(stamp) OVER (ORDER BY stamp) AS next'
        ' FROM %I.%I ORDER BY stamp LIMIT 1', {schema_text}, name || '_tick') INTO oldest;
    IF oldest.next >> 16 <= extract(epoch FROM clock_timestamp()) * 1000 - keep_ms THEN
        EXECUTE format('SELECT stamp > $2 FROM %I.%I($1)', {schema_text}, name || '_forgettable')
            INTO can USING keep_ms, oldest.stamp;
    END IF;
    IF NOT can AND oldest.seq_hi > 0 THEN
        EXECUTE format('SELECT events > 0 FROM %I.%I($1)', {schema_text}, name || '_prunable')
            INTO can USING keep_ms;
    END IF;
    RETURN can OR {schema}.has_expired_documents();
END
$body$;

-- The work for a relay with these sinks. `consumers` and `partitions` are pairs. A checkpoint must
-- equal the head: relays move those of quiet partitions too, and one beyond it needs a relay.
CREATE OR REPLACE FUNCTION {schema}.find_work(
    name text, sinks text[], keep_ms bigint, OUT consumers text[], OUT partitions text[],
    OUT due_ms bigint, OUT can_prune boolean, OUT parked bigint, OUT history bigint, OUT entry text
) LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off
SET jit = off SET lock_timeout = '2s' AS $body$
DECLARE
    head pg_catalog.bytea;
    gen  integer;
BEGIN
    IF pg_is_in_recovery() THEN
        RETURN;
    END IF;
    SELECT g.number INTO STRICT gen FROM {schema}.generation AS g
        WHERE g.outbox = name ORDER BY g.number DESC LIMIT 1;
    -- In the order in which an event moves, so that none slips between two of the reads.
    IF NOT EXISTS (SELECT FROM {schema}.adopted AS a WHERE a.outbox = name) THEN
        EXECUTE format('SELECT ceil(extract(epoch FROM min(not_before) - clock_timestamp()) * 1000)'
            ' FROM %I.%I', {schema_text}, {schema}.find_own_relation(name || '_later'))
            INTO due_ms;
    END IF;
    IF NOT {schema}.needs_tick(name) THEN
        EXECUTE format('SELECT int8send(stamp) || int8send(seq_hi) FROM %I.%I'
            ' ORDER BY stamp DESC LIMIT 1', {schema_text}, name || '_tick') INTO head;
    END IF;
    SELECT coalesce(array_agg(w.sink), '{}'), coalesce(array_agg(w.partition), '{}')
    INTO consumers, partitions FROM (
        SELECT s.sink, i || '/' || g.partitions AS partition
        FROM unnest(sinks) AS s (sink) CROSS JOIN {schema}.generation AS g
        CROSS JOIN LATERAL generate_series(0, g.partitions - 1) AS i
        LEFT JOIN {schema}.checkpoint AS c ON c.outbox = name AND c.consumer = s.sink
            AND c.partition = i || '/' || g.partitions
        WHERE g.outbox = name AND c.ended IS NOT TRUE AND (g.number = 0 OR c.position IS NOT NULL)
            AND (g.number = gen AND c.position = head) IS NOT TRUE
        UNION
        SELECT d.consumer, d.partition FROM {schema}.dead_letter AS d
        WHERE d.outbox = name AND d.consumer = ANY (sinks) AND d.state <> 'skipped'
        GROUP BY d.consumer, d.partition, d.key
        -- A key's letters are released up to its first parked one.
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
