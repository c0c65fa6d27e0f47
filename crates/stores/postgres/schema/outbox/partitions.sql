-- Raises the number of feed partitions of one outbox or adopted table. These are not table
-- partitions: readers compute an event's feed partition from its key, so that relays can share
-- work.

-- Sets the number of feed partitions to `count`, a multiple of the current number. It applies from
-- the next tick (stored snapshot) on; older events keep their partitions. The lock keeps ticks from
-- being created until the change commits. Writers are not blocked.
CREATE OR REPLACE FUNCTION {schema}.{outbox_raise}(count integer) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    latest {schema}.generation%ROWTYPE;
BEGIN
    LOCK TABLE {schema}.{outbox_tick_lock} IN SHARE UPDATE EXCLUSIVE MODE;
    SELECT * INTO STRICT latest FROM {schema}.generation AS g
        WHERE g.outbox = {outbox_text} ORDER BY g.number DESC LIMIT 1;
    IF count <= latest.partitions OR count % latest.partitions <> 0 OR count > 65536 THEN
        RAISE EXCEPTION 'cannot change the number of partitions from % to %; use a larger'
            ' multiple of %, at most 65536', latest.partitions, count, latest.partitions
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    INSERT INTO {schema}.generation (outbox, number, partitions, after_stamp)
    SELECT latest.outbox, latest.number + 1, count, max(t.stamp) FROM {schema}.{outbox_tick} AS t;
    PERFORM {schema}.save_setup();
END
$body$;
