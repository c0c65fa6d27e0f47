-- Functions that all outboxes use for events that are scheduled for a later time.

-- Returns the actual name of one of Postrider's tables or sequences. That is `usual`, unless the
-- application already had an object of that name, in which case Postrider's has a suffix.
CREATE OR REPLACE FUNCTION {schema}.find_own_relation(usual text) RETURNS text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce((SELECT c.relname::text FROM pg_class AS c
        WHERE c.relname = (usual || '$pr')::name
            AND c.relnamespace = to_regnamespace({schema_ident_text})), usual)
$body$;

-- Locks an event key until commit, waiting up to `ms` milliseconds, and returns whether it did.
-- Each call takes an advisory lock, so too many calls would fill the server's lock table.
CREATE OR REPLACE FUNCTION {schema}.lock_key_within(class integer, key text, ms integer)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET lock_timeout = '1ms' AS $body$
BEGIN
    IF ms > 0 THEN
        PERFORM set_config('lock_timeout', ms::text, true);
        PERFORM pg_advisory_xact_lock(class, hashtext(key COLLATE "C"));
    ELSIF NOT pg_try_advisory_xact_lock(class, hashtext(key COLLATE "C")) THEN
        RETURN false;
    END IF;
    -- A large transaction locks its keys through rows instead of advisory locks. While one is open,
    -- take that kind of lock too (see outbox/shared/key_locks.sql).
    IF NOT {schema}.is_spill_flag_down(class) THEN
        PERFORM {schema}.lock_key_hashes(ARRAY[hashtextextended(key COLLATE "C", class)]);
    END IF;
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    RETURN false;
END
$body$;
