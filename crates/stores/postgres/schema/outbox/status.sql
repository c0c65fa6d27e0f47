-- Checks with which `postrider status` finds rows of one outbox that readers would never reach.

-- Returns a message with a remedy if the sequence was set back or is behind the rows, or else NULL.
CREATE OR REPLACE FUNCTION {schema}.{outbox_problem}() RETURNS text
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
DECLARE
    newest_tick {schema}.{outbox_tick}%ROWTYPE;
    max_seq     bigint;
    last_seq    bigint;
BEGIN
    SELECT * INTO STRICT newest_tick FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    PERFORM {schema}.{outbox_audit}(newest_tick);
    -- Read the rows before the sequence. In the other order, an append between the two reads would
    -- look like a row beyond the sequence's value.
    SELECT max(l.seq) INTO max_seq FROM {schema}.{outbox} AS l;
    last_seq := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    IF max_seq > last_seq AND NOT {schema}.is_log_only({outbox_text}) THEN
        RETURN format('outbox "%1$s" has rows up to number %2$s, but its sequence is at %3$s, and'
            ' the feed reads no further; run SELECT %4$I.renumber(%1$L)',
            {outbox_text}, max_seq, last_seq,
            {schema_text});
    END IF;
    RETURN NULL;
EXCEPTION WHEN SQLSTATE 'PR006' THEN
    RETURN SQLERRM;
END
$body$;

-- Estimates how many rows stay unreadable until the sequence is repaired. Returns 0 if NAME_problem
-- finds nothing wrong.
CREATE OR REPLACE FUNCTION {schema}.{outbox_unaccounted}() RETURNS bigint
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
DECLARE
    newest_tick {schema}.{outbox_tick}%ROWTYPE;
    last_seq    bigint;
BEGIN
    SELECT * INTO STRICT newest_tick FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    last_seq := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    RETURN CASE WHEN {schema}.{outbox_problem}() IS NULL THEN 0
        ELSE {schema}.count_misnumbered({outbox_text}, newest_tick.seq_hi, last_seq,
            newest_tick.own) END;
END
$body$;
