-- Functions for taking locks and for reporting who holds them. Background work is serialized by
-- locking empty tables, because any role could block it by taking an advisory lock.

-- Makes the server end this session if the current transaction stays idle for longer than `most`,
-- so that a dead client cannot keep its locks. A shorter existing timeout is kept.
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

-- Locks a table of this schema until the transaction ends, or returns false if it is already
-- locked.
--
-- SHARE UPDATE EXCLUSIVE conflicts with itself and assigns no transaction id. It does not conflict
-- with ROW EXCLUSIVE, which a role can take without any privilege, for example by PREPARE.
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

-- Describes a lock's holder for an error message, and says how to end it. `pid` is NULL for a
-- prepared transaction.
CREATE OR REPLACE FUNCTION {schema}.describe_holder(pid integer) RETURNS text
LANGUAGE sql STABLE
RETURN CASE WHEN pid IS NULL
    THEN 'a prepared transaction; find it in pg_prepared_xacts and end it with ROLLBACK PREPARED'
    ELSE format('process %1$s of role %2$s; end it with SELECT pg_terminate_backend(%1$s)', pid,
        (SELECT to_json(pg_get_userbyid(a.usesysid)) FROM pg_stat_get_activity(pid) AS a)) END;

-- Takes the advisory lock of an event key, waiting up to lock_timeout, or 30 s if that is not set.
-- The timeout error names the holder, because any role can take such a lock. A holder that is
-- itself blocked is not named, because it may only be queuing for the same key.
CREATE OR REPLACE FUNCTION {schema}.wait_for_key(class integer, lock integer) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    old_timeout pg_catalog.text := current_setting('lock_timeout');
    -- Results are assigned to this variable because an assignment is faster than PERFORM, and other
    -- writers of the key may be waiting.
    unused      pg_catalog.text :=
        set_config('lock_timeout', coalesce(nullif(old_timeout, '0'), '30s'), true);
BEGIN
    unused := CASE WHEN pg_advisory_xact_lock(class, lock) IS NOT NULL
        THEN set_config('lock_timeout', old_timeout, true) END;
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

-- Raises an error that callers retry. lock_tables.sql makes it the default of the column
-- NAME_tick.own. Only version 12 inserts ticks without a value for that column, so this stops a
-- call of that version that is still running after an upgrade.
CREATE OR REPLACE FUNCTION {schema}.refuse_outdated_tick() RETURNS xid8
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RAISE EXCEPTION 'the outbox was upgraded during this tick; call tick again'
        USING ERRCODE = 'serialization_failure';
END
$body$;
