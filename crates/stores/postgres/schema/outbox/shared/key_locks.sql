-- Locks event keys until the transaction ends, so that writers of the same key take turns. The
-- parameter `class` is the number that identifies the outbox in advisory locks.
--
-- A transaction takes advisory locks for its first 100 keys. More could fill the server's lock
-- table, so it then "spills": it locks further keys by inserting their hashes into the unique index
-- of the table key_lock. It announces this with a shared advisory lock, the spill flag. While the
-- flag is held, all other writers lock their keys in both ways.
--
-- Invariant: two transactions with the same key always conflict on some lock. A writer checks the
-- flag after taking the key's advisory lock. If the flag was free, a transaction that spills later
-- finds that advisory lock in pg_locks, and waits for it before using the key.
--
-- The state is kept in transaction-local settings, which roll back together with the locks:
--
-- - keys: the hashes of the keys with advisory locks, up to 8 characters each, for all outboxes.
-- - locks: either that the whole outbox is locked, or "spilled" and the advisory locks that other
--   transactions held at that moment.
-- - reserved: the hashes locked by reserve_key_hash.
-- - indexed (64 lists): the hashes locked by lock_key_hashes.
--
-- The small functions have RETURN bodies so that PostgreSQL inlines them. try_lock_key and
-- is_spill_flag_down spell out the results of name_lock_setting and spill_flag: those calls are
-- costly to plan, and some pools discard all plans before each transaction.

-- Returns the full name of a state setting. `part` is keys, locks, reserved or indexed.
CREATE OR REPLACE FUNCTION {schema}.name_lock_setting(part text, class integer) RETURNS text
LANGUAGE sql IMMUTABLE RETURN 'postrider.' || part || '_' || to_hex(class);

-- Returns the number of the advisory lock that serves as an outbox's spill flag.
CREATE OR REPLACE FUNCTION {schema}.spill_flag(class integer) RETURNS bigint
LANGUAGE sql IMMUTABLE RETURN class::bigint << 32 | 16;

-- Returns whether no other transaction holds the spill flag, by locking and at once unlocking it.
-- Concurrent calls may wrongly return false, which only costs an extra lock. PostgreSQL handles no
-- cancel request between the two steps, so the session-level lock cannot be left behind.
CREATE OR REPLACE FUNCTION {schema}.is_spill_flag_down(class integer) RETURNS boolean
LANGUAGE sql VOLATILE
RETURN CASE WHEN pg_try_advisory_lock(class::bigint << 32 | 16)
    THEN pg_advisory_unlock(class::bigint << 32 | 16) ELSE false END;

-- Returns whether this transaction has exceeded its limit of about 100 advisory key locks. Each
-- takes up to 8 characters in the setting.
CREATE OR REPLACE FUNCTION {schema}.has_many_keys(class integer) RETURNS boolean
LANGUAGE sql VOLATILE
RETURN octet_length(current_setting({schema}.name_lock_setting('keys', 0), true)) > 800
    IS TRUE;

-- Fills the setting `keys` beyond its limit, so that try_lock_key takes no more advisory locks in
-- this transaction and always returns false.
CREATE OR REPLACE FUNCTION {schema}.use_up_key_share() RETURNS text
LANGUAGE sql VOLATILE
RETURN set_config({schema}.name_lock_setting('keys', 0), repeat('.', 801), true);

