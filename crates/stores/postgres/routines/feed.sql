-- The feed of one outbox: making ticks and reading between them. Placeholders are those of
-- migrations/0001_outbox.sql. Adopted tables use this file as a template.
--
-- With row_security off, the server raises an error where a policy would hide rows. An adopted
-- table may have a policy that shows all rows, so its functions have it on and call NAME_check.

-- Cuts the feed where it stands now, if anything may have come since the newest tick.
--
-- Takes the tick lock (one tick at a time) and nothing that a writer would wait for. It must not
-- have a transaction id before its last statement: each number below is read in a statement of its
-- own, in this order, and `own` is drawn after all of them, so that every transaction that had
-- drawn a seq up to seq_hi has a smaller id than `own`.
--
-- outcome: 'made' a tick; 'quiet', nothing may have come; 'early', something may have, and the next
-- tick is due in wait_ms; 'busy', another session makes one at this moment.
CREATE OR REPLACE FUNCTION {schema}.{outbox_tick}(
    min_interval_ms integer DEFAULT 20,
    OUT newest bigint, OUT outcome text, OUT wait_ms integer
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = {row_security} AS $body$
DECLARE
    p        {schema}.{outbox_tick}%ROWTYPE;
    seq_lo   bigint;
    seq_hi   bigint;
    snap     pg_catalog.pg_snapshot;
    system   bigint;
    timeline integer;
    now_ms   bigint;
    gen      integer;
    settled  boolean := false;
    idle     boolean;
    copied   boolean;
    written  pg_catalog.xid;
    writers  pg_catalog.text[];
    holder   integer;
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE EXCEPTION 'tick cannot run on a standby'
            USING ERRCODE = 'read_only_sql_transaction', HINT = 'Call tick on the primary.';
    END IF;
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'tick needs a READ COMMITTED transaction, but this one is %',
            upper(current_setting('transaction_isolation'))
            USING ERRCODE = 'invalid_transaction_state', HINT = 'Call tick in a separate'
                ' transaction.';
    END IF;
    IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
        RAISE EXCEPTION 'tick was called after a write in the same transaction'
            USING ERRCODE = 'invalid_transaction_state', HINT = 'Call tick in a separate'
                ' transaction.';
    END IF;
    -- Adopted tables prepare a tick here.
    -- Adopted tables check their name here.
    wait_ms := 0;
    IF EXISTS (SELECT FROM {schema}.rewind AS w WHERE w.outbox = {outbox_text}) THEN
        IF {schema}.apply_rewinds({outbox_text}) THEN
            -- After a write, this transaction can't make a tick.
            SELECT 'busy', max(t.stamp) INTO outcome, newest FROM {schema}.{outbox_tick} AS t;
            RETURN;
        END IF;
    END IF;
    SELECT * INTO STRICT p FROM {schema}.{outbox_tick} ORDER BY stamp DESC LIMIT 1;
    newest := p.stamp;
    IF coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0) < p.seq_hi
        AND NOT {schema}.{outbox_copied}(p, false)
    THEN
        PERFORM {schema}.{outbox_audit}(p);
    END IF;
    IF NOT {schema}.{outbox_due}(p) AND NOT {schema}.{outbox_copied}(p, false) THEN
        -- Adopted tables follow their columns here.
        outcome := 'quiet';
        RETURN;
    END IF;
    IF NOT {schema}.try_lock({outbox_text} || '_tick_lock') THEN
        outcome := 'busy';
        RETURN;
    END IF;
    -- Whoever held the lock has committed a tick since.
    SELECT * INTO STRICT p FROM {schema}.{outbox_tick} ORDER BY stamp DESC LIMIT 1;
    newest := p.stamp;
    now_ms := floor(extract(epoch FROM clock_timestamp()) * 1000);
    IF now_ms >= p.stamp >> 16 AND now_ms < (p.stamp >> 16) + min_interval_ms THEN
        outcome := 'early';
        wait_ms := (p.stamp >> 16) + min_interval_ms - now_ms;
        RETURN;
    END IF;
    -- A busy outbox skips the look at all segments. No sequence gives 1,000 numbers a millisecond,
    -- so one that was restarted this recently is still below the tick.
    idle := now_ms - (p.stamp >> 16) NOT BETWEEN 0 AND least(1000, p.seq_hi / 1000 - 1);
    copied := {schema}.{outbox_copied}(p, idle);
    IF copied THEN
        PERFORM {schema}.prepare_copy({outbox_text});
    END IF;
    IF idle OR copied THEN
        PERFORM {schema}.{outbox_audit}(p);
    END IF;
    IF current_setting('synchronous_commit') = 'off' THEN
        -- A record must not be handed out at a position that a crash takes back.
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    SELECT max(number) INTO gen FROM {schema}.generation WHERE outbox = {outbox_text};
    system := {schema}.read_system_id();
    timeline := concat('x', {schema}.read_timeline())::bit(32)::integer;
    IF copied OR system <> p.system THEN
        -- A copy or another cluster: the ids of the rows mean nothing here. Once no writer is
        -- open, all of them are settled, and the new tick takes in whatever the last one had not.
        -- New writers queue behind a request for the lock. So first wait without one, for about
        -- 500 ms, until those that are open now have ended. They hold a lock on the sequence, and
        -- have an id. This only spares the others a wait; the cut relies on the lock alone.
        FOR attempt IN REVERSE 20..0 LOOP
            SELECT array_agg(w.name), min(w.pid) INTO writers, holder FROM (
                SELECT l.virtualtransaction AS name, min(l.pid) AS pid FROM pg_locks AS l
                LEFT JOIN pg_database AS d ON d.oid = l.database
                WHERE l.granted AND (writers IS NULL OR l.virtualtransaction = ANY (writers))
                GROUP BY l.virtualtransaction
                HAVING bool_or(l.locktype = 'transactionid') AND bool_or(
                    d.datname = current_database() AND l.relation = {outbox_seq_text}::regclass
                        AND l.mode = 'RowExclusiveLock')) AS w;
            EXIT WHEN writers IS NULL;
            IF attempt = 0 THEN
                RAISE EXCEPTION 'the first tick after a restore is blocked by an open'
                    ' transaction: %',
                    {schema}.describe_holder(holder) USING ERRCODE = 'lock_not_available';
            END IF;
            PERFORM pg_sleep(0.025);
        END LOOP;
        -- SHARE waits for open writers and draws no transaction id.
        PERFORM set_config('lock_timeout', '500ms', true);
        LOCK TABLE {schema}.{outbox} IN SHARE MODE;
        PERFORM {schema}.{outbox_audit}(p);
        settled := true;
    END IF;
    seq_lo := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    snap := pg_current_snapshot();
    seq_hi := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
        RAISE EXCEPTION 'internal error: tick got a transaction id before its snapshot'
            USING ERRCODE = 'internal_error';
    END IF;
    -- Never behind the tick before; the number within a millisecond overflows into the next one.
    newest := greatest(p.stamp + 1, now_ms << 16);
    INSERT INTO {schema}.{outbox_tick} AS t
        (stamp, seq_lo, seq_hi, floor, system, timeline, generation, anchor, snap, own)
    VALUES (newest, seq_lo, seq_hi, CASE WHEN settled THEN seq_hi ELSE p.floor END, system,
        timeline, gen, settled, snap, pg_current_xact_id())
    RETURNING t.xmin INTO written;
    IF written <> pg_current_xact_id()::xid THEN
        -- After a savepoint the row has a later id, which serves as well.
        UPDATE {schema}.{outbox_tick} AS t SET own = {schema}.widen_xid(written)
            WHERE t.stamp = newest;
    END IF;
    -- Adopted tables follow their columns here.
    -- Adopted tables note their rows here.
    outcome := 'made';
