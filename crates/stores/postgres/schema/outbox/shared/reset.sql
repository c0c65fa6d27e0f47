-- Deletes the events of a test database between tests.
--
-- Invariant: only the database's name can permit this. A confirming argument would also be passed
-- by tests pointed at production by mistake, and a stored flag could get there through a dump.

-- Deletes the schema's events, given ids, dead letters and inbox entries, and returns the number of
-- events. Documents and adopted tables keep their rows. Call it as the schema's owner. Relays may
-- keep running.
--
-- Errors: object_not_in_prerequisite_state (55000) unless the database's name has the word test,
-- tests, testing or testdb.
CREATE OR REPLACE FUNCTION {schema}.reset_for_tests() RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    outbox_name pg_catalog.text;
    deleted     bigint;
    total       bigint := 0;
BEGIN
    IF current_database() !~* '(^|[-_. 0-9])test(s|ing|db)?([-_. 0-9]|$)' THEN
        RAISE EXCEPTION 'nothing was deleted, because "%" is not named as a test database; run the'
            ' tests on one with a name such as shop_test [reset.refused]', current_database()
            USING ERRCODE = 'object_not_in_prerequisite_state';
    END IF;
    -- Delete the scheduled events first, so that none can move into an outbox after it is emptied.
    IF {schema}.has_all_features() THEN
        total := {schema}.hook_reset_for_tests();
    END IF;
    -- DELETE, unlike TRUNCATE, does not wait for readers. The sequences and the stored snapshots
    -- are kept, so the relays' checkpoints stay valid.
    FOR outbox_name IN SELECT o.outbox FROM {schema}.list_built_outboxes() AS o
        WHERE o.payload IS NOT NULL ORDER BY 1
    LOOP
        EXECUTE format('DELETE FROM %I.%I', {schema_text}, outbox_name);
        GET DIAGNOSTICS deleted = ROW_COUNT;
        total := total + deleted;
        EXECUTE format('DELETE FROM %I.%I', {schema_text}, outbox_name || '_given');
    END LOOP;
    DELETE FROM {schema}.dead_letter;
    -- The inbox can be installed without the other features.
    IF to_regclass({schema_ident_text} || '.inbox_cursor_of_a_consumer') IS NOT NULL THEN
        DELETE FROM {schema}.inbox;
        DELETE FROM {schema}.inbox_cursor;
    END IF;
    -- Invalidate the leases, so that running relays discard the events that they hold in memory.
    UPDATE {schema}.lease SET epoch = epoch + 1;
    RETURN total;
END
$body$;
