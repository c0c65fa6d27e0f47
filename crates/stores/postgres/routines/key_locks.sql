-- Locks the keys of an outbox until the transaction ends, however many they are. `class` is the
-- outbox's number for advisory locks.
--
-- A transaction's first 16 keys are advisory locks, which fit in its share of the server's lock
-- table. Then it spills: it raises a flag, and from then on locks each key's row in key_lock. While
-- the flag is up, all others take both kinds of lock.
--
-- Invariant: two transactions with one key meet at a lock. A writer looks at the flag after it has
-- the advisory lock. If the flag was down, a transaction that spills later finds that lock in
-- pg_locks, and takes it for that key.
--
-- The transaction's state is one local setting, so a rollback to a savepoint undoes it together
-- with the locks. It is a dot for each advisory lock. Or it begins with "spilled", and lists the
-- advisory locks that others held then. Or it says that the whole outbox is locked.
--
-- The functions with a RETURN body are inlined, and their constants are computed once in a session.

CREATE OR REPLACE FUNCTION {schema}.name_lock_setting(part text, class integer) RETURNS text
LANGUAGE sql IMMUTABLE RETURN 'postrider.' || part || '_' || to_hex(class);

-- The flag is a shared advisory lock with this number.
CREATE OR REPLACE FUNCTION {schema}.spill_flag(class integer) RETURNS bigint
LANGUAGE sql IMMUTABLE RETURN class::bigint << 32 | 16;

-- Whether no other transaction has spilled. Two calls at one moment can give a harmless false.
-- The server takes no cancel request between the two calls, so the lock cannot stay behind.
CREATE OR REPLACE FUNCTION {schema}.is_spill_flag_down(class integer) RETURNS boolean
LANGUAGE sql VOLATILE
RETURN CASE WHEN pg_try_advisory_lock({schema}.spill_flag(class))
    THEN pg_advisory_unlock({schema}.spill_flag(class)) ELSE false END;

-- Whether the key that was just counted is one too many. Each other state is longer than 16 dots.
CREATE OR REPLACE FUNCTION {schema}.has_many_keys(class integer) RETURNS boolean
LANGUAGE sql VOLATILE
RETURN octet_length(current_setting({schema}.name_lock_setting('locks', class), true)) > 16
    IS TRUE;

-- Counts a key, and handles the usual case of lock_key in one expression. After false, call that.
CREATE OR REPLACE FUNCTION {schema}.try_lock_key(class integer, key text) RETURNS boolean
LANGUAGE sql VOLATILE
RETURN CASE WHEN octet_length(set_config({schema}.name_lock_setting('locks', class),
        coalesce(current_setting({schema}.name_lock_setting('locks', class), true), '') || '.',
        true)) > 16 THEN false
    WHEN pg_try_advisory_xact_lock(class, hashtext(key COLLATE "C"))
        THEN {schema}.is_spill_flag_down(class)
    ELSE false END;

-- Raises the flag, and then notes the locks of others. It never waits: if the flag cannot be had,
-- the next key tries again.
CREATE OR REPLACE FUNCTION {schema}.spill_key_locks(class integer) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    FOR attempt IN 1..100 LOOP
        CONTINUE WHEN NOT pg_try_advisory_xact_lock_shared({schema}.spill_flag(class));
        PERFORM set_config({schema}.name_lock_setting('locks', class),
            concat('spilled; others hold ', string_agg(to_hex(l.objid::bigint) || ' ', '')), true)
        FROM pg_locks AS l JOIN pg_database AS d ON d.oid = l.database
        WHERE d.datname = current_database() AND l.locktype = 'advisory'
            AND (l.classid, l.objsubid) = (class::oid, 2)
            AND l.pid IS DISTINCT FROM pg_backend_pid();
        RETURN;
    END LOOP;
END
$body$;

-- Locks a key's row in key_lock, and adds it if there is none. Locking writes no new version of
-- the row, so a busy key costs the same whatever snapshots are open. The wait is bounded as in
-- wait_for_key.
CREATE OR REPLACE FUNCTION {schema}.lock_key_by_index(class integer, key text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    before pg_catalog.text := current_setting('lock_timeout');
    unused pg_catalog.text :=
        set_config('lock_timeout', coalesce(nullif(before, '0'), '30s'), true);
BEGIN
    -- With 32 bits, two loads of 100,000 different keys would wait for each other.
    INSERT INTO {schema}.key_lock SELECT hashtextextended(key COLLATE "C", class)
        WHERE key IS NOT NULL
        ON CONFLICT (hash) DO UPDATE SET hash = excluded.hash WHERE false;
    unused := set_config('lock_timeout', before, true);
END
$body$;

-- Locks a key that try_lock_key has counted. Only older callers pass false for `may_spill`.
CREATE OR REPLACE FUNCTION {schema}.lock_key(class integer, key text, may_spill boolean)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    lock    integer := hashtext(key COLLATE "C");
    setting pg_catalog.text := {schema}.name_lock_setting('locks', class);
    state   pg_catalog.text := coalesce(current_setting(setting, true), '');
BEGIN
    -- A transaction that was open during the upgrade to version 21 may have 'spilled' or 'all'.
    IF NOT starts_with(state, '.') AND NOT starts_with(state, 'spilled.') THEN
        -- Only advisory locks are counted.
        state := set_config(setting, rtrim(state, '.'), true);
    ELSIF may_spill AND {schema}.has_many_keys(class) THEN
        PERFORM {schema}.spill_key_locks(class);
        state := current_setting(setting);
    END IF;
    IF starts_with(state, 'spilled;') THEN
        IF strpos(state, ' ' || to_hex(lock) || ' ') > 0 THEN
            PERFORM {schema}.wait_for_key(class, lock);
        END IF;
        PERFORM {schema}.lock_key_by_index(class, key);
    ELSIF state NOT IN ('the whole outbox is locked', 'all') THEN
        IF NOT pg_try_advisory_xact_lock(class, lock) THEN
            PERFORM {schema}.wait_for_key(class, lock);
        END IF;
        IF NOT {schema}.is_spill_flag_down(class) THEN
            PERFORM {schema}.lock_key_by_index(class, key);
        END IF;
    END IF;
END
$body$;

-- Locks a key if that takes at most `ms` milliseconds. It never spills, so call it for few keys.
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
    IF NOT {schema}.is_spill_flag_down(class) THEN
        PERFORM {schema}.lock_key_by_index(class, key);
    END IF;
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    RETURN false;
END
$body$;