END
$body$;

-- Whether ids of another history may follow tick p: see routines/copies.sql. That is so if p was
-- copied, or if p is the first tick of a new outbox into which older ticks were loaded. `by_rows`
-- also finds rows that were loaded without ticks, by an id that no new row can have.
CREATE OR REPLACE FUNCTION {schema}.{outbox_copied}(p {schema}.{outbox_tick}, by_rows boolean)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET jit = off SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_sort = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    t     pg_catalog.record;
    later pg_catalog.xid;
    drawn bigint;
BEGIN
    FOR t IN SELECT n.xmin AS version, n.own FROM {schema}.{outbox_tick} AS n
        WHERE n.stamp <= p.stamp ORDER BY n.stamp DESC LIMIT 2
    LOOP
        IF t.version <> t.own::xid AND (later IS NULL OR later = t.version OR NOT p.anchor) THEN
            RETURN true;
        END IF;
        later := t.version;
    END LOOP;
    IF NOT by_rows THEN
        RETURN false;
    END IF;
    drawn := pg_sequence_last_value({outbox_seq_text}::regclass);
    RETURN EXISTS (SELECT FROM (
            (SELECT l.xid FROM {schema}.{outbox} AS l
                WHERE l.seq > p.seq_hi AND l.seq <= drawn ORDER BY l.seq LIMIT 1000)
            UNION ALL
            (SELECT l.xid FROM {schema}.{outbox} AS l
                WHERE l.seq > p.seq_hi AND l.seq <= drawn ORDER BY l.seq DESC LIMIT 1)) AS l
        WHERE pg_visible_in_snapshot(l.xid, p.snap)
            OR NOT pg_visible_in_snapshot(l.xid, pg_current_snapshot()));
