-- Locks the keys of an outbox until the transaction ends, however many they are. `class` is the
-- outbox's number for advisory locks.
--
-- A transaction's first 100 different keys are advisory locks, which is near its share of the
-- server's lock table. Then it spills: it raises a flag, and from then on locks each key by an
-- entry in the index of key_lock. While the flag is up, all others take both kinds of lock.
--
-- Invariant: two transactions with one key meet at a lock. A writer looks at the flag after it has
-- the advisory lock. If the flag was down, a transaction that spills later finds that lock in
-- pg_locks, and takes it for that key.
--
-- The transaction's state is in local settings, so a rollback to a savepoint undoes it together
-- with the locks:
--
-- - keys: the hash of each advisory lock, in up to eight characters. All outboxes share it.
-- - locks: "spilled" with the advisory locks that others held then, or that the outbox is locked.
-- - reserved, and 64 lists named indexed: the keys of reserve_key_hash and of lock_key_hashes.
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

-- Whether the key that was just counted is one too many for the lock table.
CREATE OR REPLACE FUNCTION {schema}.has_many_keys(class integer) RETURNS boolean
LANGUAGE sql VOLATILE
RETURN octet_length(current_setting({schema}.name_lock_setting('keys', 0), true)) > 800
    IS TRUE;

-- Makes try_lock_key return false for the rest of the transaction.
CREATE OR REPLACE FUNCTION {schema}.use_up_key_share() RETURNS text
LANGUAGE sql VOLATILE
RETURN set_config({schema}.name_lock_setting('keys', 0), repeat('.', 801), true);