-- Records a key in the setting `keys`, and tries to take its advisory lock without waiting. Returns
-- false if the transaction has too many keys, the lock is busy, or another transaction has spilled.
-- The caller must then call lock_key.
CREATE OR REPLACE FUNCTION {schema}.try_lock_key(class integer, key text) RETURNS boolean
LANGUAGE sql VOLATILE
RETURN CASE WHEN octet_length(set_config('postrider.keys_0',
        replace(coalesce(current_setting('postrider.keys_0', true), ''),
            to_hex(hashtext(key COLLATE "C") # class), '')
        || to_hex(hashtext(key COLLATE "C") # class), true)) > 800 THEN false
    WHEN pg_try_advisory_xact_lock(class, hashtext(key COLLATE "C"))
        THEN {schema}.is_spill_flag_down(class)
    ELSE false END;

-- Makes this transaction spill: takes the spill flag, then records which advisory key locks other
-- transactions hold. It never waits. If it cannot get the flag, it is called again for the next
-- key.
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

-- Locks keys, in the given order, by inserting their hashes into key_lock and deleting them again.
-- Another insert of the same hash still waits until this transaction ends, for up to lock_timeout
-- (30 s if not set). A committed row would cause serialization failures for older snapshots. The
-- hashes have 64 bits, because with 32 two loads of 100,000 different keys would collide.
CREATE OR REPLACE FUNCTION {schema}.lock_key_hashes(hashes bigint[]) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
SET jit = off SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    old_timeout pg_catalog.text := current_setting('lock_timeout');
    unused      pg_catalog.text :=
        set_config('lock_timeout', coalesce(nullif(old_timeout, '0'), '30s'), true);
    row_ids     pg_catalog.tid[];
BEGIN
    WITH locked AS (
        INSERT INTO {schema}.key_lock AS k SELECT unnest(hashes)
        -- An append of schema version 21 that was open during an upgrade may have left the hash.
        ON CONFLICT (hash) DO UPDATE SET hash = excluded.hash
        -- After each insert, wait for any transaction that holds an advisory lock on the same hash,
        -- as taken by reserve_key_hash.
        RETURNING k.ctid AS place,
            CASE WHEN pg_try_advisory_lock_shared(k.hash) THEN pg_advisory_unlock_shared(k.hash)
                ELSE pg_advisory_xact_lock_shared(k.hash) IS NOT NULL END
    )
    SELECT array_agg(l.place) INTO row_ids FROM locked AS l;
    DELETE FROM {schema}.key_lock AS k WHERE k.ctid = ANY (row_ids);
    unused := set_config('lock_timeout', old_timeout, true);
END
$body$;

-- Locks one key like lock_key_hashes, but leaves no deleted row. PostgreSQL cannot clean up such
-- rows during a long transaction, and each would slow down the next append with that key.
--
-- It reserves the hash with an advisory lock. Then an insert, which it rolls back, tests that
-- nobody has locked the hash in key_lock. lock_key_hashes takes these steps in the opposite order,
-- so one of two concurrent callers always notices the other.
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
        -- Another transaction holds the key. The rollback has released our advisory lock, so that
        -- transaction cannot deadlock with us while we wait for it below.
    END;
    BEGIN
        PERFORM {schema}.lock_key_hashes(ARRAY[hash]);
    EXCEPTION WHEN lock_not_available THEN
        RAISE EXCEPTION 'the key of the event is locked by another transaction [append.locked]'
            USING ERRCODE = 'lock_not_available';
    END;
END
$body$;

-- Formats a hash as a list entry for a setting: hexadecimal, padded with spaces to 17 characters.
CREATE OR REPLACE FUNCTION {schema}.format_key_hash(hash bigint) RETURNS text
LANGUAGE sql IMMUTABLE RETURN rpad(to_hex(hash), 17);

-- Returns the name of the `indexed` setting that records this hash. Spreading the hashes over 64
-- settings keeps each list short.
CREATE OR REPLACE FUNCTION {schema}.name_key_list(hash bigint) RETURNS text
LANGUAGE sql IMMUTABLE RETURN {schema}.name_lock_setting('indexed', (hash & 63)::integer);

-- Returns whether the settings show that this transaction has already locked the hash. Locking it
-- again would add a dead index entry, or could deadlock with a transaction that waits for the key.
CREATE OR REPLACE FUNCTION {schema}.has_key_hash(hash bigint) RETURNS boolean
LANGUAGE sql STABLE
RETURN strpos(concat(current_setting({schema}.name_lock_setting('reserved', 0), true),
    current_setting({schema}.name_key_list(hash), true)), {schema}.format_key_hash(hash)) > 0;

-- Appends formatted hashes to the setting named `list`. A list that has reached 256 hashes is
-- cleared first, to keep has_key_hash fast. The locks themselves stay held.
CREATE OR REPLACE FUNCTION {schema}.note_key_hashes(list text, hashes text) RETURNS text
LANGUAGE sql VOLATILE
RETURN set_config(list, CASE WHEN octet_length(current_setting(list, true)) < 256 * 17
    THEN current_setting(list) ELSE '' END || left(hashes, 256 * 17), true);

-- Locks a key through the index of key_lock, which excludes the transactions that have spilled.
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
    -- Use reserve_key_hash for at most 16 keys. Each call keeps a subtransaction, and more than 64
    -- subtransactions in one transaction slow down the whole server.
    IF octet_length(current_setting(list, true)) >= 16 * 17 OR {schema}.has_many_keys(class) THEN
        PERFORM {schema}.lock_key_hashes(ARRAY[hash]);
        list := {schema}.name_key_list(hash);
    ELSE
        PERFORM {schema}.reserve_key_hash(hash);
    END IF;
    unused := {schema}.note_key_hashes(list, {schema}.format_key_hash(hash));
END
$body$;

-- Locks a key after try_lock_key has returned false, and waits or spills if necessary. Only
-- functions of older schema versions pass false for `may_spill`.
CREATE OR REPLACE FUNCTION {schema}.lock_key(class integer, key text, may_spill boolean)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    key_hash integer := hashtext(key COLLATE "C");
    setting  pg_catalog.text := {schema}.name_lock_setting('locks', class);
    state    pg_catalog.text := coalesce(current_setting(setting, true), '');
BEGIN
    IF starts_with(state, 'spilled;') OR state IN ('the whole outbox is locked', 'all') THEN
        -- try_lock_key adds every key to the setting `keys`. Overwrite it so that it stays short.
        setting := {schema}.use_up_key_share();
    ELSIF may_spill AND {schema}.has_many_keys(class) THEN
        PERFORM {schema}.spill_key_locks(class);
        state := coalesce(current_setting(setting, true), '');
    END IF;
    IF starts_with(state, 'spilled;') THEN
        IF strpos(state, ' ' || to_hex(key_hash) || ' ') > 0 THEN
            PERFORM {schema}.wait_for_key(class, key_hash);
        END IF;
        PERFORM {schema}.lock_key_by_index(class, key);
    ELSIF state NOT IN ('the whole outbox is locked', 'all') THEN
        IF NOT pg_try_advisory_xact_lock(class, key_hash) THEN
            PERFORM {schema}.wait_for_key(class, key_hash);
        END IF;
        IF NOT {schema}.is_spill_flag_down(class) THEN
            PERFORM {schema}.lock_key_by_index(class, key);
        END IF;
    END IF;
END
$body$;