END
$body$;

-- Raises PR006 if numbers up to tick p are drawn a second time, as after RESTART IDENTITY. Either
-- the sequence is still below the tick, or the last row up to the tick has a later transaction.
-- Up to the floor a row's id may be of another cluster, so there its version must be later, too.
CREATE OR REPLACE FUNCTION {schema}.{outbox_audit}(p {schema}.{outbox_tick}) RETURNS void
LANGUAGE plpgsql VOLATILE SET jit = off SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_sort = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    top   pg_catalog.record;
    since pg_catalog.xid := (SELECT t.xmin FROM {schema}.{outbox_tick} AS t
        WHERE t.stamp = p.stamp);
BEGIN
    IF since <> p.own::xid THEN
        IF {schema}.is_copy_misnumbered({outbox_text}, p.seq_hi, since) THEN
            RAISE EXCEPTION USING ERRCODE = 'PR006', MESSAGE = format('the sequence of outbox'
                ' "%s" was reset below its rows when the database was copied, so the feed would'
                ' skip new rows; run `postrider init` as the outbox''s owner, then restart the'
                ' relay', {outbox_text});
        END IF;
        RETURN;
    END IF;
    SELECT l.seq, l.xid INTO top FROM {schema}.{outbox} AS l
        WHERE l.seq <= p.seq_hi ORDER BY l.seq DESC LIMIT 1;
    IF coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0) < p.seq_hi
        OR FOUND AND top.xid > p.own AND NOT pg_visible_in_snapshot(top.xid, p.snap)
            AND (top.seq > p.floor OR pg_visible_in_snapshot(top.xid, pg_current_snapshot())
                AND {schema}.is_written_after({outbox_text}, top.seq, p.system, p.own))
    THEN
        RAISE EXCEPTION USING ERRCODE = 'PR006', MESSAGE = format('the sequence of outbox "%1$s"'
            ' was reset below %2$s, so the feed would skip new rows; as its owner, run `postrider'
            ' init`, then restart the relay.'
            ' Without the program, run SELECT %3$I.renumber(%1$L)',
            {outbox_text}, p.seq_hi, {schema_text});
    END IF;
END
$body$;

-- Says why the feed cannot read all rows, with the remedy; NULL if it finds nothing. For status.
CREATE OR REPLACE FUNCTION {schema}.{outbox_problem}() RETURNS text
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = {row_security} AS $body$
DECLARE
    p     {schema}.{outbox_tick}%ROWTYPE;
    top   bigint;
    drawn bigint;
BEGIN
    BEGIN
        -- Adopted tables check row security here.
    EXCEPTION WHEN SQLSTATE 'PR010' OR undefined_table THEN
        -- Other checks report these, and the rows must not be read.
        RETURN NULL;
    END;
    -- Adopted tables check their name here.
    SELECT * INTO STRICT p FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    PERFORM {schema}.{outbox_audit}(p);
    IF {schema}.is_log_only({outbox_text}) THEN
        RETURN coalesce({schema}.find_id_problem({outbox_text}),
            {schema}.find_reused_ids({outbox_text}));
    END IF;
    -- The rows first, so that a writer in between raises no alarm.
    SELECT max(l.seq) INTO top FROM {schema}.{outbox} AS l;
    drawn := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    IF top > drawn THEN
        RETURN format('outbox "%s" has rows up to number %s, but its sequence is at %s, and the'
            ' feed reads no further; ', {outbox_text}, top, drawn)
            || CASE WHEN ({schema}.find_numbering({outbox_text})).xid IS NULL
                THEN format('stop the writers and run SELECT setval(%L, %s)', {outbox_seq_text},
                    top)
                ELSE format('run SELECT %I.renumber(%L)', {schema_text}, {outbox_text}) END;
    END IF;
    RETURN {schema}.find_reused_ids({outbox_text});
