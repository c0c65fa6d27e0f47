-- Detects and repairs the effects of copying an outbox by a dump or by logical replication.
--
-- A copy keeps the transaction ids stored in our columns, but gives each row a new xmin. This also
-- applies to ticks: the stored snapshots, whose column `own` holds their creator's transaction id.
-- Invariant: a tick's snapshot is compared with new transaction ids only if its xmin equals `own`.
-- The system identifier alone would not reveal a copy, because cloned clusters share it.
--
-- A copy or TRUNCATE can also reset sequences. Invariant: appends still work, but a reused sequence
-- value stops delivery with error PR006, so that no event is skipped.

-- Lists up to `most` rows that the application appended after the restoring transaction `since`,
-- with their tableoid (`leaf`) and ctid (`place`). A restored row may store a recent transaction id
-- by chance. It is left out if an adjacent row has the same xmin but another stored id.
CREATE OR REPLACE FUNCTION {schema}.list_new_rows(outbox text, since xid, most bigint)
RETURNS TABLE (leaf oid, place tid, seq bigint)
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET jit = off AS $body$
BEGIN
    RETURN QUERY EXECUTE format('SELECT o.tableoid, o.ctid, o.seq FROM %1$s AS o'
        ' WHERE o.xid > $1 AND o.xid < pg_snapshot_xmax(pg_current_snapshot())'
        ' AND %2$I.widen_xid(o.xmin) >= o.xid AND NOT EXISTS (SELECT FROM %1$s AS b'
        ' WHERE b.seq = o.seq - 1 AND b.xmin = o.xmin AND b.xid <> o.xid UNION ALL'
        ' SELECT FROM %1$s AS b WHERE b.seq = o.seq + 1 AND b.xmin = o.xmin'
        ' AND b.xid <> o.xid) ORDER BY o.xid, o.seq LIMIT $2',
        {schema}.find_outbox_rows(outbox), {schema_text})
        USING {schema}.widen_xid(since), most;
END
$body$;

-- Returns whether a restored outbox's sequence is behind the values already used, or was behind
-- when the first new row was appended. `head` is the sequence value stored in the newest tick, and
-- `since` is the transaction that restored that tick.
CREATE OR REPLACE FUNCTION {schema}.is_copy_misnumbered(outbox text, head bigint, since xid)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    numbering     pg_catalog.record := {schema}.find_numbering(outbox);
    first_new_seq bigint :=
        (SELECT min(r.seq) FROM {schema}.list_new_rows(outbox, since, 100) AS r);
    max_seq       bigint;
    has_overlap   boolean;
BEGIN
    EXECUTE format('SELECT (SELECT max(o.seq) FROM %1$s AS o WHERE o.seq < 1::bigint << 62),'
        ' EXISTS (SELECT FROM (SELECT o.xmin AS version, o.xid FROM %1$s AS o'
        ' WHERE o.seq >= $1 ORDER BY o.seq LIMIT 10000) AS o'
        ' WHERE o.xid <= $2 OR %2$I.widen_xid(o.version) < o.xid)',
        {schema}.find_outbox_rows(outbox), {schema_text})
        INTO max_seq, has_overlap USING first_new_seq, {schema}.widen_xid(since);
    RETURN greatest(max_seq, head) > coalesce(pg_sequence_last_value(numbering.sequence), 0)
        OR has_overlap OR coalesce(first_new_seq <= head, false);
END
$body$;

