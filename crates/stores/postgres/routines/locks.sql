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

-- Fails a tick that an upgrade has overtaken, with an error that callers retry.
CREATE OR REPLACE FUNCTION {schema}.refuse_outdated_tick() RETURNS xid8
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RAISE EXCEPTION 'the outbox was upgraded during this tick; call tick again'
        USING ERRCODE = 'serialization_failure';
END
$body$;
