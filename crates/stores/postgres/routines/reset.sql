-- Emptying a test database.
--
-- Invariant: only the database's name permits it. An argument would follow the tests to the wrong
-- server, and a stored mark would follow a dump there.

-- Deletes the schema's events, given ids, dead letters and inbox entries, and returns the number of
-- events. Adopted tables keep their rows. Call it as the schema's owner. Relays may keep running.
--
-- Errors: object_not_in_prerequisite_state (55000) unless the database's name has the word test,
-- tests, testing or testdb.
CREATE OR REPLACE FUNCTION {schema}.reset_for_tests() RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    name    pg_catalog.text;
    deleted bigint;
    total   bigint := 0;
BEGIN
    IF current_database() !~* '(^|[-_. 0-9])test(s|ing|db)?([-_. 0-9]|$)' THEN
        RAISE EXCEPTION 'nothing was deleted, because "%" is not named as a test database; run the'
            ' tests on one with a name such as shop_test [reset.refused]', current_database()
            USING ERRCODE = 'object_not_in_prerequisite_state';
    END IF;
    -- Unlike TRUNCATE, this waits for no reader. Sequences and ticks go on, so checkpoints hold.
    FOR name IN SELECT o.outbox FROM {schema}.list_built_outboxes() AS o
        WHERE o.payload IS NOT NULL ORDER BY 1
    LOOP
        -- First, so that a move under way leaves no event behind.
        EXECUTE format('DELETE FROM %I.%I', {schema_text},
            {schema}.find_own_relation(name || '_later'));
        GET DIAGNOSTICS deleted = ROW_COUNT;
        total := total + deleted;
        EXECUTE format('DELETE FROM %I.%I', {schema_text}, name);
        GET DIAGNOSTICS deleted = ROW_COUNT;
        total := total + deleted;
        EXECUTE format('DELETE FROM %I.%I', {schema_text}, name || '_given');
    END LOOP;
    DELETE FROM {schema}.dead_letter;
    DELETE FROM {schema}.inbox;
    DELETE FROM {schema}.inbox_cursor;
    -- A running relay loses its leases, and with them the events that it has read.
    UPDATE {schema}.lease SET epoch = epoch + 1;
    RETURN total;
END
$body$;
