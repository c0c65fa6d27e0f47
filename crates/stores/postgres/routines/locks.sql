-- Locks that only this schema's functions can take. Any role can take any advisory lock, so ticks
-- and retention lock empty tables instead.

-- Makes the server end this session if the current transaction stays idle for longer than this.
-- Keeps a shorter limit that the session already has.
CREATE OR REPLACE FUNCTION {schema}.limit_idle_time(most interval) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF current_setting('idle_in_transaction_session_timeout')::interval NOT BETWEEN '1ms' AND most
    THEN
        PERFORM set_config('idle_in_transaction_session_timeout',
            (extract(epoch FROM most) * 1000)::integer::text, true);
    END IF;
END
$body$;

-- Locks a table of this schema until the transaction ends; false if another transaction has it.
--
-- The mode conflicts with itself and draws no transaction id. It does not conflict with ROW
-- EXCLUSIVE, which a role can hold without any right on the table, for example by PREPARE.
CREATE OR REPLACE FUNCTION {schema}.try_lock(name text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    EXECUTE format('LOCK TABLE %I.%I IN SHARE UPDATE EXCLUSIVE MODE NOWAIT', {schema_text}, name);
    PERFORM {schema}.limit_idle_time(interval '5 seconds');
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    RETURN false;
END
$body$;

-- Names the holder of a lock, with the statement that ends it. A prepared transaction has no pid.
CREATE OR REPLACE FUNCTION {schema}.describe_holder(pid integer) RETURNS text
LANGUAGE sql STABLE
RETURN CASE WHEN pid IS NULL
    THEN 'a prepared transaction; find it in pg_prepared_xacts and end it with ROLLBACK PREPARED'
    ELSE format('process %1$s of role %2$s; end it with SELECT pg_terminate_backend(%1$s)', pid,
        (SELECT to_json(pg_get_userbyid(a.usesysid)) FROM pg_stat_get_activity(pid) AS a)) END;

-- Waits for the advisory lock of a key: for the session's lock_timeout, or 30 s if it has none.
-- The error names the holder, because any role can take such a lock. It names nobody who waits for
-- a lock too: that session may only be next in line for the key.
CREATE OR REPLACE FUNCTION {schema}.wait_for_key(class integer, lock integer) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    before pg_catalog.text := current_setting('lock_timeout');
    -- Assignments, because PERFORM would run the executor while other writers of the key wait.
    unused pg_catalog.text :=
        set_config('lock_timeout', coalesce(nullif(before, '0'), '30s'), true);
BEGIN
    unused := CASE WHEN pg_advisory_xact_lock(class, lock) IS NOT NULL
        THEN set_config('lock_timeout', before, true) END;
EXCEPTION WHEN lock_not_available THEN
    RAISE EXCEPTION 'the key of the event is locked by % [append.locked]', coalesce((
        SELECT {schema}.describe_holder(l.pid) FROM pg_locks AS l
        JOIN pg_database AS d ON d.oid = l.database AND d.datname = current_database()
        WHERE l.locktype = 'advisory' AND l.granted
            AND (l.classid, l.objid, l.objsubid) = (class::oid, lock::oid, 2)
            AND coalesce(pg_blocking_pids(l.pid), '{}') = '{}'
        LIMIT 1), 'another transaction') USING ERRCODE = 'lock_not_available';
END
$body$;

-- Fails a tick that an upgrade has overtaken, with an error that callers retry.
CREATE OR REPLACE FUNCTION {schema}.refuse_outdated_tick() RETURNS xid8
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RAISE EXCEPTION 'the outbox was upgraded during this tick; call tick again'
        USING ERRCODE = 'serialization_failure';
END
$body$;