-- Sets the two sequences of an outbox if a restore has left them without a value: NAME_seq, which
-- numbers the events, and NAME_segment, which selects the table partition for new rows. Appends
-- call it while NAME_seq has no value. It releases its locks before it returns.
CREATE OR REPLACE FUNCTION {schema}.resume_sequences(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    event_sequence   pg_catalog.regclass := format('%I.%I', {schema_text}, outbox || '_seq');
    segment_sequence pg_catalog.regclass := format('%I.%I', {schema_text}, outbox || '_segment');
    tick_seq_hi      bigint;
    is_local_tick    boolean;
    max_seq          bigint;
BEGIN
    EXECUTE format('SELECT t.seq_hi, t.xmin = t.own::xid AS is_own FROM %I.%I AS t'
        ' ORDER BY t.stamp DESC LIMIT 1', {schema_text}, outbox || '_tick')
        INTO tick_seq_hi, is_local_tick;
    -- If the newest tick was created here and saw the sequence in use, there was no restore:
    -- someone restarted the sequence. Leave it unchanged, so that NAME_audit reports that.
    IF (is_local_tick AND tick_seq_hi > 0) IS NOT TRUE THEN
        EXECUTE format('SELECT greatest(max(o.seq), $1) FROM %I.%I AS o', {schema_text}, outbox)
            INTO max_seq USING tick_seq_hi;
    END IF;
    IF max_seq > 0 OR pg_sequence_last_value(segment_sequence) IS NULL THEN
        -- Without this lock, a second writer could set the sequence back after the first used it.
        EXECUTE format('LOCK TABLE %I.%I IN SHARE UPDATE EXCLUSIVE MODE', {schema_text},
            outbox || '_prune_lock');
        PERFORM setval(segment_sequence, 15) WHERE pg_sequence_last_value(segment_sequence) IS NULL;
        PERFORM setval(event_sequence, max_seq)
            WHERE max_seq > 0 AND pg_sequence_last_value(event_sequence) IS NULL;
    END IF;
    -- Roll this block back to release its locks. A rollback does not undo setval.
    RAISE SQLSTATE 'PR000';
EXCEPTION WHEN SQLSTATE 'PR000' THEN
    NULL;
END
$body$;

-- Advances the sequences of the tables dead_letter and document past the values in their rows, and
-- returns whether any was behind. It blocks a table's writers only if its sequence is behind.
CREATE OR REPLACE FUNCTION {schema}.resume_shared_sequences() RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET lock_timeout = '500ms' AS $body$
DECLARE
    counter      pg_catalog.record;
    max_value    bigint;
    has_advanced boolean := false;
BEGIN
    FOR counter IN SELECT format('%I.%I', {schema_text}, v.name) AS source, v.number,
            format('%I.%I', {schema_text}, v.sequence)::regclass AS sequence
        FROM (VALUES ('dead_letter', 'number', 'dead_letter_number_seq'),
            ('document', 'number', 'document_number_seq'),
            ('document', 'version', 'document_version')) AS v (name, number, sequence)
        WHERE v.name = 'dead_letter' OR {schema}.has_all_features()
    LOOP
        -- document.version has no index, so finding its maximum is slow. Skip it if its sequence
        -- has a value and no other sequence was behind: a copy leaves them behind together.
        CONTINUE WHEN counter.number = 'version' AND NOT has_advanced
            AND pg_sequence_last_value(counter.sequence) IS NOT NULL;
        EXECUTE format('SELECT max(o.%s) FROM %s AS o', counter.number, counter.source)
            INTO max_value;
        IF max_value > coalesce(pg_sequence_last_value(counter.sequence), 0) THEN
            EXECUTE format('LOCK TABLE %s IN SHARE MODE', counter.source);
            PERFORM setval(counter.sequence,
                greatest(max_value, pg_sequence_last_value(counter.sequence)));
            has_advanced := true;
        END IF;
    END LOOP;
    RETURN has_advanced;
END
$body$;

-- Prepares a restored outbox for its first new tick. It fails while the table has no index, because
-- a restore creates indexes after loading the rows. An earlier tick would skip rows still to come.
CREATE OR REPLACE FUNCTION {schema}.prepare_copy(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    numbering pg_catalog.record := {schema}.find_numbering(outbox);
BEGIN
    IF NOT EXISTS (SELECT FROM pg_index AS i WHERE i.indrelid = numbering.source AND i.indisvalid)
    THEN
        RAISE EXCEPTION 'outbox "%" has no index yet; wait until the restore has finished', outbox
            USING ERRCODE = 'PR007';
    END IF;
    IF numbering.xid = 'xid' THEN
        PERFORM {schema}.resume_sequences(outbox);
    END IF;
END
$body$;