EXCEPTION WHEN SQLSTATE 'PR006' OR SQLSTATE 'PR010' THEN
    RETURN SQLERRM;
END
$body$;

-- Estimates how many rows cannot be read until a person acts; 0 while no check finds anything.
-- Hidden rows are counted by the sequence, and those of a swapped table by the server's statistics:
-- reading that table could run a stranger's code.
CREATE OR REPLACE FUNCTION {schema}.{outbox_unaccounted}() RETURNS bigint
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = {row_security} AS $body$
DECLARE
    p     {schema}.{outbox_tick}%ROWTYPE;
    drawn bigint;
BEGIN
    BEGIN
        -- Adopted tables check their name here.
    EXCEPTION WHEN SQLSTATE 'PR010' THEN
        RETURN (SELECT coalesce(pg_stat_get_live_tuples(to_regclass(a.source)), 0)
            FROM {schema}.adopted AS a WHERE a.outbox = {outbox_text});
    END;
    SELECT * INTO STRICT p FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    drawn := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    BEGIN
        -- Adopted tables check row security here.
    EXCEPTION WHEN SQLSTATE 'PR010' THEN
        RETURN CASE WHEN {schema}.is_log_only({outbox_text}) THEN 0
            ELSE greatest(drawn - p.seq_hi, 0) END;
    END;
    RETURN CASE WHEN {schema}.{outbox_problem}() IS NULL THEN 0
        ELSE {schema}.count_misnumbered({outbox_text}, p.seq_hi, drawn, p.own) END;
END
$body$;

-- The transactions that were open when tick p was cut and had ended at the cut `later`: those in
-- its snapshot's list, and those that had an id already but lay beyond its end. (xmax is "latest
-- completed id + 1", not the next id to be drawn: leaving the second half out loses events.) Each
-- costs one look-up afterwards, and those still open cost nothing, however much they have written.
CREATE OR REPLACE FUNCTION {schema}.{outbox_ended}(p {schema}.{outbox_tick}, later pg_snapshot)
RETURNS xid8[]
LANGUAGE plpgsql STABLE SET plan_cache_mode = force_generic_plan
SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT array_agg(e.x) FROM (
        SELECT x FROM pg_snapshot_xip(p.snap) AS x
        UNION ALL
        SELECT x::text::xid8 FROM generate_series(pg_snapshot_xmax(p.snap)::text::bigint,
            p.own::text::bigint - 1) AS x
    ) AS e (x) WHERE pg_visible_in_snapshot(e.x, later));
END
$body$;

-- Whether there may be something after tick p: the sequence has moved on, the partitions were
-- raised, the cluster is another one, or a transaction that was open at p has ended and has rows.
-- Open transactions cost nothing here: only ended ones are looked up, as pairs (xid, seq), which no
-- other index has: after a bulk load the planner believes that every row is of the transaction that
-- it looks for, and would find it by reading all of them.
CREATE OR REPLACE FUNCTION {schema}.{outbox_due}(p {schema}.{outbox_tick}) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET jit = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    ended pg_catalog.xid8[];
BEGIN
    -- Where events come all the time this is all that is asked.
    IF coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0) > p.seq_hi THEN
        RETURN true;
    END IF;
    IF (SELECT max(number) FROM {schema}.generation WHERE outbox = {outbox_text}) > p.generation
        OR {schema}.read_system_id() <> p.system
    THEN
        RETURN true;
    END IF;
    ended := {schema}.{outbox_ended}(p, pg_current_snapshot());
    -- The query below opens every segment, even if it has nothing to look up.
    IF ended IS NULL THEN
        RETURN false;
    END IF;
    -- The sub-select hides the array's length, for which the server would plan each call anew.
    RETURN EXISTS (SELECT FROM unnest((SELECT ended)) AS e (x)
        JOIN LATERAL (SELECT FROM {schema}.{outbox} o
            WHERE (o.xid, o.seq) > (e.x, p.floor) AND (o.xid, o.seq) <= (e.x, 9223372036854775807)
            ORDER BY o.xid, o.seq LIMIT 1) AS o ON true);
