-- Locks the keys of an outbox until the transaction ends, however many they are. `class` is the
-- outbox's number for advisory locks.
--
-- A key's lock is an advisory lock. The server has room for only a few thousand of those, so a
-- transaction with many keys spills: it raises a flag, and from then on locks each key by an entry
-- in the index of key_lock. While the flag is up, all others take both kinds of lock. So nobody
-- waits for a key that is not its own.
--
-- Invariant: two transactions with one key meet at a lock. A writer looks at the flag after it has
-- the advisory lock. If the flag was down, a transaction that spills later finds that lock in
-- pg_locks, and takes it for that key.
--
-- The transaction's state is in local settings, so a rollback to a savepoint undoes it together
-- with the locks. Each name ends with the class:
--
-- - postrider.locks_: 'spilled', or 'all' once the whole outbox is locked.
-- - postrider.sample_: one in 64 of its keys. Counting all would slow down every append.
-- - postrider.held_: the advisory locks that others held when it spilled.
-- - postrider.recent_: its latest entries in key_lock.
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

-- The usual case of lock_key, as one expression. After false, call lock_key.
CREATE OR REPLACE FUNCTION {schema}.try_lock_key(class integer, key text) RETURNS boolean
LANGUAGE sql VOLATILE
RETURN CASE WHEN current_setting({schema}.name_lock_setting('locks', class), true) <> '' THEN false
    WHEN hashtext(key COLLATE "C") & 63 = 0 THEN false
    WHEN pg_try_advisory_xact_lock(class, hashtext(key COLLATE "C"))
        THEN {schema}.is_spill_flag_down(class)
    ELSE false END;

-- Whether this transaction has about 500 advisory locks: eight samples of nine characters.
CREATE OR REPLACE FUNCTION {schema}.has_many_keys(class integer) RETURNS boolean
LANGUAGE sql VOLATILE
RETURN octet_length(current_setting({schema}.name_lock_setting('sample', class), true)) >= 72
    IS TRUE;

-- Raises the flag, and then notes the locks of others. It never waits: if the flag cannot be had,
-- the next sample tries again.
CREATE OR REPLACE FUNCTION {schema}.spill_key_locks(class integer) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    FOR attempt IN 1..100 LOOP
        CONTINUE WHEN NOT pg_try_advisory_xact_lock_shared({schema}.spill_flag(class));
        PERFORM set_config({schema}.name_lock_setting('held', class),
            concat(string_agg(to_hex(l.objid::bigint) || ' ', '')), true)
        FROM pg_locks AS l JOIN pg_database AS d ON d.oid = l.database
        WHERE d.datname = current_database() AND l.locktype = 'advisory'
            AND (l.classid, l.objsubid) = (class::oid, 2)
            AND l.pid IS DISTINCT FROM pg_backend_pid();
        PERFORM set_config({schema}.name_lock_setting('locks', class), 'spilled', true);
        RETURN;
    END LOOP;
END
$body$;

-- Locks a key by an entry in the index of key_lock. Whoever inserts the same value waits until this
-- transaction ends, although the row is deleted. The wait is bounded as in wait_for_key.
CREATE OR REPLACE FUNCTION {schema}.lock_key_by_index(class integer, key text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
SET jit = off AS $body$
DECLARE
    -- With 32 bits, two loads of 100,000 different keys would wait for each other.
    hash    bigint := hashtextextended(key COLLATE "C", class);
    setting pg_catalog.text := {schema}.name_lock_setting('recent', class);
    recent  pg_catalog.text := coalesce(current_setting(setting, true), '');
    before  pg_catalog.text := current_setting('lock_timeout');
    place   pg_catalog.tid;
    unused  pg_catalog.text;
BEGIN
    -- Each further entry of one key makes the next one slower.
    IF hash IS NULL OR strpos(recent, lpad(to_hex(hash), 16, '0')) > 0 THEN
        RETURN;
    END IF;
    unused := set_config('lock_timeout', coalesce(nullif(before, '0'), '30s'), true);
    INSERT INTO {schema}.key_lock AS k VALUES (hash) RETURNING k.ctid INTO place;
    DELETE FROM {schema}.key_lock AS k WHERE k.ctid = place;
    unused := set_config('lock_timeout', before, true);
    unused := set_config(setting, lpad(to_hex(hash), 16, '0') || ' '
        || CASE WHEN octet_length(recent) < 4096 THEN recent ELSE '' END, true);
END
$body$;

-- Locks a key. `may_spill` is false for a call that knows all its keys and has room for them.
CREATE OR REPLACE FUNCTION {schema}.lock_key(class integer, key text, may_spill boolean)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    lock   integer := hashtext(key COLLATE "C");
    state  pg_catalog.text := current_setting({schema}.name_lock_setting('locks', class), true);
    sample pg_catalog.text;
BEGIN
    IF state = 'all' THEN
        RETURN;
    ELSIF state = 'spilled' THEN
        IF strpos(' ' || current_setting({schema}.name_lock_setting('held', class)),
            ' ' || to_hex(lock) || ' ') > 0
        THEN
            PERFORM {schema}.wait_for_key(class, lock);
        END IF;
        PERFORM {schema}.lock_key_by_index(class, key);
        RETURN;
    END IF;
    IF NOT pg_try_advisory_xact_lock(class, lock) THEN
        PERFORM {schema}.wait_for_key(class, lock);
    END IF;
    IF NOT {schema}.is_spill_flag_down(class) THEN
        PERFORM {schema}.lock_key_by_index(class, key);
    END IF;
    IF lock & 63 = 0 THEN
        sample := coalesce(current_setting({schema}.name_lock_setting('sample', class), true), '');
        IF strpos(sample, lpad(to_hex(lock), 8, '0')) = 0 THEN
            sample := set_config({schema}.name_lock_setting('sample', class),
                sample || lpad(to_hex(lock), 8, '0') || ' ', true);
            IF may_spill AND {schema}.has_many_keys(class) THEN
                PERFORM {schema}.spill_key_locks(class);
            END IF;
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
