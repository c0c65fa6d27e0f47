-- Checks one adopted table, before it is read and for `postrider status`.

-- Raises PR010 if the table's columns no longer fit its mapping, or if row security can hide rows
-- in a session of the role `login`. Ticks, reads and retention call it first. Locking the view also
-- locks the table, so its columns and policies cannot change until the transaction ends.
CREATE OR REPLACE FUNCTION {schema}.{outbox_check}(login name, for_tick boolean) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' AND login IS NOT NULL THEN
        -- At a higher isolation level, the snapshot could miss a newly added policy or trigger.
        RAISE EXCEPTION 'outbox "%" needs a READ COMMITTED transaction', {outbox_text}
            USING ERRCODE = 'invalid_transaction_state';
    END IF;
    PERFORM {schema}.check_view_exists({outbox_text});
    LOCK TABLE {schema}.{outbox} IN ACCESS SHARE MODE;
    PERFORM {schema}.check_mapped_columns({outbox_text}, for_tick);
    PERFORM {schema}.check_row_security({outbox_text}, login);
    -- The callers run with row_security on, so a policy on Postrider's own tables would hide rows
    -- silently. Here it is off, so this query raises an error if such a policy applies.
    PERFORM FROM {schema}.{outbox_tick}, {schema}.{outbox_kept}, {schema}.generation,
        {schema}.adopted WHERE false;
END
$body$;

-- Checks the table's columns and row security with the rights of the role that adopted it. Every
-- caller except NAME_tick uses this form.
CREATE OR REPLACE FUNCTION {schema}.{outbox_check}(login name) RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
BEGIN
    PERFORM {schema}.{outbox_check}(login, false);
END
$body$;

-- Returns a message with a remedy if rows of the table would be skipped or get reused ids.
-- Otherwise returns NULL. `postrider status` shows the message.
CREATE OR REPLACE FUNCTION {schema}.{outbox_problem}() RETURNS text
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    newest_tick    {schema}.{outbox_tick}%ROWTYPE;
    highest_seq    bigint;
    sequence_value bigint;
BEGIN
    BEGIN
        PERFORM {schema}.{outbox_check}(session_user);
    EXCEPTION WHEN SQLSTATE 'PR010' OR undefined_table THEN
        -- The table is not safe to read. list_adopted_problems reports these errors.
        RETURN NULL;
    END;
    PERFORM {schema}.check_table_name({outbox_text}, {outbox_seq_text});
    SELECT * INTO STRICT newest_tick FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    PERFORM {schema}.{outbox_audit}(newest_tick);
    IF {schema}.is_log_only({outbox_text}) THEN
        RETURN coalesce({schema}.find_id_problem({outbox_text}),
            {schema}.find_reused_ids({outbox_text}));
    END IF;
    PERFORM {schema}.{outbox_check_kept}(newest_tick.seq_hi);
    -- Read the rows before the sequence. In the other order, a concurrent insert would look like a
    -- row above the sequence's value.
    SELECT max(l.seq) INTO highest_seq FROM {schema}.{outbox_rows} AS l;
    sequence_value := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    IF highest_seq > sequence_value THEN
        RETURN format('outbox "%s" has rows up to number %s, but its sequence is at %s, and the'
            ' feed reads no further; ', {outbox_text}, highest_seq, sequence_value)
            || CASE WHEN ({schema}.find_numbering({outbox_text})).xid IS NULL
                THEN format('stop the writers and run SELECT setval(%L, %s)', {outbox_seq_text},
                    highest_seq)
                ELSE format('run SELECT %I.renumber(%L)', {schema_text}, {outbox_text}) END;
    END IF;
    RETURN {schema}.find_reused_ids({outbox_text});
EXCEPTION WHEN SQLSTATE 'PR006' OR SQLSTATE 'PR010' THEN
    RETURN SQLERRM;
END
$body$;

-- Estimates how many rows cannot be delivered until an operator fixes a problem; 0 without one. If
-- the table is unreadable, the estimate is how far its sequence has advanced. If another table has
-- taken its name, the estimate comes from the server's statistics, because reading that table could
-- run an untrusted role's code.
CREATE OR REPLACE FUNCTION {schema}.{outbox_unaccounted}() RETURNS bigint
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    newest_tick    {schema}.{outbox_tick}%ROWTYPE;
    sequence_value bigint;
BEGIN
    BEGIN
        PERFORM {schema}.check_table_name({outbox_text}, {outbox_seq_text});
    EXCEPTION WHEN SQLSTATE 'PR010' THEN
        RETURN (SELECT coalesce(pg_stat_get_live_tuples(to_regclass(a.source)), 0)
            FROM {schema}.adopted AS a WHERE a.outbox = {outbox_text});
    END;
    SELECT * INTO STRICT newest_tick FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    sequence_value := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    BEGIN
        PERFORM {schema}.{outbox_check}(session_user);
    EXCEPTION WHEN SQLSTATE 'PR010' THEN
        RETURN CASE WHEN {schema}.is_log_only({outbox_text}) THEN 0
            ELSE greatest(sequence_value - newest_tick.seq_hi, 0) END;
    END;
    RETURN CASE WHEN {schema}.{outbox_problem}() IS NULL THEN 0
        ELSE {schema}.count_misnumbered({outbox_text}, newest_tick.seq_hi, sequence_value,
            newest_tick.own) END;
END
$body$;