END
$body$;

-- The feed after a place, over as many ticks as fit. Takes no lock that a writer or another reader
-- would meet: every cut is a fixed snapshot, so nothing can appear behind the reader.
--
-- after_stamp and after_seq are the two halves of a position: (0, 0) is the start, (T << 16, 0) a
-- time. A row with an id is a record. A row without one, with a generation, opens a tick; its seq
-- is where the tick ends. The last row has neither, and is the place up to which this call has
-- read: where it equals where the tick ends, the tick is done.
--
-- Retention deletes ticks, oldest first, before it empties a segment of their records. So while the
-- tick that reading began at is still there at the end, nothing was missing in between. That look
-- must not be made in an older snapshot: TRUNCATE shows through those.
--
-- One call reads up to 1,000 ticks: thousands in a row can have no record at all, after a long
-- transaction that kept inserting, and each costs two queries.
--
-- Each row passes through one variable of the returned type, as a whole: column by column it cost
-- half as much again. The casts make the columns' types those of the variable; without them each
-- row would be converted.
--
-- Its queries are planned once in a session: left to itself the server plans them anew in each
-- call, for all segments, which costs as much as reading a tick. One plan must then fit segments of
-- any size, also those that were empty when it was made, so it may only go by the indexes.
CREATE OR REPLACE FUNCTION {schema}.{outbox_read}(
    after_stamp bigint, after_seq bigint, max_rows integer, max_bytes bigint
) RETURNS SETOF {schema}.feed_row LANGUAGE plpgsql VOLATILE SET jit = off
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off
{text_settings}
SET search_path = pg_catalog, pg_temp SET row_security = {row_security} AS $body$
DECLARE
    r     {schema}.feed_row;
    p     {schema}.{outbox_tick}%ROWTYPE;
    t     {schema}.{outbox_tick}%ROWTYPE;
    ended pg_catalog.xid8[];
    ticks integer := 0;
    rows  integer := 0;
    bytes bigint := 0;
    place bigint;
    base  bigint;
    stamp bigint;
    seq   bigint;
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'reading the feed needs a READ COMMITTED transaction, but this one is %',
            upper(current_setting('transaction_isolation'))
            USING ERRCODE = 'invalid_transaction_state',
                HINT = 'Use READ COMMITTED. The feed does not need a stricter isolation level.';
    END IF;
    -- Adopted tables check row security here.
    IF row_security_active(format('%I.%I', {schema_text}, {outbox_text})) THEN
        RAISE EXCEPTION USING ERRCODE = 'PR010', MESSAGE = format('row security on one of'
            ' Postrider''s tables can hide rows from role %1$I; give that role BYPASSRLS, or run'
            ' ALTER TABLE %2$I.%3$I DISABLE ROW LEVEL SECURITY', current_user, {schema_text},
            {outbox_text});
    END IF;
    p := {schema}.{outbox_place}(after_stamp, after_seq);
    base := p.stamp;
    place := after_seq;
    IF after_seq = 0 OR after_seq >= p.seq_hi AND after_stamp = p.stamp THEN
        -- At the end of a tick: the next one begins.
        place := 0;
    END IF;
    LOOP
        SELECT * INTO t FROM {schema}.{outbox_tick} AS n
            WHERE n.stamp > p.stamp ORDER BY n.stamp LIMIT 1;
        EXIT WHEN NOT FOUND;
        stamp := t.stamp;
        seq := t.seq_hi;
        r := ROW(stamp, seq, t.generation, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL);
        RETURN NEXT r;
        -- Late ones first: all of them have a smaller seq than the others.
        -- At an anchor all have ended, and their ids are those of p's cluster.
        ended := {schema}.{outbox_ended}(p, CASE WHEN t.anchor
            THEN '9223372036854775807:9223372036854775807:' ELSE t.snap END);
        IF ended IS NOT NULL THEN
            FOR r IN
                SELECT t.stamp, l.seq, NULL::integer,
                    (date_part('epoch', l.created_at) * 1000000)::bigint / 1000, l.id, l.key::text,
                    l.topic::text, l.type::text, l.content_type::text, l.headers::text,
                    {payload_out}::bytea
                FROM unnest(ended) AS e (x)
                CROSS JOIN LATERAL (SELECT * FROM {schema}.{outbox} o
                    WHERE (o.xid, o.seq) > (e.x, greatest(place,
                            CASE WHEN t.anchor THEN p.floor ELSE t.floor END))
                        AND (o.xid, o.seq) <= (e.x, p.seq_lo)
                    ORDER BY o.xid, o.seq LIMIT max_rows - rows) AS l
                ORDER BY l.seq LIMIT max_rows - rows
            LOOP
                RETURN NEXT r;
                rows := rows + 1;
                bytes := bytes + {record_bytes} + coalesce(octet_length(r.payload), 0)
                    + coalesce(octet_length(r.headers), 0);
                EXIT WHEN bytes >= max_bytes;
            END LOOP;
            IF FOUND THEN seq := r.seq; END IF;
        END IF;
        IF rows >= max_rows OR bytes >= max_bytes THEN EXIT; END IF;
        FOR r IN
            SELECT t.stamp, l.seq, NULL::integer,
                (date_part('epoch', l.created_at) * 1000000)::bigint / 1000, l.id, l.key::text,
                l.topic::text, l.type::text, l.content_type::text, l.headers::text,
                {payload_out}::bytea
            FROM {schema}.{outbox} AS l
            WHERE l.seq > greatest(place, p.seq_lo) AND l.seq <= t.seq_hi
                AND CASE WHEN t.anchor
                    THEN l.seq > p.seq_hi OR NOT pg_visible_in_snapshot(l.xid, p.snap)
                    ELSE pg_visible_in_snapshot(l.xid, t.snap)
                        AND NOT pg_visible_in_snapshot(l.xid, p.snap) END
            ORDER BY l.seq LIMIT max_rows - rows
        LOOP
            RETURN NEXT r;
            rows := rows + 1;
            bytes := bytes + {record_bytes} + coalesce(octet_length(r.payload), 0)
                + coalesce(octet_length(r.headers), 0);
            EXIT WHEN bytes >= max_bytes;
        END LOOP;
        IF FOUND THEN seq := r.seq; END IF;
        IF rows >= max_rows OR bytes >= max_bytes THEN EXIT; END IF;
        -- All of tick t was read.
        seq := t.seq_hi;
        place := 0;
        p := t;
        ticks := ticks + 1;
        EXIT WHEN ticks >= 1000;
    END LOOP;
    IF NOT EXISTS (SELECT FROM {schema}.{outbox_tick} AS b WHERE b.stamp = base) THEN
        -- The start means the oldest that is kept, so there it is only to be read again.
        RAISE EXCEPTION 'position % is now below the retention horizon: its events were deleted'
            ' during the read',
            {schema}.position_text(after_stamp, after_seq)
            USING ERRCODE = CASE WHEN after_stamp = 0 AND after_seq = 0
                THEN 'serialization_failure' ELSE 'PR003' END;
    END IF;
    -- Adopted tables compare their keys here.
    IF stamp IS NULL THEN
        stamp := p.stamp;
        seq := p.seq_hi;
    END IF;
    r := ROW(stamp, seq, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL);
    RETURN NEXT r;