-- Counts a key, and handles the usual case of lock_key in one expression. After false, call that.
CREATE OR REPLACE FUNCTION {schema}.try_lock_key(class integer, key text) RETURNS boolean
LANGUAGE sql VOLATILE
RETURN CASE WHEN octet_length(set_config({schema}.name_lock_setting('keys', 0),
        replace(coalesce(current_setting({schema}.name_lock_setting('keys', 0), true), ''),
            to_hex(hashtext(key COLLATE "C") # class), '')
        || to_hex(hashtext(key COLLATE "C") # class), true)) > 800 THEN false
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
        PERFORM {schema}.use_up_key_share();
        RETURN;
    END LOOP;
END
$body$;

-- Locks keys by their 64-bit hashes, in the given order. With 32 bits, two loads of 100,000
-- different keys would wait for each other. Each wait is bounded as in wait_for_key.
--
-- Whoever inserts the same hash waits until this transaction ends, although its row is deleted. No
-- row is committed, because a row that is newer than a snapshot would cause a serialization error.
CREATE OR REPLACE FUNCTION {schema}.lock_key_hashes(hashes bigint[]) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
SET jit = off SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    before pg_catalog.text := current_setting('lock_timeout');
    unused pg_catalog.text :=
        set_config('lock_timeout', coalesce(nullif(before, '0'), '30s'), true);
    places pg_catalog.tid[];
BEGIN
    WITH locked AS (
        INSERT INTO {schema}.key_lock AS k SELECT unnest(hashes)
        -- Version 21 committed its rows.
        ON CONFLICT (hash) DO UPDATE SET hash = excluded.hash
        -- Before it inserts the next row, this waits for a transaction that has reserved the key.
        RETURNING k.ctid AS place,
            CASE WHEN pg_try_advisory_lock_shared(k.hash) THEN pg_advisory_unlock_shared(k.hash)
                ELSE pg_advisory_xact_lock_shared(k.hash) IS NOT NULL END
    )
    SELECT array_agg(l.place) INTO places FROM locked AS l;
    DELETE FROM {schema}.key_lock AS k WHERE k.ctid = ANY (places);
    unused := set_config('lock_timeout', before, true);
END
$body$;

-- Has the effect of lock_key_hashes for one key, but leaves no deleted row. While a load is open,
-- the server cannot remove such rows, and each would make a busy key's next append slower.
--
-- It reserves the key by an advisory lock, and then checks by an insert, which it rolls back, that
-- nobody has the entry. lock_key_hashes goes the other way round, so one of the two sees the other.
CREATE OR REPLACE FUNCTION {schema}.reserve_key_hash(hash bigint) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    BEGIN
        IF pg_try_advisory_xact_lock(hash) THEN
            BEGIN
                PERFORM set_config('lock_timeout', '10ms', true);
                INSERT INTO {schema}.key_lock VALUES (hash);
                RAISE no_data_found;
            EXCEPTION WHEN no_data_found THEN
                RETURN;
            END;
        END IF;
    EXCEPTION WHEN lock_not_available OR unique_violation OR deadlock_detected THEN
        -- This has given up the reservation, so the key's holder can lock the key again.
    END;
    BEGIN
        PERFORM {schema}.lock_key_hashes(ARRAY[hash]);
    EXCEPTION WHEN lock_not_available THEN
        RAISE EXCEPTION 'the key of the event is locked by another transaction [append.locked]'
            USING ERRCODE = 'lock_not_available';
    END;
END
$body$;

-- Returns how a setting lists a hash, in 17 characters.
CREATE OR REPLACE FUNCTION {schema}.format_key_hash(hash bigint) RETURNS text
LANGUAGE sql IMMUTABLE RETURN rpad(to_hex(hash), 17);

-- Returns the setting that lists a key once this transaction has its entry in the index.
CREATE OR REPLACE FUNCTION {schema}.name_key_list(hash bigint) RETURNS text
LANGUAGE sql IMMUTABLE RETURN {schema}.name_lock_setting('indexed', (hash & 63)::integer);

-- Whether this transaction is known to have a key. Each further entry would make the next one
-- slower, and locking a reserved key again would deadlock with whoever waits for it.
CREATE OR REPLACE FUNCTION {schema}.has_key_hash(hash bigint) RETURNS boolean
LANGUAGE sql STABLE
RETURN strpos(concat(current_setting({schema}.name_lock_setting('reserved', 0), true),
    current_setting({schema}.name_key_list(hash), true)), {schema}.format_key_hash(hash)) > 0;

-- Adds hashes to a list. A long list starts again, which keeps has_key_hash quick.
CREATE OR REPLACE FUNCTION {schema}.note_key_hashes(list text, hashes text) RETURNS text
LANGUAGE sql VOLATILE
RETURN set_config(list, CASE WHEN octet_length(current_setting(list, true)) < 256 * 17
    THEN current_setting(list) ELSE '' END || left(hashes, 256 * 17), true);

-- Locks a key against the transactions that have spilled.
CREATE OR REPLACE FUNCTION {schema}.lock_key_by_index(class integer, key text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    hash   bigint := hashtextextended(key COLLATE "C", class);
    list   pg_catalog.text := {schema}.name_lock_setting('reserved', 0);
    unused pg_catalog.text;
BEGIN
    IF hash IS NULL OR {schema}.has_key_hash(hash) THEN
        RETURN;
    END IF;
    -- A reservation keeps a subtransaction, and over 64 of those slow down the whole server.
    IF octet_length(current_setting(list, true)) >= 16 * 17 OR {schema}.has_many_keys(class) THEN
        PERFORM {schema}.lock_key_hashes(ARRAY[hash]);
        list := {schema}.name_key_list(hash);
    ELSE
        PERFORM {schema}.reserve_key_hash(hash);
    END IF;
    unused := {schema}.note_key_hashes(list, {schema}.format_key_hash(hash));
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
    IF starts_with(state, 'spilled;') OR state IN ('the whole outbox is locked', 'all') THEN
        -- The list of counted keys must not grow any further.
        setting := {schema}.use_up_key_share();
    ELSIF may_spill AND {schema}.has_many_keys(class) THEN
        PERFORM {schema}.spill_key_locks(class);
        state := coalesce(current_setting(setting, true), '');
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
        PERFORM {schema}.lock_key_hashes(ARRAY[hashtextextended(key COLLATE "C", class)]);
    END IF;
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    RETURN false;
END
$body$;