END
$body$;

-- The payload of one row, with the same text as in a read. For payloads that are sent in pieces.
CREATE OR REPLACE FUNCTION {schema}.{outbox_payload}(seq bigint, id uuid) RETURNS bytea
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp {text_settings}
SET row_security = {row_security} AS $body$
    SELECT {payload_out}::bytea FROM {schema}.{outbox} AS l
    WHERE l.seq = $1 AND l.id IS NOT DISTINCT FROM $2
$body$;

-- The tick after which a place reads on, once the place is known to be one: the tick before the one
-- it lies within, or the one it ends. Refuses a place beyond the head (PR001), one that names no
-- tick and is no time (PR002), and one below the retention horizon (PR003).
CREATE OR REPLACE FUNCTION {schema}.{outbox_place}(after_stamp bigint, after_seq bigint)
RETURNS {schema}.{outbox_tick} LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    named  {schema}.{outbox_tick}%ROWTYPE;
    oldest {schema}.{outbox_tick}%ROWTYPE;
    newest {schema}.{outbox_tick}%ROWTYPE;
    now_ms bigint := floor(extract(epoch FROM clock_timestamp()) * 1000);
BEGIN
    IF after_seq <> 0 THEN
        SELECT * INTO named FROM {schema}.{outbox_tick} AS t WHERE t.stamp = after_stamp;
        IF FOUND AND after_seq = named.seq_hi THEN
            RETURN named;
        END IF;
        IF FOUND AND after_seq < named.seq_hi THEN
            SELECT * INTO oldest FROM {schema}.{outbox_tick} AS t
                WHERE t.stamp < after_stamp ORDER BY t.stamp DESC LIMIT 1;
            IF FOUND THEN
                RETURN oldest;
            END IF;
        END IF;
    END IF;
    SELECT * INTO STRICT oldest FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    IF after_stamp = 0 AND after_seq = 0 THEN
        RETURN oldest;
    END IF;
    SELECT * INTO STRICT newest FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    IF after_stamp > (CASE WHEN after_seq = 0 THEN greatest(newest.stamp, now_ms << 16)
            ELSE newest.stamp END)
    THEN
        RAISE EXCEPTION 'position % is beyond the head of the feed, which is at %',
            {schema}.position_text(after_stamp, after_seq),
            {schema}.position_text(newest.stamp, newest.seq_hi)
            USING ERRCODE = 'PR001', HINT = 'The position comes from another database, or this'
                ' database was restored to an earlier state.';
    END IF;
    -- A time that equals the oldest tick's would be before its records.
    IF after_stamp <= oldest.stamp THEN
        IF after_seq = 0 AND oldest.seq_hi = 0 THEN
            -- Before the outbox was made, and nothing was ever deleted.
            RETURN oldest;
        END IF;
        RAISE EXCEPTION 'position % lies below the retention horizon %',
            {schema}.position_text(after_stamp, after_seq),
            {schema}.position_text(oldest.stamp, oldest.seq_hi)
            USING ERRCODE = 'PR003', HINT = 'The events at this position were deleted. Start at'
                ' the oldest event.';
    END IF;
    IF after_seq <> 0 AND (named.stamp IS NULL OR after_seq > named.seq_hi) THEN
        RAISE EXCEPTION 'position % does not match an event of this outbox, and is not a time',
            {schema}.position_text(after_stamp, after_seq)
            USING ERRCODE = 'PR002', HINT = 'Pass a position that was read from this outbox, or a'
                ' time.';
    END IF;
    SELECT * INTO named FROM {schema}.{outbox_tick} AS t
        WHERE t.stamp < after_stamp ORDER BY t.stamp DESC LIMIT 1;
    IF NOT FOUND THEN
        RETURN oldest;
    END IF;
    RETURN named;
END
$body$;

-- Raises the number of partitions to a multiple of the present one, from the next tick on: ticks
-- made so far keep theirs. No writer is involved, because the reader computes a key's partition.
-- Waits for a tick under way, and holds the next one back until it has committed.
CREATE OR REPLACE FUNCTION {schema}.{outbox_raise}(count integer) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    old {schema}.generation%ROWTYPE;
BEGIN
    LOCK TABLE {schema}.{outbox_tick_lock} IN SHARE UPDATE EXCLUSIVE MODE;
    SELECT * INTO STRICT old FROM {schema}.generation AS g
        WHERE g.outbox = {outbox_text} ORDER BY g.number DESC LIMIT 1;
    IF count <= old.partitions OR count % old.partitions <> 0 OR count > 65536 THEN
        RAISE EXCEPTION 'cannot change the number of partitions from % to %; use a larger'
            ' multiple of %, at most 65536', old.partitions, count, old.partitions
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    INSERT INTO {schema}.generation (outbox, number, partitions, after_stamp)
    SELECT old.outbox, old.number + 1, count, max(t.stamp) FROM {schema}.{outbox_tick} AS t;
    PERFORM {schema}.save_setup();
END
$body$;
