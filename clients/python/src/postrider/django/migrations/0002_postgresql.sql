-- Postrider on PostgreSQL, schema version 22. Print the next upgrade with --from-version 22.
-- Characters that tools would replace are escaped. For a review, print it with --plain.
DO $postrider$
DECLARE
    names  pg_catalog.text[] := ARRAY['client_min_messages', 'lock_timeout', 'synchronous_commit',
        'idle_in_transaction_session_timeout', 'postrider.role', 'postrider.routines_before',
        'postrider.rows_before', 'postrider.overloads', 'search_path'];
    before pg_catalog.text[] :=
        ARRAY(SELECT pg_catalog.current_setting(n, true) FROM pg_catalog.unnest(names) AS n);
    is_due boolean;
BEGIN
SET LOCAL search_path = pg_catalog, pg_temp;
SET LOCAL client_min_messages = warning;
IF to_regproc('unistr') IS NULL OR getdatabaseencoding() <> 'UTF8' THEN
    RAISE EXCEPTION 'Postrider needs PostgreSQL 14 or newer, and a database in UTF8';
END IF;
EXECUTE pg_catalog.unistr(pg_catalog.replace($postrider_step$
-- Refuses a first init among objects of another role: that role's code would run as this one.
-- Trusted are this role's members, superusers and the owner of the database.
DO $do$
DECLARE
    home  oid := to_regnamespace('"postrider"');
    other regrole;
BEGIN
    SELECT o.owner INTO other FROM (
        SELECT nspowner FROM pg_namespace WHERE oid = home
        UNION ALL
        SELECT relowner FROM pg_class WHERE relnamespace = home AND relname = 'migration'
    ) AS o (owner)
    WHERE NOT pg_has_role(o.owner, current_user, 'MEMBER')
        AND NOT pg_has_role(o.owner, 'pg_database_owner', 'MEMBER')
        AND NOT EXISTS (SELECT FROM pg_class WHERE relnamespace = home AND relname = 'feed');
    IF FOUND THEN
        RAISE EXCEPTION 'schema "\0025" or its table "migration" belongs to role \0025, which could run'
            ' code with your privileges; connect as that role, or choose another schema',
            'postrider', other USING ERRCODE = 'PR007';
    END IF;
END
$do$;

$postrider_step$, pg_catalog.chr(13), ''));
EXECUTE pg_catalog.unistr(pg_catalog.replace($postrider_step$
-- Begins an upgrade. Defaults, checks and SQL-standard bodies resolve their names now, for good.
SET LOCAL search_path = pg_catalog, pg_temp;

DO $do$
BEGIN
    CREATE SCHEMA IF NOT EXISTS "postrider";
    CREATE TABLE IF NOT EXISTS "postrider".migration (
        -- An outbox's name, or empty for what all outboxes share.
        part       text    NOT NULL COLLATE "C",
        version    integer NOT NULL,
        applied_at timestamptz NOT NULL DEFAULT clock_timestamp(),
        PRIMARY KEY (part, version)
    );
EXCEPTION WHEN unique_violation OR duplicate_schema OR duplicate_table OR duplicate_object THEN
    -- Another session has just created them and committed.
    NULL;
END
$do$;

-- One upgrade at a time. Readers of the versions do not wait.
LOCK TABLE "postrider".migration IN SHARE UPDATE EXCLUSIVE MODE;

DO $do$
BEGIN
    PERFORM set_config('postrider.role', current_setting('role'), true);
    -- Others may keep routines in this schema, too.
    PERFORM set_config('postrider.routines_before', ARRAY(SELECT p.oid FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace('"postrider"'))::text, true);
    PERFORM set_config('postrider.rows_before', ARRAY(SELECT p.ctid FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace('"postrider"'))::text, true);
END
$do$;
-- Refuses a first init among objects of another role: that role's code would run as this one.
-- Trusted are this role's members, superusers and the owner of the database.
DO $do$
DECLARE
    home  oid := to_regnamespace('"postrider"');
    other regrole;
BEGIN
    SELECT o.owner INTO other FROM (
        SELECT nspowner FROM pg_namespace WHERE oid = home
        UNION ALL
        SELECT relowner FROM pg_class WHERE relnamespace = home AND relname = 'migration'
    ) AS o (owner)
    WHERE NOT pg_has_role(o.owner, current_user, 'MEMBER')
        AND NOT pg_has_role(o.owner, 'pg_database_owner', 'MEMBER')
        AND NOT EXISTS (SELECT FROM pg_class WHERE relnamespace = home AND relname = 'feed');
    IF FOUND THEN
        RAISE EXCEPTION 'schema "\0025" or its table "migration" belongs to role \0025, which could run'
            ' code with your privileges; connect as that role, or choose another schema',
            'postrider', other USING ERRCODE = 'PR007';
    END IF;
END
$do$;

$postrider_step$, pg_catalog.chr(13), ''));
EXECUTE pg_catalog.unistr(pg_catalog.replace($postrider_step$
-- Refuses a database that this script was not printed for.
DO $do$
DECLARE
    shared integer := (SELECT coalesce(max(version), 0) FROM "postrider".migration WHERE part = '');
    own    integer := (SELECT coalesce(max(version), 0) FROM "postrider".migration
        WHERE part = 'outbox');
    other  text;
BEGIN
    IF shared <> 21 AND shared < 22 THEN
        RAISE EXCEPTION 'schema "\0025" has version \0025, but this script starts at 21; print it with'
            ' --from-version \0025', 'postrider', shared, shared USING ERRCODE = 'PR007';
    ELSIF shared = 0 THEN
        RETURN;
    END IF;
    FOR other IN SELECT part FROM "postrider".migration WHERE part NOT IN ('', 'outbox')
        GROUP BY part HAVING max(version) < 22
    LOOP
        RAISE WARNING 'outbox "\0025" needs this upgrade too; print a script with its configuration'
            ' file, and run it in the same migration', other;
    END LOOP;
    IF own >= 22 OR EXISTS (SELECT FROM "postrider".adopted WHERE outbox = 'outbox') THEN
        RETURN;
    ELSIF own <> 21 OR shared > 22 THEN
        RAISE EXCEPTION 'outbox "\0025" has version \0025 in a schema of version \0025, but this script leads'
            ' from 21 to 22; print it with the outbox''s configuration file and version',
            'outbox', own, shared USING ERRCODE = 'PR007';
    ELSIF EXISTS (SELECT FROM "postrider".feed
        WHERE outbox = 'outbox' AND payload <> 'bytea')
    THEN
        RAISE EXCEPTION 'outbox "\0025" has another payload type than this script; set payload in the'
            ' configuration file, and print it again', 'outbox' USING ERRCODE = 'PR007';
    END IF;
END
$do$;

$postrider_step$, pg_catalog.chr(13), ''));
EXECUTE pg_catalog.unistr(pg_catalog.replace($postrider_step$
-- Refuses a script that was made without a look at the schema, if that has substitute names: see
-- src/substitutes.rs. Under the usual names, the script would change the application's objects.
DO $do$
BEGIN
    IF EXISTS (SELECT FROM (SELECT relname, relnamespace FROM pg_class
            UNION ALL SELECT proname, pronamespace FROM pg_proc) AS o (name, home)
        WHERE o.home = to_regnamespace('"postrider"') AND right(o.name, 3) = '$pr')
    THEN
        RAISE EXCEPTION 'some objects in schema "\0025" have other names than this script expects;'
            ' run the command without --sql', 'postrider' USING ERRCODE = 'PR007';
    END IF;
END
$do$;

$postrider_step$, pg_catalog.chr(13), ''));
EXECUTE pg_catalog.unistr(pg_catalog.replace($postrider_step$
SELECT NOT EXISTS (SELECT FROM "postrider".migration WHERE part = '' AND version >= 22)
$postrider_step$, pg_catalog.chr(13), '')) INTO is_due;
IF is_due THEN
EXECUTE pg_catalog.unistr(pg_catalog.replace($postrider_step$
DO $do$ BEGIN
    PERFORM set_config('role', pg_get_userbyid(c.relowner), true) FROM pg_class AS c
    WHERE c.relnamespace = to_regnamespace('"postrider"') AND c.relname = 'migration';
END $do$;
-- Functions of values alone. They come before the tables, whose checks and defaults use them.

-- Returns the partition of a key, from 0 to `partitions` - 1: the first four bytes of its SHA-256
-- hash as a number, modulo `partitions`.
CREATE OR REPLACE FUNCTION "postrider".partition_of(key text, partitions integer) RETURNS integer
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN (('x' || encode(substring(sha256(convert_to(key, 'UTF8')) FROM 1 FOR 4), 'hex'))
    ::bit(32)::bigint \0025 partitions)::integer;

-- uuid7() RETURNS uuid
--
-- Returns a new UUID of version 7 (RFC 9562), on every supported server version.
DO $do$
BEGIN
    -- Before version 18, the milliseconds and the version replace the front of a random UUID.
    EXECUTE 'CREATE OR REPLACE FUNCTION ' || '"postrider"'
        || '.uuid7() RETURNS uuid LANGUAGE sql VOLATILE PARALLEL SAFE RETURN '
        || CASE WHEN current_setting('server_version_num')::integer >= 180000 THEN 'uuidv7()'
            ELSE $sql$overlay(gen_random_uuid()::text PLACING lpad(to_hex(
                (date_part('epoch', clock_timestamp()) * 1000)::bigint * 16 + 7), 13, '0')
                FROM 1 FOR 15)::uuid$sql$ END;
END
$do$;

-- Returns new UUIDs of version 7, in ascending order. Random bytes for each would cost a third of
-- its insert. So they have a counter with a random start (RFC 9562, 6.2), then 32 bits of a hash
-- with a random seed.
CREATE OR REPLACE FUNCTION "postrider".uuid7_array(count integer) RETURNS uuid[]
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    first pg_catalog.text := encode(uuid_send("postrider".uuid7()), 'hex');
    high  pg_catalog.text := left(first, 16);
    -- The counter's top bit starts at zero, so it cannot run into the variant.
    low   bigint := ('x' || right(first, 16))::bit(64)::bigint & ~(1::bigint << 61);
    seed  bigint := uuid_hash_extended(gen_random_uuid(), 0);
BEGIN
    RETURN ARRAY(
        SELECT (high
            || to_hex(low + (e.n << 32) + (hashint8extended(e.n, seed) & 4294967295)))::uuid
        FROM (SELECT generate_series(1, count::bigint)) AS e (n));
END
$body$;

-- Whether a UUID has version 7. One operator, because each transaction of a writer prepares it.
CREATE OR REPLACE FUNCTION "postrider".is_uuid7(id uuid) RETURNS boolean
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN id::text LIKE '________-____-7\0025';

-- Returns true for an object of at most 64 strings with distinct, valid names. Otherwise it raises
-- check_violation.
CREATE OR REPLACE FUNCTION "postrider".headers_allowed(headers json) RETURNS boolean
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    allowed boolean := false;
BEGIN
    BEGIN
        allowed := json_typeof(headers) = 'object' AND (
            SELECT count(*) <= 64 AND count(*) = count(DISTINCT lower(h.key))
                AND coalesce(bool_and(json_typeof(h.value) = 'string'
                    AND h.key ~ '^[-!#$\0025&''*+.^_`|~0-9A-Za-z]{1,128}$'
                    AND octet_length(h.value #>> '{}') <= 8192
                    AND (h.value #>> '{}') !~ E'[\005C\005Cx01-\005C\005Cx08\005C\005Cx0a-\005C\005Cx1f\005C\005Cx7f-\005C\005Cx9f]'), true)
            FROM json_each(headers) AS h);
    EXCEPTION WHEN data_exception OR character_not_in_repertoire THEN
        -- An escape that stands for no character.
        NULL;
    END;
    IF NOT allowed THEN
        RAISE EXCEPTION 'headers must be a JSON object of at most 64 strings. A name has up to'
            ' 128 letters, digits and !#$\0025\0025&''*+-.^_`|~. Names must differ in more than case. A'
            ' value has up to 8192 bytes and no control character'
            USING ERRCODE = 'check_violation';
    END IF;
    RETURN true;
END
$body$;

-- A position as its 26 characters (Crockford's base 32 over 128 bits), and back.
CREATE OR REPLACE FUNCTION "postrider".position_text(stamp bigint, seq bigint) RETURNS text
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN (SELECT string_agg(substr('0123456789ABCDEFGHJKMNPQRSTVWXYZ',
        (substring('00'::bit(2) || stamp::bit(64) || seq::bit(64) FROM 5 * i + 1 FOR 5)
            ::bit(5)::integer) + 1, 1), '' ORDER BY i)
    FROM generate_series(0, 25) AS i);

CREATE OR REPLACE FUNCTION "postrider".position_bits(ulid text) RETURNS bit varying
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    bits bit varying := B'';
    place integer;
BEGIN
    IF ulid !~* '^[0-7][0-9A-HJKMNP-TV-Z]{25}$' THEN
        RAISE EXCEPTION 'position "\0025" is not a ULID of 26 characters', left(ulid, 64)
            USING ERRCODE = 'invalid_parameter_value',
                HINT = 'Pass a position that read_feed returned, or NULL to start at the oldest'
                    ' event.';
    END IF;
    FOR i IN 1..26 LOOP
        place := strpos('0123456789ABCDEFGHJKMNPQRSTVWXYZ', upper(substr(ulid, i, 1))) - 1;
        bits := bits || place::bit(5);
    END LOOP;
    RETURN substring(bits FROM 3);
END
$body$;

-- Reads a time of RFC 3339. A cast would also take 'tomorrow', or guess the session's time zone.
CREATE OR REPLACE FUNCTION "postrider".parse_not_before(value text) RETURNS timestamptz
LANGUAGE plpgsql STABLE STRICT SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF value !~* '^[0-9]{4}(-[0-9]{2}){2}[T ][0-9]{2}(\003A[0-9]{2}){2}([.][0-9]+)\003F(Z|[-+][0-9\003A]+)$'
    THEN
        RAISE EXCEPTION 'not_before must be a time with its zone, such as 2030-01-31T09\003A00\003A00Z'
            USING ERRCODE = 'invalid_datetime_format';
    END IF;
    RETURN value::timestamptz;
END
$body$;

-- Running totals that show whether an adopted table's rows are deleted before a tick has seen them:
-- see routines/adopted_notes.sql.
--
-- An upgrade from version 12 commits version 13 first, and ticks need the columns by then. So this
-- file is listed under both versions.
DO $do$
DECLARE
    before text := current_setting('lock_timeout');
BEGIN
    -- Ticks queue behind this lock, so it must not wait for a dump.
    PERFORM set_config('lock_timeout', '2s', true);
    ALTER TABLE "postrider".key_digest
        -- The stamp of the tick at which the counting began.
        ADD COLUMN IF NOT EXISTS since bigint,
        -- How many of the table's rows the server had counted as deleted at that tick.
        ADD COLUMN IF NOT EXISTS earlier_deletes bigint,
        -- The rows that the table had at that tick, and those that later ticks have seen.
        ADD COLUMN IF NOT EXISTS seen bigint,
        -- The numbers that were drawn since then, and for which no tick has found a row.
        ADD COLUMN IF NOT EXISTS unseen bigint;
    PERFORM set_config('lock_timeout', before, true);
EXCEPTION WHEN lock_not_available THEN
    RAISE EXCEPTION 'a dump or another open transaction blocks the upgrade; run it again when that'
        ' has ended' USING ERRCODE = 'lock_not_available';
END
$do$;

-- Every program that runs on version 21 runs on this one.
INSERT INTO "postrider".compatibility
SELECT 22, c.compatible_from FROM "postrider".compatibility AS c WHERE c.version = 21;

-- What the server says about its cluster. A managed service may revoke these functions of
-- PostgreSQL, or let them raise any error, and that can change at any time.
--
-- Invariant: no other routine calls them, and a copy is also noticed without them: see copies.sql.

-- The cluster's system identifier, or -1 if it is withheld. All roles must get the same answer,
-- because a change is taken for a restore.
CREATE OR REPLACE FUNCTION "postrider".read_system_id() RETURNS bigint
LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN coalesce((pg_control_system()).system_identifier, -1);
EXCEPTION WHEN OTHERS THEN
    RETURN -1;
END
$body$;

-- The timeline as eight hexadecimal digits, or NULL if it is withheld.
CREATE OR REPLACE FUNCTION "postrider".read_timeline() RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN left(pg_walfile_name(pg_current_wal_lsn()), 8);
EXCEPTION WHEN OTHERS THEN
    RETURN NULL;
END
$body$;

-- What routines need to know of substitute names: see src/substitutes.rs.

-- Returns the name that one of an outbox's added relations has in this schema.
CREATE OR REPLACE FUNCTION "postrider".find_own_relation(usual text) RETURNS text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce((SELECT c.relname::text FROM pg_class AS c
        WHERE c.relname = (usual || '$pr')::name
            AND c.relnamespace = to_regnamespace('"postrider"')), usual)
$body$;

-- Locks that only this schema's functions can take. Any role can take any advisory lock, so ticks
-- and retention lock empty tables instead.

-- Makes the server end this session if the current transaction stays idle for longer than this.
-- Keeps a shorter limit that the session already has.
CREATE OR REPLACE FUNCTION "postrider".limit_idle_time(most interval) RETURNS void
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
CREATE OR REPLACE FUNCTION "postrider".try_lock(name text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    EXECUTE format('LOCK TABLE \0025I.\0025I IN SHARE UPDATE EXCLUSIVE MODE NOWAIT', 'postrider', name);
    PERFORM "postrider".limit_idle_time(interval '5 seconds');
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    RETURN false;
END
$body$;

-- Names the holder of a lock, with the statement that ends it. A prepared transaction has no pid.
CREATE OR REPLACE FUNCTION "postrider".describe_holder(pid integer) RETURNS text
LANGUAGE sql STABLE
RETURN CASE WHEN pid IS NULL
    THEN 'a prepared transaction; find it in pg_prepared_xacts and end it with ROLLBACK PREPARED'
    ELSE format('process \00251$s of role \00252$s; end it with SELECT pg_terminate_backend(\00251$s)', pid,
        (SELECT to_json(pg_get_userbyid(a.usesysid)) FROM pg_stat_get_activity(pid) AS a)) END;

-- Waits for the advisory lock of a key: for the session's lock_timeout, or 30 s if it has none.
-- The error names the holder, because any role can take such a lock. It names nobody who waits for
-- a lock too: that session may only be next in line for the key.
CREATE OR REPLACE FUNCTION "postrider".wait_for_key(class integer, lock integer) RETURNS void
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
    RAISE EXCEPTION 'the key of the event is locked by \0025 [append.locked]', coalesce((
        SELECT "postrider".describe_holder(l.pid) FROM pg_locks AS l
        JOIN pg_database AS d ON d.oid = l.database AND d.datname = current_database()
        WHERE l.locktype = 'advisory' AND l.granted
            AND (l.classid, l.objid, l.objsubid) = (class::oid, lock::oid, 2)
            AND coalesce(pg_blocking_pids(l.pid), '{}') = '{}'
        LIMIT 1), 'another transaction') USING ERRCODE = 'lock_not_available';
END
$body$;

-- Fails a tick that an upgrade has overtaken, with an error that callers retry.
CREATE OR REPLACE FUNCTION "postrider".refuse_outdated_tick() RETURNS xid8
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RAISE EXCEPTION 'the outbox was upgraded during this tick; call tick again'
        USING ERRCODE = 'serialization_failure';
END
$body$;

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

CREATE OR REPLACE FUNCTION "postrider".name_lock_setting(part text, class integer) RETURNS text
LANGUAGE sql IMMUTABLE RETURN 'postrider.' || part || '_' || to_hex(class);

-- The flag is a shared advisory lock with this number.
CREATE OR REPLACE FUNCTION "postrider".spill_flag(class integer) RETURNS bigint
LANGUAGE sql IMMUTABLE RETURN class::bigint << 32 | 16;

-- Whether no other transaction has spilled. Two calls at one moment can give a harmless false.
-- The server takes no cancel request between the two calls, so the lock cannot stay behind.
CREATE OR REPLACE FUNCTION "postrider".is_spill_flag_down(class integer) RETURNS boolean
LANGUAGE sql VOLATILE
RETURN CASE WHEN pg_try_advisory_lock("postrider".spill_flag(class))
    THEN pg_advisory_unlock("postrider".spill_flag(class)) ELSE false END;

-- Whether the key that was just counted is one too many for the lock table.
CREATE OR REPLACE FUNCTION "postrider".has_many_keys(class integer) RETURNS boolean
LANGUAGE sql VOLATILE
RETURN octet_length(current_setting("postrider".name_lock_setting('keys', 0), true)) > 800
    IS TRUE;

-- Makes try_lock_key return false for the rest of the transaction.
CREATE OR REPLACE FUNCTION "postrider".use_up_key_share() RETURNS text
LANGUAGE sql VOLATILE
RETURN set_config("postrider".name_lock_setting('keys', 0), repeat('.', 801), true);

-- Counts a key, and handles the usual case of lock_key in one expression. After false, call that.
CREATE OR REPLACE FUNCTION "postrider".try_lock_key(class integer, key text) RETURNS boolean
LANGUAGE sql VOLATILE
RETURN CASE WHEN octet_length(set_config("postrider".name_lock_setting('keys', 0),
        replace(coalesce(current_setting("postrider".name_lock_setting('keys', 0), true), ''),
            to_hex(hashtext(key COLLATE "C") # class), '')
        || to_hex(hashtext(key COLLATE "C") # class), true)) > 800 THEN false
    WHEN pg_try_advisory_xact_lock(class, hashtext(key COLLATE "C"))
        THEN "postrider".is_spill_flag_down(class)
    ELSE false END;

-- Raises the flag, and then notes the locks of others. It never waits: if the flag cannot be had,
-- the next key tries again.
CREATE OR REPLACE FUNCTION "postrider".spill_key_locks(class integer) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    FOR attempt IN 1..100 LOOP
        CONTINUE WHEN NOT pg_try_advisory_xact_lock_shared("postrider".spill_flag(class));
        PERFORM set_config("postrider".name_lock_setting('locks', class),
            concat('spilled; others hold ', string_agg(to_hex(l.objid::bigint) || ' ', '')), true)
        FROM pg_locks AS l JOIN pg_database AS d ON d.oid = l.database
        WHERE d.datname = current_database() AND l.locktype = 'advisory'
            AND (l.classid, l.objsubid) = (class::oid, 2)
            AND l.pid IS DISTINCT FROM pg_backend_pid();
        PERFORM "postrider".use_up_key_share();
        RETURN;
    END LOOP;
END
$body$;

-- Locks keys by their 64-bit hashes, in the given order. With 32 bits, two loads of 100,000
-- different keys would wait for each other. Each wait is bounded as in wait_for_key.
--
-- Whoever inserts the same hash waits until this transaction ends, although its row is deleted. No
-- row is committed, because a row that is newer than a snapshot would cause a serialization error.
CREATE OR REPLACE FUNCTION "postrider".lock_key_hashes(hashes bigint[]) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
SET jit = off SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    before pg_catalog.text := current_setting('lock_timeout');
    unused pg_catalog.text :=
        set_config('lock_timeout', coalesce(nullif(before, '0'), '30s'), true);
    places pg_catalog.tid[];
BEGIN
    WITH locked AS (
        INSERT INTO "postrider".key_lock AS k SELECT unnest(hashes)
        -- Version 21 committed its rows.
        ON CONFLICT (hash) DO UPDATE SET hash = excluded.hash
        -- Before it inserts the next row, this waits for a transaction that has reserved the key.
        RETURNING k.ctid AS place,
            CASE WHEN pg_try_advisory_lock_shared(k.hash) THEN pg_advisory_unlock_shared(k.hash)
                ELSE pg_advisory_xact_lock_shared(k.hash) IS NOT NULL END
    )
    SELECT array_agg(l.place) INTO places FROM locked AS l;
    DELETE FROM "postrider".key_lock AS k WHERE k.ctid = ANY (places);
    unused := set_config('lock_timeout', before, true);
END
$body$;

-- Has the effect of lock_key_hashes for one key, but leaves no deleted row. While a load is open,
-- the server cannot remove such rows, and each would make a busy key's next append slower.
--
-- It reserves the key by an advisory lock, and then checks by an insert, which it rolls back, that
-- nobody has the entry. lock_key_hashes goes the other way round, so one of the two sees the other.
CREATE OR REPLACE FUNCTION "postrider".reserve_key_hash(hash bigint) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    BEGIN
        IF pg_try_advisory_xact_lock(hash) THEN
            BEGIN
                PERFORM set_config('lock_timeout', '10ms', true);
                INSERT INTO "postrider".key_lock VALUES (hash);
                RAISE no_data_found;
            EXCEPTION WHEN no_data_found THEN
                RETURN;
            END;
        END IF;
    EXCEPTION WHEN lock_not_available OR unique_violation OR deadlock_detected THEN
        -- This has given up the reservation, so the key's holder can lock the key again.
    END;
    BEGIN
        PERFORM "postrider".lock_key_hashes(ARRAY[hash]);
    EXCEPTION WHEN lock_not_available THEN
        RAISE EXCEPTION 'the key of the event is locked by another transaction [append.locked]'
            USING ERRCODE = 'lock_not_available';
    END;
END
$body$;

-- Returns how a setting lists a hash, in 17 characters.
CREATE OR REPLACE FUNCTION "postrider".format_key_hash(hash bigint) RETURNS text
LANGUAGE sql IMMUTABLE RETURN rpad(to_hex(hash), 17);

-- Returns the setting that lists a key once this transaction has its entry in the index.
CREATE OR REPLACE FUNCTION "postrider".name_key_list(hash bigint) RETURNS text
LANGUAGE sql IMMUTABLE RETURN "postrider".name_lock_setting('indexed', (hash & 63)::integer);

-- Whether this transaction is known to have a key. Each further entry would make the next one
-- slower, and locking a reserved key again would deadlock with whoever waits for it.
CREATE OR REPLACE FUNCTION "postrider".has_key_hash(hash bigint) RETURNS boolean
LANGUAGE sql STABLE
RETURN strpos(concat(current_setting("postrider".name_lock_setting('reserved', 0), true),
    current_setting("postrider".name_key_list(hash), true)), "postrider".format_key_hash(hash)) > 0;

-- Adds hashes to a list. A long list starts again, which keeps has_key_hash quick.
CREATE OR REPLACE FUNCTION "postrider".note_key_hashes(list text, hashes text) RETURNS text
LANGUAGE sql VOLATILE
RETURN set_config(list, CASE WHEN octet_length(current_setting(list, true)) < 256 * 17
    THEN current_setting(list) ELSE '' END || left(hashes, 256 * 17), true);

-- Locks a key against the transactions that have spilled.
CREATE OR REPLACE FUNCTION "postrider".lock_key_by_index(class integer, key text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    hash   bigint := hashtextextended(key COLLATE "C", class);
    list   pg_catalog.text := "postrider".name_lock_setting('reserved', 0);
    unused pg_catalog.text;
BEGIN
    IF hash IS NULL OR "postrider".has_key_hash(hash) THEN
        RETURN;
    END IF;
    -- A reservation keeps a subtransaction, and over 64 of those slow down the whole server.
    IF octet_length(current_setting(list, true)) >= 16 * 17 OR "postrider".has_many_keys(class) THEN
        PERFORM "postrider".lock_key_hashes(ARRAY[hash]);
        list := "postrider".name_key_list(hash);
    ELSE
        PERFORM "postrider".reserve_key_hash(hash);
    END IF;
    unused := "postrider".note_key_hashes(list, "postrider".format_key_hash(hash));
END
$body$;

-- Locks a key that try_lock_key has counted. Only older callers pass false for `may_spill`.
CREATE OR REPLACE FUNCTION "postrider".lock_key(class integer, key text, may_spill boolean)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    lock    integer := hashtext(key COLLATE "C");
    setting pg_catalog.text := "postrider".name_lock_setting('locks', class);
    state   pg_catalog.text := coalesce(current_setting(setting, true), '');
BEGIN
    IF starts_with(state, 'spilled;') OR state IN ('the whole outbox is locked', 'all') THEN
        -- The list of counted keys must not grow any further.
        setting := "postrider".use_up_key_share();
    ELSIF may_spill AND "postrider".has_many_keys(class) THEN
        PERFORM "postrider".spill_key_locks(class);
        state := coalesce(current_setting(setting, true), '');
    END IF;
    IF starts_with(state, 'spilled;') THEN
        IF strpos(state, ' ' || to_hex(lock) || ' ') > 0 THEN
            PERFORM "postrider".wait_for_key(class, lock);
        END IF;
        PERFORM "postrider".lock_key_by_index(class, key);
    ELSIF state NOT IN ('the whole outbox is locked', 'all') THEN
        IF NOT pg_try_advisory_xact_lock(class, lock) THEN
            PERFORM "postrider".wait_for_key(class, lock);
        END IF;
        IF NOT "postrider".is_spill_flag_down(class) THEN
            PERFORM "postrider".lock_key_by_index(class, key);
        END IF;
    END IF;
END
$body$;

-- Locks a key if that takes at most `ms` milliseconds. It never spills, so call it for few keys.
CREATE OR REPLACE FUNCTION "postrider".lock_key_within(class integer, key text, ms integer)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET lock_timeout = '1ms' AS $body$
BEGIN
    IF ms > 0 THEN
        PERFORM set_config('lock_timeout', ms::text, true);
        PERFORM pg_advisory_xact_lock(class, hashtext(key COLLATE "C"));
    ELSIF NOT pg_try_advisory_xact_lock(class, hashtext(key COLLATE "C")) THEN
        RETURN false;
    END IF;
    IF NOT "postrider".is_spill_flag_down(class) THEN
        PERFORM "postrider".lock_key_hashes(ARRAY[hashtextextended(key COLLATE "C", class)]);
    END IF;
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    RETURN false;
END
$body$;

-- What a relay may do to documents. It has no right on their table.

-- Removes up to `most` expired documents and returns how many. Skips those that a batch has locked.
CREATE OR REPLACE FUNCTION "postrider".remove_expired_documents(most bigint) RETURNS bigint
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    WITH gone AS (
        DELETE FROM "postrider".document WHERE number = ANY (ARRAY(
            SELECT d.number FROM "postrider".document AS d
            WHERE d.ttl > 0 AND d.ttl <= extract(epoch FROM clock_timestamp())
                - extract(epoch FROM d.written_at)
            LIMIT most FOR UPDATE SKIP LOCKED))
        RETURNING 1)
    SELECT count(*) FROM gone
$body$;

-- Whether remove_expired_documents would find one. As there, the application's policies apply.
CREATE OR REPLACE FUNCTION "postrider".has_expired_documents() RETURNS boolean
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
    SELECT EXISTS (SELECT FROM "postrider".document AS d WHERE d.ttl > 0
        AND d.ttl <= extract(epoch FROM clock_timestamp()) - extract(epoch FROM d.written_at))
$body$;

-- Following a feed by SQL alone, in any language: tick, read_feed, and what names places.
--
-- They find the outbox by its name and call the functions of its own. A position is a ULID of 26
-- characters here; NULL is the start.

-- Raises undefined_object unless the outbox exists.
CREATE OR REPLACE FUNCTION "postrider".known_outbox(outbox text) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF NOT EXISTS (SELECT FROM "postrider".feed f WHERE f.outbox = known_outbox.outbox) THEN
        RAISE EXCEPTION 'there is no outbox "\0025"', left(outbox, 64)
            USING ERRCODE = 'undefined_object',
                HINT = 'List the outboxes with postrider.outboxes(), or create one with'
                    ' `postrider init`.';
    END IF;
END
$body$;

-- The two halves of a position; NULL is the start.
CREATE OR REPLACE FUNCTION "postrider".position_halves(ulid text, OUT stamp bigint, OUT seq bigint)
LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    bits bit varying := "postrider".position_bits(coalesce(ulid, repeat('0', 26)));
BEGIN
    stamp := substring(bits FROM 1 FOR 64)::bit(64)::bigint;
    seq := substring(bits FROM 65)::bit(64)::bigint;
    IF stamp < 0 OR seq < 0 THEN
        -- Above all that a tick can have; as signed numbers they would lie below.
        RAISE EXCEPTION 'position \0025 is beyond the head', ulid USING ERRCODE = 'PR001';
    END IF;
END
$body$;

-- Makes the events that are committed by now visible to `read_feed`. Call it on the primary, in a
-- separate READ COMMITTED transaction. It creates at most one tick every `min_interval_ms`.
--
-- Returns `head`, the newest position, and one `outcome`:
--
-- - 'made': it created a tick.
-- - 'quiet': there are no new events.
-- - 'early': there may be new events; call again in `wait_ms`.
-- - 'busy': another session is creating a tick.
--
-- Errors: undefined_object (42704) if the outbox does not exist; read_only_sql_transaction (25006)
-- on a standby; invalid_transaction_state (25000) after a write or at another isolation level;
-- PR006 if the outbox's sequence was set back (see `renumber`).
CREATE OR REPLACE FUNCTION "postrider".tick(
    outbox text DEFAULT 'outbox', min_interval_ms integer DEFAULT 20,
    OUT head text, OUT outcome text, OUT wait_ms integer
) LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM "postrider".known_outbox(outbox);
    EXECUTE format('SELECT t.outcome, t.wait_ms FROM \0025s.\0025I($1) AS t',
            '"postrider"', outbox || '_tick') INTO outcome, wait_ms USING min_interval_ms;
    head := "postrider".head(outbox);
END
$body$;

-- Returns the newest position of an outbox. A reader that starts there gets only the events of
-- later ticks.
--
-- Errors: undefined_object (42704) if the outbox does not exist.
CREATE OR REPLACE FUNCTION "postrider".head(outbox text DEFAULT 'outbox') RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    head pg_catalog.text;
BEGIN
    PERFORM "postrider".known_outbox(outbox);
    EXECUTE format('SELECT \00251$s.position_text(stamp, seq_hi) FROM \00251$s.\00252$I'
        ' ORDER BY stamp DESC LIMIT 1', '"postrider"', outbox || '_tick') INTO STRICT head;
    RETURN head;
END
$body$;

-- Returns the position from which `read_feed` gives all events appended at or after the time `at`.
-- For a time after the newest tick, it returns the head.
--
-- Errors: undefined_object (42704) if the outbox does not exist; PR003 if retention has deleted the
-- events of that time.
CREATE OR REPLACE FUNCTION "postrider".position_at(outbox text, at timestamptz) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    head  pg_catalog.text := "postrider".head(outbox);
    place pg_catalog.text := "postrider".position_text(CASE WHEN at > 'epoch'
        THEN floor(extract(epoch FROM least(at, '6000-01-01'::timestamptz)) * 1000)::bigint << 16
        ELSE 0 END, 0);
BEGIN
    IF place > head COLLATE "C" THEN
        RETURN head;
    END IF;
    EXECUTE format('SELECT FROM \0025s.\0025I($1, $2)', '"postrider"', outbox || '_place')
        USING ("postrider".position_halves(place)).stamp, 0::bigint;
    RETURN place;
END
$body$;

-- Returns a payload as text, or NULL if it is not valid UTF-8.
CREATE OR REPLACE FUNCTION "postrider".payload_text(payload bytea) RETURNS text
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN convert_from(payload, 'UTF8');
EXCEPTION WHEN character_not_in_repertoire OR untranslatable_character THEN
    RETURN NULL;
END
$body$;

-- Returns the generation with this number of partitions. NULL is allowed while there is only one.
CREATE OR REPLACE FUNCTION "postrider".generation_of(
    outbox text, INOUT partitions integer, OUT number integer
)
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    asked  integer := partitions;
    counts pg_catalog.text;
BEGIN
    SELECT string_agg(g.partitions::text, ', ' ORDER BY g.number) INTO counts
        FROM "postrider".generation g WHERE g.outbox = generation_of.outbox;
    IF partitions IS NULL AND counts LIKE '\0025, \0025' THEN
        RAISE EXCEPTION 'the number of partitions of outbox "\0025" was raised (\0025), so the argument'
            ' "partitions" is required',
                outbox, counts
            USING ERRCODE = 'PR004',
                HINT = 'Pass the number of partitions that the outbox had when you began to read.'
                    ' At the end of a partition, read_feed names the partitions that follow it.';
    END IF;
    SELECT g.number, g.partitions INTO number, partitions FROM "postrider".generation g
        WHERE g.outbox = generation_of.outbox
            AND g.partitions = coalesce(generation_of.partitions, g.partitions);
    IF NOT FOUND THEN
        RAISE EXCEPTION 'outbox "\0025" never had \0025 partitions, only \0025', outbox, asked, counts
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
END
$body$;

-- Returns the partitions that take over the keys of `partition` (one of `partitions`) after the
-- number of partitions was raised. Each row has a partition and the new number of partitions.
CREATE OR REPLACE FUNCTION "postrider".successors(outbox text, partition integer, partitions integer)
RETURNS TABLE (successor integer, successors integer) LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp AS $body$
    SELECT s, later.partitions
    FROM "postrider".generation AS own
    JOIN "postrider".generation AS later
        ON later.outbox = own.outbox AND later.number = own.number + 1
    CROSS JOIN LATERAL generate_series($2, later.partitions - 1, own.partitions) AS s
    WHERE own.outbox = $1 AND own.partitions = $3
    ORDER BY s
$body$;

-- Returns the next events of one partition, oldest first. It needs a READ COMMITTED transaction,
-- and also works on a standby. It writes only when the owner or a relay finds a changed key in an
-- adopted table. It then records that the sinks must read those events again.
--
-- - `partition`: the partition's number, from 0.
-- - `after`: the position of the last row that you have handled. NULL starts at the oldest event.
-- - `max`: the most events to return. A call may return fewer although more exist.
-- - `partitions`: the number of partitions when you began to read. Required once it was raised.
--
-- The last row may have a NULL `appended_at`. It is not an event, but moves the position past the
-- events of other partitions; store its position like any other. No rows means that you are at the
-- head: call `tick`, then read again.
--
-- Errors: undefined_object (42704) if the outbox does not exist; invalid_parameter_value (22023)
-- for an invalid argument; PR001 if `after` is beyond the head; PR002 if it is not a position of
-- this outbox; PR003 if retention has deleted its events; PR004 if `partitions` is required; PR005
-- if the partition has ended (the hint names the partitions that follow).
CREATE OR REPLACE FUNCTION "postrider".read_feed(
    outbox text, partition integer, after text, max integer DEFAULT 100,
    partitions integer DEFAULT NULL
) RETURNS TABLE (
    "position" text, id uuid, key text, topic text, type text, content_type text, headers json,
    payload bytea, appended_at timestamptz
) LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
#variable_conflict use_column
DECLARE
    -- One call reads at most so many records of all partitions, and about so many bytes.
    most_rows  constant integer := 10000;
    most_bytes constant bigint := 8388608;
    g      pg_catalog.record;
    r      pg_catalog.record;
    origin pg_catalog.record;
    -- How far this call has read, and where the tick ends that it reads.
    stamp  bigint;
    seq    bigint;
    opened pg_catalog.record;
    first  boolean := true;
    given  integer := 0;
    ended  boolean := false;
    tick   pg_catalog.text := format('\0025s.\0025I', '"postrider"', outbox || '_tick');
BEGIN
    PERFORM "postrider".known_outbox(outbox);
    g := "postrider".generation_of(outbox, read_feed.partitions);
    IF partition IS NULL OR partition NOT BETWEEN 0 AND g.partitions - 1 THEN
        RAISE EXCEPTION 'outbox "\0025" has the partitions 0 to \0025; partition \0025 does not exist',
            outbox, g.partitions - 1,
            partition USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF max IS NULL OR max < 1 THEN
        RAISE EXCEPTION 'the argument "max" is \0025, but must be at least 1', max
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    origin := "postrider".position_halves(after);
    stamp := origin.stamp;
    seq := origin.seq;
    EXECUTE format('SELECT generation FROM \0025s WHERE stamp > $1 ORDER BY stamp LIMIT 1', tick)
        INTO r USING stamp;
    IF r.generation < g.number THEN
        -- All before its own generation belongs to other partitions.
        EXECUTE format('SELECT stamp, seq_hi FROM \0025s WHERE generation < $1'
            ' ORDER BY stamp DESC LIMIT 1', tick) INTO r USING g.number;
        stamp := r.stamp;
        seq := r.seq_hi;
    END IF;
    FOR r IN EXECUTE format('SELECT * FROM \0025s.\0025I($1, $2, $3, $4)', '"postrider"',
            outbox || '_read')
        USING stamp, seq, least(max::bigint * g.partitions, most_rows)::integer, most_bytes
    LOOP
        IF r.at_ms IS NULL AND r.generation IS NOT NULL THEN
            -- Opens a tick: the one before is done.
            IF NOT first THEN
                stamp := opened.stamp;
                seq := opened.seq;
            END IF;
            IF r.generation > g.number THEN
                ended := true;
                EXIT;
            END IF;
            opened := r;
            first := false;
            CONTINUE;
        END IF;
        IF (r.stamp, r.seq) > (stamp, seq) THEN
            stamp := r.stamp;
            seq := r.seq;
        END IF;
        CONTINUE WHEN r.at_ms IS NULL OR partition <> CASE
            -- One that has no legal key is nobody's: the first partition has it.
            WHEN r.key IS NULL OR r.key = '' THEN 0
            ELSE "postrider".partition_of(r.key, g.partitions) END;
        given := given + 1;
        "position" := "postrider".position_text(r.stamp, r.seq);
        id := r.id; key := r.key; topic := r.topic; type := r.type; payload := r.payload;
        content_type := r.content_type; appended_at := to_timestamp(r.at_ms / 1000.0);
        headers := NULL;
        IF r.headers IS NOT NULL THEN
            BEGIN
                headers := r.headers::json;
            EXCEPTION WHEN data_exception THEN
                -- Of an adopted table. The record is handed over without them.
                headers := NULL;
            END;
        END IF;
        RETURN NEXT;
        IF given >= max THEN
            RETURN;
        END IF;
        origin.stamp := r.stamp;
        origin.seq := r.seq;
    END LOOP;
    IF (stamp, seq) > (origin.stamp, origin.seq) THEN
        "position" := "postrider".position_text(stamp, seq);
        id := NULL; key := NULL; topic := NULL; type := NULL; payload := NULL; headers := NULL;
        content_type := NULL; appended_at := NULL;
        RETURN NEXT;
    ELSIF ended AND given = 0 THEN
        RAISE EXCEPTION 'partition \0025 (of \0025 partitions) has ended', partition, g.partitions
            USING ERRCODE = 'PR005', HINT = (
                SELECT format('Continue from position \0025s in partitions \0025s, and pass partitions =>'
                    ' \0025s.',
                    "postrider".position_text(stamp, seq), string_agg(s.successor::text, ', '),
                    min(s.successors))
                FROM "postrider".successors(outbox, partition, g.partitions) AS s);
    END IF;
END
$body$;

-- Lists every partition that an outbox has or had, with the positions where it `begins` and `ends`.
-- `begins` is NULL if it starts at the oldest event; `ends` is NULL if it has not ended. New
-- partitions appear after the next tick.
--
-- Errors: undefined_object (42704) if the outbox does not exist.
CREATE OR REPLACE FUNCTION "postrider".partitions(outbox text DEFAULT 'outbox')
RETURNS TABLE (partition integer, partitions integer, begins text, ends text)
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM "postrider".known_outbox(outbox);
    RETURN QUERY EXECUTE format(
        'WITH last AS (SELECT DISTINCT ON (generation) generation,'
        '         \00251$s.position_text(stamp, seq_hi) AS place'
        '     FROM \00251$s.\00252$I ORDER BY generation, stamp DESC),'
        ' spans AS (SELECT g.number, g.partitions,'
        '         (SELECT l.place FROM last AS l WHERE l.generation < g.number'
        '             ORDER BY l.generation DESC LIMIT 1) AS begins,'
        '         (SELECT l.place FROM last AS l WHERE l.generation <= g.number'
        '             ORDER BY l.generation DESC LIMIT 1) AS ends,'
        '         EXISTS (SELECT FROM last AS l WHERE l.generation = g.number) AS begun,'
        '         EXISTS (SELECT FROM last AS l WHERE l.generation > g.number) AS ended'
        '     FROM \00251$s.generation AS g WHERE g.outbox = $1)'
        ' SELECT p, s.partitions, s.begins, CASE WHEN s.ended THEN s.ends END'
        ' FROM spans AS s CROSS JOIN generate_series(0, s.partitions - 1) AS p'
        ' WHERE s.begun OR s.ended AND s.ends IS NOT NULL'
        ' ORDER BY s.number, p',
        '"postrider"', outbox || '_tick') USING outbox;
END
$body$;

-- Lists all outboxes, each with its payload type, current number of partitions, newest position and
-- creation time.
CREATE OR REPLACE FUNCTION "postrider".outboxes()
RETURNS TABLE (outbox text, payload text, partitions integer, head text, created_at timestamptz)
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT f.outbox, f.payload,
        (SELECT g.partitions FROM "postrider".generation g
            WHERE g.outbox = f.outbox ORDER BY g.number DESC LIMIT 1),
        "postrider".head(f.outbox), f.created_at
    FROM "postrider".feed f ORDER BY f.outbox
$body$;

-- Raises the number of partitions of an outbox, from the next tick on. `partitions` must be a
-- larger multiple of the current number. Stay within the limit of 1,024 partitions. The command
-- `postrider partitions raise` enforces it, but this function refuses only numbers above 65,536.
--
-- Errors: undefined_object (42704) if the outbox does not exist; invalid_parameter_value (22023)
-- for any other number.
CREATE OR REPLACE FUNCTION "postrider".raise_partitions(outbox text, partitions integer) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM "postrider".known_outbox(outbox);
    EXECUTE format('SELECT \0025s.\0025I($1)', '"postrider"', outbox || '_raise') USING partitions;
END
$body$;

-- Serialised writers: ULIDs that are known at the time of writing.
--
-- A writer locks a partition of a feed, draws ULIDs and uses them as keys of its own table; readers
-- follow that table itself by "ulid > cursor order by ulid". The lock is held to the end of the
-- transaction, so a ULID never commits after a larger one of its partition. Different partitions
-- don't wait for each other.

-- Creates a feed for serialised writers, or raises its number of partitions. A second call with the
-- same arguments changes nothing. The writer chooses each key's partition, for example with
-- `partition_of(key, partitions)`.
--
-- Errors: invalid_parameter_value (22023) unless `feed` has 1 to 255 bytes and `partitions` is
-- between 1 and 1,024 and not lower than before.
CREATE OR REPLACE FUNCTION "postrider".setup_serialised_feed(feed text, partitions integer)
RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    has integer := (SELECT count(*) FROM "postrider".serialised s
        WHERE s.feed = setup_serialised_feed.feed);
BEGIN
    IF feed IS NULL OR feed = '' OR octet_length(feed) > 255 THEN
        RAISE EXCEPTION 'the name of a feed must have 1 to 255 bytes'
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF partitions IS NULL OR partitions NOT BETWEEN 1 AND 1024 THEN
        RAISE EXCEPTION 'partitions: \0025 is not between 1 and 1024', partitions
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF partitions < has THEN
        RAISE EXCEPTION 'feed "\0025" has \0025 partitions; the number can be raised, not lowered',
            feed, has
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    INSERT INTO "postrider".serialised AS s (feed, partition)
    SELECT setup_serialised_feed.feed, p FROM generate_series(0, partitions - 1) AS p
    ON CONFLICT DO NOTHING;
    PERFORM "postrider".save_setup();
END
$body$;

-- Lists the feeds for serialised writers, each with its number of partitions.
CREATE OR REPLACE FUNCTION "postrider".serialised_feeds() RETURNS TABLE (feed text, partitions integer)
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT s.feed, count(*)::integer FROM "postrider".serialised s GROUP BY 1 ORDER BY 1
$body$;

-- Removes a feed for serialised writers. Your own table is not changed. If you set the feed up
-- again, its ULIDs start at the current time.
CREATE OR REPLACE FUNCTION "postrider".teardown_serialised_feed(feed text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    DELETE FROM "postrider".serialised s WHERE s.feed = $1;
    PERFORM "postrider".save_setup();
END
$body$;

CREATE OR REPLACE FUNCTION "postrider".no_serialised_partition(feed text, partition integer)
RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RAISE EXCEPTION 'feed "\0025" has no partition \0025 for serialised writers', left(feed, 64), partition
        USING ERRCODE = 'undefined_object',
            HINT = 'List the feeds with serialised_feeds(), or create one with'
                ' setup_serialised_feed(feed, partitions).';
END
$body$;

-- Locks one partition of a feed for serialised writers until this transaction ends. Call it before
-- `next_ulid`. It waits for the writer that holds the lock, up to lock_timeout.
--
-- Errors: undefined_object (42704) if the feed or the partition does not exist; lock_not_available
-- (55P03) after lock_timeout.
CREATE OR REPLACE FUNCTION "postrider".lock_feed(feed text, partition integer) RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    -- The row is the lock. After a writer that committed, the server reads the time again, so it is
    -- not older than that writer's.
    UPDATE "postrider".serialised AS s
    SET locked_by = pg_current_xact_id(),
        locked_ms = floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint
    WHERE s.feed = lock_feed.feed AND s.partition = lock_feed.partition;
    IF FOUND THEN
        RETURN;
    END IF;
    IF ("postrider".is_emptied() AND partition >= 0
        AND partition < ("postrider".saved_setup()->'serialised'->feed)::integer) IS NOT TRUE
    THEN
        PERFORM "postrider".no_serialised_partition(feed, partition);
    END IF;
    INSERT INTO "postrider".serialised VALUES ($1, $2) ON CONFLICT DO NOTHING;
    PERFORM "postrider".lock_feed(feed, partition);
END
$body$;

-- Where a range of ULIDs begins and what is left for the next one. A newer time begins at ten
-- random bytes; an equal or earlier one freezes the time and goes on counting. Bytewise order is
-- the order of allocation, whatever the clock does.
CREATE OR REPLACE FUNCTION "postrider".ulid_range(
    INOUT high bigint, INOUT next_low bigint, time_ms bigint, count bigint, random bytea,
    OUT first uuid
) LANGUAGE plpgsql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    low bigint := next_low;
BEGIN
    IF octet_length(random) IS DISTINCT FROM 10 THEN
        RAISE EXCEPTION 'the argument "random" must have 10 bytes'
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF time_ms > high >> 16 THEN
        high := time_ms << 16
            | ('x' || encode(substring(random FROM 1 FOR 2), 'hex'))::bit(16)::integer;
        low := (('x' || encode(substring(random FROM 3), 'hex'))::bit(64)
            & x'BFFFFFFFFFFFFFFF')::bigint;
    END IF;
    next_low := low + count;
    IF low < 0 AND next_low >= 0 THEN
        RAISE EXCEPTION 'cannot allocate more than 2^62 ULIDs in one millisecond'
            USING ERRCODE = 'numeric_value_out_of_range';
    END IF;
    first := encode(int8send(high) || int8send(low), 'hex')::uuid;
END
$body$;

-- Allocates `count` consecutive ULIDs in a partition, and returns the first as a uuid. The others
-- are `ulid_plus(first, 1)` and so on. Within a partition, ULIDs sort in commit order.
--
-- Errors: PR007 unless this transaction has called `lock_feed` for the partition; undefined_object
-- (42704) if the feed or the partition does not exist; invalid_parameter_value (22023) if `count`
-- is below 1.
CREATE OR REPLACE FUNCTION "postrider".next_ulid(feed text, partition integer, count integer DEFAULT 1)
RETURNS uuid LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
    place "postrider".serialised\0025ROWTYPE;
    range pg_catalog.record;
BEGIN
    IF count IS NULL OR count < 1 THEN
        RAISE EXCEPTION 'the argument "count" is \0025, but must be at least 1', count
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    SELECT * INTO place FROM "postrider".serialised AS s
        WHERE s.feed = next_ulid.feed AND s.partition = next_ulid.partition;
    IF NOT FOUND THEN
        PERFORM "postrider".no_serialised_partition(feed, partition);
    END IF;
    IF place.locked_by IS NULL
        OR place.locked_by IS DISTINCT FROM pg_current_xact_id_if_assigned()
    THEN
        RAISE EXCEPTION 'partition \0025 of feed "\0025" is not locked by this transaction', partition, feed
            USING ERRCODE = 'PR007',
                HINT = 'Call lock_feed(feed, partition) first, in the same transaction.';
    END IF;
    -- Two such UUIDs hold 20 bytes of which at least ten are random from end to end.
    range := "postrider".ulid_range(place.high, place.next_low, place.locked_ms, count,
        substring(uuid_send(gen_random_uuid()) FROM 1 FOR 6)
            || substring(uuid_send(gen_random_uuid()) FROM 11 FOR 4));
    UPDATE "postrider".serialised AS s SET high = range.high, next_low = range.next_low
        WHERE s.feed = next_ulid.feed AND s.partition = next_ulid.partition;
    RETURN range.first;
END
$body$;

-- Returns the ULID that comes `n` after `ulid`. Use it only within a range that `next_ulid`
-- allocated.
CREATE OR REPLACE FUNCTION "postrider".ulid_plus(ulid uuid, n bigint) RETURNS uuid
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN encode(substring(uuid_send(ulid) FROM 1 FOR 8)
    || int8send(('x' || encode(substring(uuid_send(ulid) FROM 9), 'hex'))::bit(64)::bigint + n),
    'hex')::uuid;

-- Returns a ULID as text of 26 characters.
CREATE OR REPLACE FUNCTION "postrider".ulid_text(ulid uuid) RETURNS text
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN "postrider".position_text(
    ('x' || encode(substring(uuid_send(ulid) FROM 1 FOR 8), 'hex'))::bit(64)::bigint,
    ('x' || encode(substring(uuid_send(ulid) FROM 9), 'hex'))::bit(64)::bigint);

-- Returns the ULID that a text of 26 characters stands for, as a uuid.
--
-- Errors: invalid_parameter_value (22023) if the text is not a ULID.
CREATE OR REPLACE FUNCTION "postrider".ulid_of_text(ulid text) RETURNS uuid
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN encode(int8send(substring("postrider".position_bits(ulid) FROM 1 FOR 64)::bit(64)::bigint)
    || int8send(substring("postrider".position_bits(ulid) FROM 65)::bit(64)::bigint), 'hex')::uuid;

-- Returns the time in a ULID, to the millisecond.
CREATE OR REPLACE FUNCTION "postrider".ulid_time(ulid uuid) RETURNS timestamptz
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN to_timestamp(
    ('x' || encode(substring(uuid_send(ulid) FROM 1 FOR 6), 'hex'))::bit(48)::bigint / 1000.0);

-- A setting's text as milliseconds; 0 where it is off.
CREATE OR REPLACE FUNCTION "postrider".setting_ms(value text, unit text) RETURNS numeric
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN substring(value FROM E'^\005C\005Cs*([0-9.]+)')::numeric
    * CASE coalesce(substring(value FROM '[a-z]+'), unit)
        WHEN 'us' THEN 0.001 WHEN 's' THEN 1000 WHEN 'min' THEN 60000 WHEN 'h' THEN 3600000
        WHEN 'd' THEN 86400000 ELSE 1 END;

-- Lists the timeouts that are off or too long for a writing `role`, each with its value and advice.
-- These timeouts limit how long a dead client can hold its locks. No rows means that all are fine.
--
-- It reads the settings of the role and the database, then those of the server. If the current
-- connection overrides a setting, the server's value is not visible, and the row says so.
CREATE OR REPLACE FUNCTION "postrider".check_settings(role name DEFAULT current_user)
RETURNS TABLE (setting text, value text, advice text) LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp AS $body$
    WITH wanted (name, most_ms, advice) AS (VALUES
        ('idle_in_transaction_session_timeout', 60000,
            'a client that disappears during a transaction keeps its locks until the server'
                ' notices; set this parameter to 30s for the roles that write'),
        ('tcp_user_timeout', 120000,
            'the server resends data to a dead client for many minutes; set this parameter to 30s'),
        ('tcp_keepalives_idle', 120000,
            'the server waits a long time before it probes an idle connection; set this parameter'
                ' to 30s'),
        ('client_connection_check_interval', 60000,
            'a long statement keeps running after its client has disappeared; set this parameter'
                ' to 10s')
    ), own AS (
        -- The most special one wins: role in database, role, database.
        SELECT DISTINCT ON (n) split_part(c, '=', 1) AS n, substr(c, strpos(c, '=') + 1) AS v
        FROM pg_db_role_setting AS s
        CROSS JOIN LATERAL unnest(s.setconfig) AS c
        CROSS JOIN LATERAL split_part(c, '=', 1) AS n
        WHERE s.setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = $1))
            AND s.setdatabase IN (0, (SELECT oid FROM pg_database
                WHERE datname = current_database()))
        ORDER BY n, s.setrole = 0, s.setdatabase = 0
    ), found AS (
        SELECT w.*, s.unit, CASE
            WHEN o.v IS NOT NULL THEN o.v
            WHEN s.source IN ('client', 'session', 'interactive', 'user', 'database user') THEN NULL
            ELSE s.setting END AS v
        FROM wanted w JOIN pg_settings s ON s.name = w.name LEFT JOIN own o ON o.n = w.name
    )
    SELECT f.name::text, coalesce(f.v, 'not visible from this connection'), f.advice::text
    FROM found f
    WHERE f.v IS NULL OR "postrider".setting_ms(f.v, f.unit) NOT BETWEEN 1 AND f.most_ms
    ORDER BY f.name
$body$;

-- Checks of an application's table before Postrider reads it or deletes from it.
--
-- PostgreSQL runs a table's triggers, constraints, index expressions and casts with the rights of
-- whoever uses the table. So every role that can attach code to it must have those rights already,
-- or must be trusted explicitly. Row security must not hide a row either. These functions only read
-- the catalogue.

-- Whether a role is a superuser, or can act as the outbox's owner or as one of `trusted`.
CREATE OR REPLACE FUNCTION "postrider".is_trusted_role(role oid, trusted name[]) RETURNS boolean
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN pg_has_role(role, (SELECT c.relowner FROM pg_class AS c
            WHERE c.oid = format('\0025I.feed', 'postrider')::regclass), 'MEMBER')
        OR EXISTS (SELECT FROM pg_roles AS r
            WHERE r.rolname = ANY (trusted) AND pg_has_role(role, r.oid, 'MEMBER'));
END
$body$;

-- Returns the owner to trust after a call with this trust_owner. NULL keeps the earlier choice.
CREATE OR REPLACE FUNCTION "postrider".choose_trusted_owner(
    source regclass, trust_owner boolean, earlier name
) RETURNS name LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT CASE WHEN trust_owner IS NULL THEN earlier
        WHEN trust_owner THEN pg_get_userbyid(c.relowner) END
    FROM pg_class AS c WHERE c.oid = source
$body$;

-- Lists what reading a table or view can reach: child tables, indexes, constraints, types, casts
-- and functions. for_writes adds triggers, policies, defaults and the tables that foreign keys
-- change. It cannot see what a function's body calls.
CREATE OR REPLACE FUNCTION "postrider".list_reachable(source regclass, for_writes boolean)
RETURNS TABLE (class oid, object oid)
LANGUAGE plpgsql STABLE ROWS 10 SET search_path = pg_catalog, pg_temp SET jit = off
SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    relation constant pg_catalog.oid := 'pg_class'::regclass;
    parts    constant pg_catalog.regclass[] :=
        '{pg_class,pg_constraint,pg_statistic_ext,pg_rewrite}';
    on_write constant pg_catalog.regclass[] := '{pg_trigger,pg_policy,pg_attrdef}';
    code     constant pg_catalog.regclass[] := '{pg_type,pg_proc,pg_operator}';
BEGIN
    RETURN QUERY WITH RECURSIVE reached (class, object) AS (
        SELECT relation, source::oid
        UNION
        SELECT n.* FROM reached AS r CROSS JOIN LATERAL (
            -- What it uses. Policies are left to check_row_security.
            SELECT d.refclassid, d.refobjid FROM pg_depend AS d
            WHERE d.classid = r.class AND d.objid = r.object AND r.class <> 'pg_policy'::regclass
                AND (d.refclassid = ANY (code) OR d.refclassid = relation
                    AND r.class IN ('pg_rewrite'::regclass, 'pg_type'::regclass))
            UNION ALL
            -- What belongs to it.
            SELECT d.classid, d.objid FROM pg_depend AS d
            WHERE d.refclassid = r.class AND d.refobjid = r.object AND d.deptype IN ('a', 'i')
                AND (d.classid = ANY (parts) OR for_writes AND d.classid = ANY (on_write))
            UNION ALL
            SELECT relation, i.inhrelid FROM pg_inherits AS i
            WHERE r.class = relation AND i.inhparent = r.object
            UNION ALL
            SELECT k.tableoid, k.oid FROM pg_cast AS k WHERE r.class = 'pg_type'::regclass
                AND k.castsource = r.object AND k.casttarget IN ('json'::regtype, 'text'::regtype)
            UNION ALL
            SELECT relation, k.conrelid FROM pg_trigger AS t
            JOIN pg_constraint AS k ON k.oid = t.tgconstraint AND k.confrelid = t.tgrelid
            WHERE for_writes AND r.class = relation AND t.tgrelid = r.object
                AND (k.confdeltype IN ('c', 'n', 'd') OR k.confupdtype IN ('c', 'n', 'd'))
        ) AS n)
    SELECT r.class, r.object FROM reached AS r;
END
$body$;

-- Describes the nearest reachable table, type or function of an untrusted role; NULL without one.
CREATE OR REPLACE FUNCTION "postrider".find_untrusted_object(
    source regclass, trusted name[], for_writes boolean
) RETURNS text LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    r pg_catalog.record;
BEGIN
    FOR r IN SELECT l.class, l.object, CASE l.class
            WHEN 'pg_class'::regclass THEN (SELECT relowner FROM pg_class WHERE oid = l.object)
            WHEN 'pg_type'::regclass THEN (SELECT typowner FROM pg_type WHERE oid = l.object)
            WHEN 'pg_proc'::regclass THEN (SELECT proowner FROM pg_proc WHERE oid = l.object)
        END AS owner FROM "postrider".list_reachable(source, for_writes) AS l
    LOOP
        IF r.owner IS NOT NULL AND NOT "postrider".is_trusted_role(r.owner, trusted) THEN
            RETURN (SELECT format('\0025s \0025s belongs to role \0025s, which could run code with the'
                ' privileges of any role that uses this object',
                o.type, o.identity, r.owner::regrole)
                FROM pg_identify_object(r.class, r.object, 0) AS o);
        END IF;
    END LOOP;
    RETURN NULL;
END
$body$;

-- Refuses a table through which an untrusted role could run code.
CREATE OR REPLACE FUNCTION "postrider".check_table_trust(
    source regclass, trusted name[], for_writes boolean
) RETURNS void LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    problem pg_catalog.text := "postrider".find_untrusted_object(source, trusted, for_writes);
BEGIN
    IF problem IS NOT NULL THEN
        RAISE EXCEPTION 'cannot use \0025: \0025', source, problem
            USING ERRCODE = 'insufficient_privilege', HINT = 'Transfer that object to the'
                ' outbox''s owner (ALTER ... OWNER TO). Or pass trust_owner => true to'
                ' adopt_table or setup_feed. The table''s owner then has your privileges and'
                ' those of the relay.';
    END IF;
END
$body$;

-- Returns the view of an adopted table, and the table that it reads, whatever that is called now.
-- Both are NULL if the view was dropped.
CREATE OR REPLACE FUNCTION "postrider".find_adopted(
    outbox text, OUT view regclass, OUT source regclass
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    view := to_regclass(format('\0025I.\0025I', 'postrider', outbox));
    SELECT d.refobjid INTO source FROM pg_depend AS d
    WHERE d.classid = 'pg_rewrite'::regclass AND d.objid = (SELECT r.oid FROM pg_rewrite AS r
            WHERE r.ev_class = view AND r.rulename = '_RETURN')
        AND d.refclassid = 'pg_class'::regclass AND d.refobjid <> view;
END
$body$;

-- Lists the triggers, rules and policies that a delete can reach: a hash of the definition, a space
-- and the name. It leaves out a partition's copy of a trigger, so new partitions change nothing.
CREATE OR REPLACE FUNCTION "postrider".list_hooks(view regclass) RETURNS SETOF text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp SET datestyle = 'ISO'
SET intervalstyle = 'postgres' SET timezone = 'UTC' SET quote_all_identifiers = off AS $body$
    SELECT concat_ws(' ', encode(sha256(convert_to(h.definition, 'UTF8')), 'hex'), o.type,
        o.identity)
    FROM "postrider".list_reachable(view, true) AS l
    CROSS JOIN LATERAL (
        SELECT pg_get_triggerdef(t.oid) FROM pg_trigger AS t
        WHERE t.tableoid = l.class AND t.oid = l.object AND NOT t.tgisinternal AND t.tgparentid = 0
        UNION ALL
        SELECT pg_get_ruledef(r.oid) FROM pg_rewrite AS r
        WHERE r.tableoid = l.class AND r.oid = l.object AND r.rulename <> '_RETURN'
        UNION ALL
        SELECT concat(p.polcmd, pg_get_expr(p.polqual, p.polrelid)) FROM pg_policy AS p
        WHERE p.tableoid = l.class AND p.oid = l.object
    ) AS h (definition)
    CROSS JOIN LATERAL pg_identify_object(l.class, l.object, 0) AS o
$body$;

-- Says why writing to an adopted table could run another role's code, with the remedy; else NULL.
-- A trigger needs no function of its author for that: its WHEN condition can run a query.
CREATE OR REPLACE FUNCTION "postrider".find_write_obstacle(outbox text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a    "postrider".adopted\0025ROWTYPE;
    view pg_catalog.regclass := ("postrider".find_adopted(outbox)).view;
BEGIN
    SELECT * INTO STRICT a FROM "postrider".adopted AS k WHERE k.outbox = find_write_obstacle.outbox;
    RETURN coalesce(
        "postrider".find_untrusted_object(view, ARRAY[a.trusted_owner], true)
            || '; transfer that object to the outbox''s owner (ALTER ... OWNER TO)',
        (SELECT format('\00251$s may create triggers on \00252$s; run REVOKE TRIGGER ON \00252$s FROM \00251$s',
                coalesce(nullif(g.grantee, 0)::regrole::text, 'PUBLIC'), c.oid::regclass)
            FROM "postrider".list_reachable(view, true) AS l
            JOIN pg_class AS c ON c.tableoid = l.class AND c.oid = l.object
            CROSS JOIN LATERAL aclexplode(c.relacl) AS g
            WHERE g.privilege_type = 'TRIGGER' AND (g.grantee = 0
                OR NOT "postrider".is_trusted_role(g.grantee, ARRAY[a.trusted_owner]))
            LIMIT 1),
        (SELECT format('adopt_table has not accepted \0025s: it was added or changed after the last'
            ' call; drop that object, or review it and run SELECT \0025I.adopt_table(\0025L, \0025L, \0025L, \0025L)',
                string_agg(substring(h FROM ' (.*)'), ', ' ORDER BY h), 'postrider', a.source,
                a.mapping, a.columns::text, a.outbox)
            FROM "postrider".list_hooks(view) AS h WHERE h <> ALL (a.hooks) HAVING count(*) > 0));
END
$body$;

-- Says why retention must not delete the rows of an adopted table, with the remedy. NULL if it may,
-- or if the mapping asks for no deletes.
CREATE OR REPLACE FUNCTION "postrider".find_delete_obstacle(outbox text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a "postrider".adopted\0025ROWTYPE;
BEGIN
    SELECT * INTO STRICT a FROM "postrider".adopted AS k WHERE k.outbox = find_delete_obstacle.outbox;
    IF (a.mapping->'delete')::boolean IS NOT TRUE THEN
        RETURN NULL;
    END IF;
    RETURN format('deletes from \0025s are stopped: ', a.source)
        || "postrider".find_write_obstacle(outbox);
END
$body$;

-- Whether the named policy shows the current role every row, in a session of `login` (NULL: of some
-- role). Its condition must be `true` or `session_user = 'role'`, with no restrictive policy.
CREATE OR REPLACE FUNCTION "postrider".is_full_policy(
    source regclass, policy text, deletes boolean, login name
) RETURNS boolean LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp
SET quote_all_identifiers = off AS $body$
BEGIN
    RETURN (SELECT bool_and(p.polpermissive) AND bool_or(p.polname = policy
            AND (p.polcmd = '*' OR NOT deletes)
            AND pg_get_expr(p.polqual, p.polrelid) IN (SELECT 'true' UNION ALL
                SELECT format('(SESSION_USER = \0025L::name)', r.rolname) FROM pg_roles AS r
                WHERE login IS NULL OR r.rolname = login))
        FROM pg_policy AS p
        WHERE p.polrelid = source AND (p.polcmd IN ('*', 'r') OR deletes AND p.polcmd = 'd')
            AND EXISTS (SELECT FROM unnest(p.polroles) AS r WHERE r = 0 OR pg_has_role(r, 'USAGE'))
    ) IS TRUE;
END
$body$;

-- Raises PR010 if row security can hide rows of an adopted table. A view reads with the policies of
-- its owner, so this must run as that role: each adopted table has a function NAME_check that does.
CREATE OR REPLACE FUNCTION "postrider".check_row_security(outbox text, login name) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    t pg_catalog.record := "postrider".find_adopted(outbox);
BEGIN
    IF NOT (SELECT c.relrowsecurity FROM pg_class AS c WHERE c.oid = t.source) THEN
        RETURN;
    END IF;
    IF (SELECT pg_get_userbyid(c.relowner) FROM pg_class AS c WHERE c.oid = t.view) <> current_user
    THEN
        RAISE EXCEPTION 'cannot check row security on \0025: its view has a new owner; run ALTER VIEW'
            ' \0025 OWNER TO \0025', t.source, t.view, quote_ident(current_user) USING ERRCODE = 'PR010';
    END IF;
    IF row_security_active(t.source) AND NOT (SELECT "postrider".is_full_policy(t.source,
            a.mapping->>'policy', (a.mapping->'delete')::boolean IS TRUE, login)
        FROM "postrider".adopted AS a WHERE a.outbox = check_row_security.outbox)
    THEN
        RAISE EXCEPTION USING ERRCODE = 'PR010', MESSAGE = format('cannot read \00251$s: row security'
            ' can hide events from role \00252$I; run ALTER ROLE \00252$I BYPASSRLS, or use a policy'
            ' instead. For a policy, run CREATE POLICY postrider ON \00251$s TO \00252$I USING'
            ' (session_user = \00253$L) and call adopt_table with "policy": "postrider" in the'
            ' mapping. No restrictive policy may apply to \00252$I',
            t.source, current_user, 'the_relay_role');
    END IF;
END
$body$;

-- Lists the problems of an adopted table that need action, each with its remedy: row security,
-- changed columns, a dropped table, untrusted owners and stopped deletes. Returns no rows for other
-- outboxes.
CREATE OR REPLACE FUNCTION "postrider".list_adopted_problems(outbox text) RETURNS SETOF text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a      "postrider".adopted\0025ROWTYPE;
    t      pg_catalog.record := "postrider".find_adopted(outbox);
    hidden pg_catalog.text;
BEGIN
    SELECT * INTO a FROM "postrider".adopted AS k WHERE k.outbox = list_adopted_problems.outbox;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    BEGIN
        EXECUTE format('SELECT \0025I.\0025I(NULL::name)', 'postrider', outbox || '_check');
    EXCEPTION WHEN SQLSTATE 'PR010' THEN
        hidden := SQLERRM;
    END;
    RETURN QUERY SELECT p FROM unnest(ARRAY[hidden,
        "postrider".find_untrusted_object(t.view, ARRAY[a.trusted_owner], false) || format(
            '; transfer that object to the outbox''s owner, or trust the table''s owner with the'
                ' relay''s privileges: SELECT \0025I.adopt_table(\0025L, \0025L, \0025L, \0025L, trust_owner => true)',
                'postrider', a.source,
            a.mapping, a.columns::text, a.outbox),
        "postrider".find_delete_obstacle(outbox)]) AS p WHERE p IS NOT NULL;
END
$body$;

-- Finds rows that the feed would pass over, and mends what can be mended.
--
-- The feed has read everything if the application writes to the table that the feed reads, and no
-- row appears at or below a tick's last number unless its transaction was open at that tick.
-- Each outbox has a function NAME_audit that checks the second half with these.

-- Whether a row with this xmin was written after transaction `own` began. An update counts, too.
CREATE OR REPLACE FUNCTION "postrider".is_newer_version(version xid, own xid8) RETURNS boolean
LANGUAGE sql STABLE RETURN age(version) >= 0 AND age(version) < age(own::xid);

-- Returns the table that holds an outbox's rows, its quoted columns, and its sequence.
CREATE OR REPLACE FUNCTION "postrider".find_numbering(
    outbox text, OUT source regclass, OUT xid text, OUT seq text, OUT sequence regclass
) LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce(("postrider".find_adopted(f.outbox)).source,
            format('\0025I.\0025I', 'postrider'::text, f.outbox)::regclass),
        CASE WHEN a.outbox IS NULL THEN 'xid' WHEN a.columns THEN 'postrider_xid' END,
        coalesce(a.number, 'seq'),
        coalesce(a.sequence, format('\0025I.\0025I', 'postrider'::text, f.outbox || '_seq'))::regclass
    FROM "postrider".feed AS f LEFT JOIN "postrider".adopted AS a ON a.outbox = f.outbox
    WHERE f.outbox = $1
$body$;

-- Whether the row with this number was written after a tick. False for a tick of another cluster.
CREATE OR REPLACE FUNCTION "postrider".is_written_after(
    outbox text, seq bigint, system bigint, own xid8
) RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    n     pg_catalog.record := "postrider".find_numbering(outbox);
    later boolean;
    here  bigint := "postrider".read_system_id();
BEGIN
    EXECUTE format('SELECT EXISTS (SELECT FROM \0025s AS o WHERE o.\0025s = $1'
        ' AND \0025I.is_newer_version(o.xmin, $2))', n.source, n.seq, 'postrider')
        INTO later USING seq, own;
    IF later AND -1 IN (system, here) THEN
        -- Without an identifier: a tick is of this cluster if it was not copied.
        EXECUTE format('SELECT EXISTS (SELECT FROM \0025I.\0025I AS t WHERE t.system = $1 AND t.own = $2'
            ' AND t.xmin = t.own::xid)', 'postrider', outbox || '_tick')
            INTO later USING system, own;
        RETURN later;
    END IF;
    RETURN later AND system = here;
END
$body$;

-- Counts the rows behind a tick that were written after it, and the rows above the sequence. Looks
-- at 100,000 rows of each kind at most.
CREATE OR REPLACE FUNCTION "postrider".count_misnumbered(
    outbox text, head bigint, drawn bigint, own xid8
) RETURNS bigint LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    n     pg_catalog.record := "postrider".find_numbering(outbox);
    total bigint;
BEGIN
    EXECUTE format('SELECT count(*) FROM ((SELECT \00253$I.is_newer_version(o.xmin, $3) FROM \00251$s AS o'
        ' WHERE o.\00252$s <= least($1, $2) ORDER BY o.\00252$s DESC LIMIT $4) UNION ALL (SELECT true'
        ' FROM \00251$s AS o WHERE o.\00252$s > greatest($1, $2) LIMIT $4)) AS r (counts) WHERE r.counts',
        n.source, n.seq, 'postrider') INTO total USING head, drawn, own, 100000;
    RETURN total;
END
$body$;

-- Returns the highest number in a range of an adopted table, and a hash of that row's id. Without
-- a row it returns `least_seq`. Avoids the view, whose cast hides the index of an integer column.
-- NULL if the number has no index: a scan would cost too much for each tick.
CREATE OR REPLACE FUNCTION "postrider".find_last_row(
    outbox text, least_seq bigint, most bigint, OUT seq bigint, OUT id uuid
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    adopted pg_catalog.regclass := ("postrider".find_adopted(outbox)).source;
    names   pg_catalog.record;
BEGIN
    SELECT a.number, (SELECT 'o.' || quote_ident(c.attname) FROM pg_attribute AS c
            WHERE c.attrelid = adopted AND c.attname = coalesce(a.mapping->>'id', 'id')::name) AS id
        INTO names FROM "postrider".adopted AS a WHERE a.outbox = find_last_row.outbox
            AND EXISTS (SELECT FROM pg_index AS i
                JOIN pg_attribute AS c ON c.attrelid = i.indrelid AND c.attnum = i.indkey[0]
                WHERE i.indrelid = adopted AND i.indisvalid AND i.indpred IS NULL
                    AND quote_ident(c.attname) = a.number);
    IF FOUND THEN
        -- Of two rows with one number, the later one shows that it was drawn twice.
        EXECUTE format('SELECT o.\00251$s, md5(concat(\00252$s))::uuid FROM \00253$s AS o'
            ' WHERE o.\00251$s BETWEEN $1 AND $2 ORDER BY 1 DESC, age(o.xmin) LIMIT 1', names.number,
            coalesce(names.id, 'NULL'), adopted) INTO seq, id USING least_seq, most;
        seq := coalesce(seq, least_seq);
    END IF;
END
$body$;

-- RESTART gives a sequence a new file and keeps its definition. Other causes of a new file, such
-- as a wider type or a restore, also change this hash of the definition.
CREATE OR REPLACE FUNCTION "postrider".hash_sequence(sequence regclass) RETURNS integer
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT hashtext(concat(s, c.relpersistence)) FROM pg_sequence AS s
        JOIN pg_class AS c ON c.oid = s.seqrelid WHERE s.seqrelid = sequence);
END
$body$;

-- Repairs an outbox whose sequence was set back (error PR006). It moves the sequence past the
-- newest tick, and gives new numbers to the rows written since then, in their order. Returns how
-- many rows it changed. Writers and ticks wait until the transaction ends. If an adopted
-- table's integer ids were set back too, all its events get new ids.
--
-- Errors: undefined_object (42704) if the outbox does not exist; PR007 outside READ COMMITTED, or
-- for an adopted table without `add_columns`; PR010 if the update could run an untrusted role's
-- code.
CREATE OR REPLACE FUNCTION "postrider".renumber(outbox text) RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    n        pg_catalog.record := "postrider".find_numbering(outbox);
    p        pg_catalog.record;
    r        pg_catalog.record;
    obstacle pg_catalog.text;
    moved    bigint := 0;
    reused   boolean;
BEGIN
    PERFORM "postrider".known_outbox(outbox);
    IF n.xid IS NULL OR current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'the function renumber needs a READ COMMITTED transaction, and a table'
            ' with transaction ids'
            USING ERRCODE = 'PR007';
    END IF;
    EXECUTE format('LOCK TABLE \0025I.\0025I, \0025s IN SHARE ROW EXCLUSIVE MODE', 'postrider',
        outbox || '_tick_lock', n.source);
    SELECT "postrider".find_write_obstacle(a.outbox) INTO obstacle
        FROM "postrider".adopted AS a WHERE a.outbox = renumber.outbox;
    IF obstacle IS NOT NULL THEN
        RAISE EXCEPTION 'cannot renumber \0025: \0025', n.source, obstacle USING ERRCODE = 'PR010';
    END IF;
    EXECUTE format('SELECT *, xmin AS version FROM \0025I.\0025I ORDER BY stamp DESC LIMIT 1',
        'postrider', outbox || '_tick') INTO STRICT p;
    reused := "postrider".find_reused_ids(outbox) IS NOT NULL;
    -- Ignores the upper half of all numbers: one forged row there would use the sequence up.
    EXECUTE format('SELECT setval($1, greatest(max(o.\00251$s), pg_sequence_last_value($1), $2, 1))'
        ' FROM \00252$s AS o WHERE o.\00251$s < 1::bigint << 62', n.seq, n.source)
        USING n.sequence, p.seq_hi;
    -- In a copy, the rows that came with it keep their numbers, and the new ones follow them.
    FOR r IN EXECUTE format(CASE WHEN p.version <> p.own::xid
            THEN 'SELECT o.leaf AS tableoid, o.place AS ctid'
                ' FROM \00254$I.list_new_rows($5, $6, NULL) AS o ORDER BY o.seq'
            ELSE 'SELECT o.tableoid, o.ctid FROM \00251$s AS o'
                ' WHERE o.\00253$s > $4 OR NOT pg_visible_in_snapshot(o.\00252$s, $1)'
                ' AND (o.\00253$s > $2 OR \00254$I.is_newer_version(o.xmin, $3)) ORDER BY o.\00253$s' END,
        n.source, n.xid, n.seq, 'postrider')
        USING p.snap, p.floor, p.own, p.seq_hi, outbox, p.version
    LOOP
        EXECUTE format('UPDATE \0025s SET \0025s = DEFAULT, \0025s = DEFAULT WHERE tableoid = $1 AND ctid = $2',
            n.source, n.xid, n.seq) USING r.tableoid, r.ctid;
        moved := moved + 1;
    END LOOP;
    IF reused THEN
        PERFORM "postrider".renew_event_ids(outbox);
    END IF;
    RETURN moved;
END
$body$;

-- Raises PR010 if another table has taken the name of an adopted one. A rename alone is harmless.
-- `numbers` names the sequence that the calling routine was made for; it must still be the table's.
CREATE OR REPLACE FUNCTION "postrider".check_table_name(outbox text, numbers text) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a   "postrider".adopted\0025ROWTYPE;
    old pg_catalog.regclass := ("postrider".find_adopted(outbox)).source;
    seq pg_catalog.regclass := to_regclass(numbers);
BEGIN
    SELECT * INTO STRICT a FROM "postrider".adopted AS k WHERE k.outbox = check_table_name.outbox;
    IF a.sequence <> numbers THEN
        -- The caller waited for adopt_table. A tick with the old sequence would skip the new rows.
        RAISE EXCEPTION 'outbox "\0025" moved to another table during this call; retry', a.outbox
            USING ERRCODE = 'serialization_failure';
    END IF;
    IF to_regclass(a.source) <> old THEN
        -- A view under the old name is a usual way to keep old writers working.
        IF (SELECT c.relkind FROM pg_class AS c WHERE c.oid = to_regclass(a.source)) <> 'v' THEN
            RAISE EXCEPTION USING ERRCODE = 'PR010', MESSAGE = format('the name \00251$s now belongs'
                ' to another table, but outbox "\00252$s" still reads \00253$s; to read the new table,'
                ' run SELECT \00254$I.adopt_table(\00251$L, \00255$L, \00256$L, \00252$L)', a.source, a.outbox, old,
                'postrider', a.mapping, a.columns::text);
        END IF;
    END IF;
    -- A stranger's sequence under that name would move the head past rows that are yet to come.
    IF old IS NOT NULL AND NOT EXISTS (
        SELECT FROM pg_depend AS d WHERE d.classid = 'pg_class'::regclass AND d.objid = seq
            AND d.refclassid = 'pg_class'::regclass AND d.refobjid = old
        UNION ALL
        SELECT FROM pg_attrdef AS e
        JOIN pg_depend AS d ON d.classid = 'pg_attrdef'::regclass AND d.objid = e.oid
        WHERE e.adrelid = old AND d.refclassid = 'pg_class'::regclass AND d.refobjid = seq)
    THEN
        RAISE EXCEPTION 'outbox "\0025" needs the sequence \0025, but table \0025 has no such sequence;'
            ' restore the sequence''s previous name and schema',
            a.outbox, numbers, old USING ERRCODE = 'PR010';
    END IF;
END
$body$;

-- Whether all consumers of an outbox read the log, which does not depend on numbers.
CREATE OR REPLACE FUNCTION "postrider".is_log_only(outbox text) RETURNS boolean
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT bool_and(c.partition = 'wal') IS TRUE FROM "postrider".checkpoint AS c WHERE c.outbox = $1
$body$;

-- Refuses to move a feed from table `old` to the one that has its name now if rows would be lost:
-- undelivered rows that only the old table has, or rows behind the head that only the new one has.
-- Writers of both tables wait until the transaction ends.
CREATE OR REPLACE FUNCTION "postrider".check_replacement(a "postrider".adopted, old regclass) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    ticks   pg_catalog.text := format('\0025I.\0025I', 'postrider', a.outbox || '_tick');
    id      pg_catalog.text :=
        ("postrider".mapped_field(a.source::regclass, a.mapping, 'id', '{id}')).expression;
    -- Counts the rows of one table that another lacks, on one side of tick t.
    missing pg_catalog.text := 'SELECT count(*), min(d.seq) FROM (SELECT \00251$s FROM \00252$s AS o,'
        ' \00253$s AS t WHERE t.stamp = $1 AND (\00254$s) EXCEPT SELECT \00251$s FROM \00255$s AS o) AS d (seq)';
    columns pg_catalog.text := format('o.\0025s::bigint, concat(\0025s)', a.number, id)
        || CASE WHEN a.columns THEN ', o.postrider_xid' ELSE '' END;
    behind  pg_catalog.text := CASE WHEN a.columns
        THEN 'o.postrider_seq <= t.floor OR pg_visible_in_snapshot(o.postrider_xid, t.snap)'
        ELSE format('o.\0025s <= t.seq_hi', a.number) END;
    head    bigint;
    passed  bigint;
    lost    pg_catalog.record;
BEGIN
    IF old IS NULL OR old = a.source::regclass OR "postrider".is_log_only(a.outbox) THEN
        RETURN;
    END IF;
    EXECUTE format('LOCK TABLE \0025s, \0025s IN SHARE MODE', old, a.source);
    PERFORM "postrider".check_table_trust(old, ARRAY[a.trusted_owner], false);
    EXECUTE format('SELECT max(stamp), \0025I.\0025I() FROM \0025s', 'postrider', a.outbox || '_passed',
        ticks) INTO head, passed;
    EXECUTE format(missing, columns, old, ticks, 'NOT (' || behind || ')', a.source)
        INTO lost USING coalesce(passed, head);
    IF lost.count > 0 THEN
        RAISE EXCEPTION '\0025 has \0025 undelivered rows (from \0025 = \0025) that are not in \0025; copy them there'
            ' with all columns (OVERRIDING SYSTEM VALUE), then call adopt_table again',
            old, lost.count,
            a.number, lost.min, a.source USING ERRCODE = 'PR007';
    END IF;
    EXECUTE format(missing, columns, a.source, ticks,
        format('\0025s OR o.\0025s <= t.seq_hi', behind, a.number), old) INTO lost USING head;
    IF lost.count > 0 THEN
        RAISE EXCEPTION '\0025 has \0025 rows (from \0025 = \0025) that the feed would skip; stop the relay, then'
            ' call release_table and adopt_table to deliver the whole table',
            a.source, lost.count,
            a.number, lost.min USING ERRCODE = 'PR007';
    END IF;
END
$body$;

-- Creates the tables and functions of an adopted table from the texts of an ordinary outbox.
--
-- Other roles choose the names that go into these texts. So each name is quoted, filled text is
-- never searched again, and a function's body is quoted as a literal after it was filled.

-- What an ordinary outbox is made from, with its placeholders.
CREATE OR REPLACE FUNCTION "postrider".outbox_template(part text) RETURNS text
LANGUAGE sql IMMUTABLE
RETURN CASE part WHEN 'ticks' THEN '-- One cut of the feed each. Its records are the rows visible in its snapshot and not in the one of
-- the tick before, by seq.
CREATE TABLE {schema}.{outbox_tick} (
    -- The upper half of the ULIDs of its records: milliseconds << 16 | number within them.
    stamp      bigint      PRIMARY KEY,
    -- The sequence''s last value before the snapshot, and after it.
    seq_lo     bigint      NOT NULL,
    seq_hi     bigint      NOT NULL,
    -- Up to here all is settled by the last anchor: ids of transactions mean nothing there.
    floor      bigint      NOT NULL,
    -- The cluster that its transaction ids belong to.
    system     bigint      NOT NULL,
    -- This transaction''s own id, drawn after all of the above was read.
    own        xid8        NOT NULL DEFAULT pg_current_xact_id(),
    timeline   integer     NOT NULL,
    generation integer     NOT NULL,
    anchor     boolean     NOT NULL,
    snap       pg_snapshot NOT NULL
)
-- Whoever looks for the oldest steps over those that were deleted and not yet vacuumed. By shares
-- of the table, millions of them would gather.
WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 20000);
-- How far a snapshot''s ticks go, for retention.
CREATE INDEX ON {schema}.{outbox_tick} (system, own);
' || '-- The first tick of a new outbox. Runs in place of the last statement of 0001_outbox.sql.
INSERT INTO {schema}.{outbox_tick}
    (stamp, seq_lo, seq_hi, floor, system, timeline, generation, anchor, snap)
SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint << 16, 0, 0, 0,
    {schema}.read_system_id(), concat(''x'', {schema}.read_timeline())::bit(32)::integer,
    0, false, pg_current_snapshot();
'
    WHEN 'functions' THEN '-- The feed of one outbox: making ticks and reading between them. Placeholders are those of
-- migrations/0001_outbox.sql. Adopted tables use this file as a template.
--
-- With row_security off, the server raises an error where a policy would hide rows. An adopted
-- table may have a policy that shows all rows, so its functions have it on and call NAME_check.

-- Cuts the feed where it stands now, if anything may have come since the newest tick.
--
-- Takes the tick lock (one tick at a time) and nothing that a writer would wait for. It must not
-- have a transaction id before its last statement: each number below is read in a statement of its
-- own, in this order, and `own` is drawn after all of them, so that every transaction that had
-- drawn a seq up to seq_hi has a smaller id than `own`.
--
-- outcome: ''made'' a tick; ''quiet'', nothing may have come; ''early'', something may have, and the next
-- tick is due in wait_ms; ''busy'', another session makes one at this moment.
CREATE OR REPLACE FUNCTION {schema}.{outbox_tick}(
    min_interval_ms integer DEFAULT 20,
    OUT newest bigint, OUT outcome text, OUT wait_ms integer
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = {row_security} AS $body$
DECLARE
    p        {schema}.{outbox_tick}\0025ROWTYPE;
    seq_lo   bigint;
    seq_hi   bigint;
    snap     pg_catalog.pg_snapshot;
    system   bigint;
    timeline integer;
    now_ms   bigint;
    gen      integer;
    settled  boolean := false;
    idle     boolean;
    copied   boolean;
    written  pg_catalog.xid;
    writers  pg_catalog.text[];
    holder   integer;
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE EXCEPTION ''tick cannot run on a standby''
            USING ERRCODE = ''read_only_sql_transaction'', HINT = ''Call tick on the primary.'';
    END IF;
    IF current_setting(''transaction_isolation'') <> ''read committed'' THEN
        RAISE EXCEPTION ''tick needs a READ COMMITTED transaction, but this one is \0025'',
            upper(current_setting(''transaction_isolation''))
            USING ERRCODE = ''invalid_transaction_state'', HINT = ''Call tick in a separate''
                '' transaction.'';
    END IF;
    IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
        RAISE EXCEPTION ''tick was called after a write in the same transaction''
            USING ERRCODE = ''invalid_transaction_state'', HINT = ''Call tick in a separate''
                '' transaction.'';
    END IF;
    -- Adopted tables prepare a tick here.
    -- Adopted tables check their name here.
    wait_ms := 0;
    IF EXISTS (SELECT FROM {schema}.rewind AS w WHERE w.outbox = {outbox_text}) THEN
        IF {schema}.apply_rewinds({outbox_text}) THEN
            -- After a write, this transaction can''t make a tick.
            SELECT ''busy'', max(t.stamp) INTO outcome, newest FROM {schema}.{outbox_tick} AS t;
            RETURN;
        END IF;
    END IF;
    SELECT * INTO STRICT p FROM {schema}.{outbox_tick} ORDER BY stamp DESC LIMIT 1;
    newest := p.stamp;
    IF coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0) < p.seq_hi
        AND NOT {schema}.{outbox_copied}(p, false)
    THEN
        PERFORM {schema}.{outbox_audit}(p);
    END IF;
    IF NOT {schema}.{outbox_due}(p) AND NOT {schema}.{outbox_copied}(p, false) THEN
        -- Adopted tables follow their columns here.
        outcome := ''quiet'';
        RETURN;
    END IF;
    IF NOT {schema}.try_lock({outbox_text} || ''_tick_lock'') THEN
        outcome := ''busy'';
        RETURN;
    END IF;
    -- Whoever held the lock has committed a tick since.
    SELECT * INTO STRICT p FROM {schema}.{outbox_tick} ORDER BY stamp DESC LIMIT 1;
    newest := p.stamp;
    now_ms := floor(extract(epoch FROM clock_timestamp()) * 1000);
    IF now_ms >= p.stamp >> 16 AND now_ms < (p.stamp >> 16) + min_interval_ms THEN
        outcome := ''early'';
        wait_ms := (p.stamp >> 16) + min_interval_ms - now_ms;
        RETURN;
    END IF;
    -- A busy outbox skips the look at all segments. No sequence gives 1,000 numbers a millisecond,
    -- so one that was restarted this recently is still below the tick.
    idle := now_ms - (p.stamp >> 16) NOT BETWEEN 0 AND least(1000, p.seq_hi / 1000 - 1);
    copied := {schema}.{outbox_copied}(p, idle);
    IF copied THEN
        PERFORM {schema}.prepare_copy({outbox_text});
    END IF;
    IF idle OR copied THEN
        PERFORM {schema}.{outbox_audit}(p);
    END IF;
    IF current_setting(''synchronous_commit'') = ''off'' THEN
        -- A record must not be handed out at a position that a crash takes back.
        PERFORM set_config(''synchronous_commit'', ''on'', true);
    END IF;
    SELECT max(number) INTO gen FROM {schema}.generation WHERE outbox = {outbox_text};
    system := {schema}.read_system_id();
    timeline := concat(''x'', {schema}.read_timeline())::bit(32)::integer;
    IF copied OR system <> p.system THEN
        -- A copy or another cluster: the ids of the rows mean nothing here. Once no writer is
        -- open, all of them are settled, and the new tick takes in whatever the last one had not.
        -- New writers queue behind a request for the lock. So first wait without one, for about
        -- 500 ms, until those that are open now have ended. They hold a lock on the sequence, and
        -- have an id. This only spares the others a wait; the cut relies on the lock alone.
        FOR attempt IN REVERSE 20..0 LOOP
            SELECT array_agg(w.name), min(w.pid) INTO writers, holder FROM (
                SELECT l.virtualtransaction AS name, min(l.pid) AS pid FROM pg_locks AS l
                LEFT JOIN pg_database AS d ON d.oid = l.database
                WHERE l.granted AND (writers IS NULL OR l.virtualtransaction = ANY (writers))
                GROUP BY l.virtualtransaction
                HAVING bool_or(l.locktype = ''transactionid'') AND bool_or(
                    d.datname = current_database() AND l.relation = {outbox_seq_text}::regclass
                        AND l.mode = ''RowExclusiveLock'')) AS w;
            EXIT WHEN writers IS NULL;
            IF attempt = 0 THEN
                RAISE EXCEPTION ''the first tick after a restore is blocked by an open''
                    '' transaction: \0025'',
                    {schema}.describe_holder(holder) USING ERRCODE = ''lock_not_available'';
            END IF;
            PERFORM pg_sleep(0.025);
        END LOOP;
        -- SHARE waits for open writers and draws no transaction id.
        PERFORM set_config(''lock_timeout'', ''500ms'', true);
        LOCK TABLE {schema}.{outbox} IN SHARE MODE;
        PERFORM {schema}.{outbox_audit}(p);
        settled := true;
    END IF;
    seq_lo := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    snap := pg_current_snapshot();
    seq_hi := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
        RAISE EXCEPTION ''internal error: tick got a transaction id before its snapshot''
            USING ERRCODE = ''internal_error'';
    END IF;
    -- Never behind the tick before; the number within a millisecond overflows into the next one.
    newest := greatest(p.stamp + 1, now_ms << 16);
    INSERT INTO {schema}.{outbox_tick} AS t
        (stamp, seq_lo, seq_hi, floor, system, timeline, generation, anchor, snap, own)
    VALUES (newest, seq_lo, seq_hi, CASE WHEN settled THEN seq_hi ELSE p.floor END, system,
        timeline, gen, settled, snap, pg_current_xact_id())
    RETURNING t.xmin INTO written;
    IF written <> pg_current_xact_id()::xid THEN
        -- After a savepoint the row has a later id, which serves as well.
        UPDATE {schema}.{outbox_tick} AS t SET own = {schema}.widen_xid(written)
            WHERE t.stamp = newest;
    END IF;
    -- Adopted tables follow their columns here.
    -- Adopted tables note their rows here.
    outcome := ''made'';
END
$body$;

-- Whether ids of another history may follow tick p: see routines/copies.sql. That is so if p was
-- copied, or if p is the first tick of a new outbox into which older ticks were loaded. `by_rows`
-- also finds rows that were loaded without ticks, by an id that no new row can have.
CREATE OR REPLACE FUNCTION {schema}.{outbox_copied}(p {schema}.{outbox_tick}, by_rows boolean)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET jit = off SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_sort = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    t     pg_catalog.record;
    later pg_catalog.xid;
    drawn bigint;
BEGIN
    FOR t IN SELECT n.xmin AS version, n.own FROM {schema}.{outbox_tick} AS n
        WHERE n.stamp <= p.stamp ORDER BY n.stamp DESC LIMIT 2
    LOOP
        IF t.version <> t.own::xid AND (later IS NULL OR later = t.version OR NOT p.anchor) THEN
            RETURN true;
        END IF;
        later := t.version;
    END LOOP;
    IF NOT by_rows THEN
        RETURN false;
    END IF;
    drawn := pg_sequence_last_value({outbox_seq_text}::regclass);
    RETURN EXISTS (SELECT FROM (
            (SELECT l.xid FROM {schema}.{outbox} AS l
                WHERE l.seq > p.seq_hi AND l.seq <= drawn ORDER BY l.seq LIMIT 1000)
            UNION ALL
            (SELECT l.xid FROM {schema}.{outbox} AS l
                WHERE l.seq > p.seq_hi AND l.seq <= drawn ORDER BY l.seq DESC LIMIT 1)) AS l
        WHERE pg_visible_in_snapshot(l.xid, p.snap)
            OR NOT pg_visible_in_snapshot(l.xid, pg_current_snapshot()));
END
$body$;

-- Raises PR006 if numbers up to tick p are drawn a second time, as after RESTART IDENTITY. Either
-- the sequence is still below the tick, or the last row up to the tick has a later transaction.
-- Up to the floor a row''s id may be of another cluster, so there its version must be later, too.
CREATE OR REPLACE FUNCTION {schema}.{outbox_audit}(p {schema}.{outbox_tick}) RETURNS void
LANGUAGE plpgsql VOLATILE SET jit = off SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_sort = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    top   pg_catalog.record;
    since pg_catalog.xid := (SELECT t.xmin FROM {schema}.{outbox_tick} AS t
        WHERE t.stamp = p.stamp);
BEGIN
    IF since <> p.own::xid THEN
        IF {schema}.is_copy_misnumbered({outbox_text}, p.seq_hi, since) THEN
            RAISE EXCEPTION USING ERRCODE = ''PR006'', MESSAGE = format(''the sequence of outbox''
                '' "\0025s" was reset below its rows when the database was copied, so the feed would''
                '' skip new rows; run `postrider init` as the outbox''''s owner, then restart the''
                '' relay'', {outbox_text});
        END IF;
        RETURN;
    END IF;
    SELECT l.seq, l.xid INTO top FROM {schema}.{outbox} AS l
        WHERE l.seq <= p.seq_hi ORDER BY l.seq DESC LIMIT 1;
    IF coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0) < p.seq_hi
        OR FOUND AND top.xid > p.own AND NOT pg_visible_in_snapshot(top.xid, p.snap)
            AND (top.seq > p.floor OR pg_visible_in_snapshot(top.xid, pg_current_snapshot())
                AND {schema}.is_written_after({outbox_text}, top.seq, p.system, p.own))
    THEN
        RAISE EXCEPTION USING ERRCODE = ''PR006'', MESSAGE = format(''the sequence of outbox "\00251$s"''
            '' was reset below \00252$s, so the feed would skip new rows; as its owner, run `postrider''
            '' init`, then restart the relay.''
            '' Without the program, run SELECT \00253$I.renumber(\00251$L)'',
            {outbox_text}, p.seq_hi, {schema_text});
    END IF;
END
$body$;

-- Says why the feed cannot read all rows, with the remedy; NULL if it finds nothing. For status.
CREATE OR REPLACE FUNCTION {schema}.{outbox_problem}() RETURNS text
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = {row_security} AS $body$
DECLARE
    p     {schema}.{outbox_tick}\0025ROWTYPE;
    top   bigint;
    drawn bigint;
BEGIN
    BEGIN
        -- Adopted tables check row security here.
    EXCEPTION WHEN SQLSTATE ''PR010'' OR undefined_table THEN
        -- Other checks report these, and the rows must not be read.
        RETURN NULL;
    END;
    -- Adopted tables check their name here.
    SELECT * INTO STRICT p FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    PERFORM {schema}.{outbox_audit}(p);
    IF {schema}.is_log_only({outbox_text}) THEN
        RETURN coalesce({schema}.find_id_problem({outbox_text}),
            {schema}.find_reused_ids({outbox_text}));
    END IF;
    -- The rows first, so that a writer in between raises no alarm.
    SELECT max(l.seq) INTO top FROM {schema}.{outbox} AS l;
    drawn := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    IF top > drawn THEN
        RETURN format(''outbox "\0025s" has rows up to number \0025s, but its sequence is at \0025s, and the''
            '' feed reads no further; '', {outbox_text}, top, drawn)
            || CASE WHEN ({schema}.find_numbering({outbox_text})).xid IS NULL
                THEN format(''stop the writers and run SELECT setval(\0025L, \0025s)'', {outbox_seq_text},
                    top)
                ELSE format(''run SELECT \0025I.renumber(\0025L)'', {schema_text}, {outbox_text}) END;
    END IF;
    RETURN {schema}.find_reused_ids({outbox_text});
EXCEPTION WHEN SQLSTATE ''PR006'' OR SQLSTATE ''PR010'' THEN
    RETURN SQLERRM;
END
$body$;

-- Estimates how many rows cannot be read until a person acts; 0 while no check finds anything.
-- Hidden rows are counted by the sequence, and those of a swapped table by the server''s statistics:
-- reading that table could run a stranger''s code.
CREATE OR REPLACE FUNCTION {schema}.{outbox_unaccounted}() RETURNS bigint
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = {row_security} AS $body$
DECLARE
    p     {schema}.{outbox_tick}\0025ROWTYPE;
    drawn bigint;
BEGIN
    BEGIN
        -- Adopted tables check their name here.
    EXCEPTION WHEN SQLSTATE ''PR010'' THEN
        RETURN (SELECT coalesce(pg_stat_get_live_tuples(to_regclass(a.source)), 0)
            FROM {schema}.adopted AS a WHERE a.outbox = {outbox_text});
    END;
    SELECT * INTO STRICT p FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    drawn := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
    BEGIN
        -- Adopted tables check row security here.
    EXCEPTION WHEN SQLSTATE ''PR010'' THEN
        RETURN CASE WHEN {schema}.is_log_only({outbox_text}) THEN 0
            ELSE greatest(drawn - p.seq_hi, 0) END;
    END;
    RETURN CASE WHEN {schema}.{outbox_problem}() IS NULL THEN 0
        ELSE {schema}.count_misnumbered({outbox_text}, p.seq_hi, drawn, p.own) END;
END
$body$;

-- The transactions that were open when tick p was cut and had ended at the cut `later`: those in
-- its snapshot''s list, and those that had an id already but lay beyond its end. (xmax is "latest
-- completed id + 1", not the next id to be drawn: leaving the second half out loses events.) Each
-- costs one look-up afterwards, and those still open cost nothing, however much they have written.
CREATE OR REPLACE FUNCTION {schema}.{outbox_ended}(p {schema}.{outbox_tick}, later pg_snapshot)
RETURNS xid8[]
LANGUAGE plpgsql STABLE SET plan_cache_mode = force_generic_plan
SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT array_agg(e.x) FROM (
        SELECT x FROM pg_snapshot_xip(p.snap) AS x
        UNION ALL
        SELECT x::text::xid8 FROM generate_series(pg_snapshot_xmax(p.snap)::text::bigint,
            p.own::text::bigint - 1) AS x
    ) AS e (x) WHERE pg_visible_in_snapshot(e.x, later));
END
$body$;

-- Whether there may be something after tick p: the sequence has moved on, the partitions were
-- raised, the cluster is another one, or a transaction that was open at p has ended and has rows.
-- Open transactions cost nothing here: only ended ones are looked up, as pairs (xid, seq), which no
-- other index has: after a bulk load the planner believes that every row is of the transaction that
-- it looks for, and would find it by reading all of them.
CREATE OR REPLACE FUNCTION {schema}.{outbox_due}(p {schema}.{outbox_tick}) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET jit = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    ended pg_catalog.xid8[];
BEGIN
    -- Where events come all the time this is all that is asked.
    IF coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0) > p.seq_hi THEN
        RETURN true;
    END IF;
    IF (SELECT max(number) FROM {schema}.generation WHERE outbox = {outbox_text}) > p.generation
        OR {schema}.read_system_id() <> p.system
    THEN
        RETURN true;
    END IF;
    ended := {schema}.{outbox_ended}(p, pg_current_snapshot());
    -- The query below opens every segment, even if it has nothing to look up.
    IF ended IS NULL THEN
        RETURN false;
    END IF;
    -- The sub-select hides the array''s length, for which the server would plan each call anew.
    RETURN EXISTS (SELECT FROM unnest((SELECT ended)) AS e (x)
        JOIN LATERAL (SELECT FROM {schema}.{outbox} o
            WHERE (o.xid, o.seq) > (e.x, p.floor) AND (o.xid, o.seq) <= (e.x, 9223372036854775807)
            ORDER BY o.xid, o.seq LIMIT 1) AS o ON true);
END
$body$;

-- The feed after a place, over as many ticks as fit. Takes no lock that a writer or another reader
-- would meet: every cut is a fixed snapshot, so nothing can appear behind the reader.
--
-- after_stamp and after_seq are the two halves of a position: (0, 0) is the start, (T << 16, 0) a
-- time. A row with an id is a record. A row without one, with a generation, opens a tick; its seq
-- is where the tick ends. The last row has neither, and is the place up to which this call has
-- read: where it equals where the tick ends, the tick is done.
--
-- Retention deletes ticks, oldest first, before it empties a segment of their records. So while the
-- tick that reading began at is still there at the end, nothing was missing in between. That look
-- must not be made in an older snapshot: TRUNCATE shows through those.
--
-- One call reads up to 1,000 ticks: thousands in a row can have no record at all, after a long
-- transaction that kept inserting, and each costs two queries.
--
-- Each row passes through one variable of the returned type, as a whole: column by column it cost
-- half as much again. The casts make the columns'' types those of the variable; without them each
-- row would be converted.
--
-- Its queries are planned once in a session: left to itself the server plans them anew in each
-- call, for all segments, which costs as much as reading a tick. One plan must then fit segments of
-- any size, also those that were empty when it was made, so it may only go by the indexes.
CREATE OR REPLACE FUNCTION {schema}.{outbox_read}(
    after_stamp bigint, after_seq bigint, max_rows integer, max_bytes bigint
) RETURNS SETOF {schema}.feed_row LANGUAGE plpgsql VOLATILE SET jit = off
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off
{text_settings}
SET search_path = pg_catalog, pg_temp SET row_security = {row_security} AS $body$
DECLARE
    r     {schema}.feed_row;
    p     {schema}.{outbox_tick}\0025ROWTYPE;
    t     {schema}.{outbox_tick}\0025ROWTYPE;
    ended pg_catalog.xid8[];
    ticks integer := 0;
    rows  integer := 0;
    bytes bigint := 0;
    place bigint;
    base  bigint;
    stamp bigint;
    seq   bigint;
BEGIN
    IF current_setting(''transaction_isolation'') <> ''read committed'' THEN
        RAISE EXCEPTION ''reading the feed needs a READ COMMITTED transaction, but this one is \0025'',
            upper(current_setting(''transaction_isolation''))
            USING ERRCODE = ''invalid_transaction_state'',
                HINT = ''Use READ COMMITTED. The feed does not need a stricter isolation level.'';
    END IF;
    -- Adopted tables check row security here.
    IF row_security_active(format(''\0025I.\0025I'', {schema_text}, {outbox_text})) THEN
        RAISE EXCEPTION USING ERRCODE = ''PR010'', MESSAGE = format(''row security on one of''
            '' Postrider''''s tables can hide rows from role \00251$I; give that role BYPASSRLS, or run''
            '' ALTER TABLE \00252$I.\00253$I DISABLE ROW LEVEL SECURITY'', current_user, {schema_text},
            {outbox_text});
    END IF;
    p := {schema}.{outbox_place}(after_stamp, after_seq);
    base := p.stamp;
    place := after_seq;
    IF after_seq = 0 OR after_seq >= p.seq_hi AND after_stamp = p.stamp THEN
        -- At the end of a tick: the next one begins.
        place := 0;
    END IF;
    LOOP
        SELECT * INTO t FROM {schema}.{outbox_tick} AS n
            WHERE n.stamp > p.stamp ORDER BY n.stamp LIMIT 1;
        EXIT WHEN NOT FOUND;
        stamp := t.stamp;
        seq := t.seq_hi;
        r := ROW(stamp, seq, t.generation, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL);
        RETURN NEXT r;
        -- Late ones first: all of them have a smaller seq than the others.
        -- At an anchor all have ended, and their ids are those of p''s cluster.
        ended := {schema}.{outbox_ended}(p, CASE WHEN t.anchor
            THEN ''9223372036854775807\003A9223372036854775807\003A'' ELSE t.snap END);
        IF ended IS NOT NULL THEN
            FOR r IN
                SELECT t.stamp, l.seq, NULL::integer,
                    (date_part(''epoch'', l.created_at) * 1000000)::bigint / 1000, l.id, l.key::text,
                    l.topic::text, l.type::text, l.content_type::text, l.headers::text,
                    {payload_out}::bytea
                FROM unnest(ended) AS e (x)
                CROSS JOIN LATERAL (SELECT * FROM {schema}.{outbox} o
                    WHERE (o.xid, o.seq) > (e.x, greatest(place,
                            CASE WHEN t.anchor THEN p.floor ELSE t.floor END))
                        AND (o.xid, o.seq) <= (e.x, p.seq_lo)
                    ORDER BY o.xid, o.seq LIMIT max_rows - rows) AS l
                ORDER BY l.seq LIMIT max_rows - rows
            LOOP
                RETURN NEXT r;
                rows := rows + 1;
                bytes := bytes + {record_bytes} + coalesce(octet_length(r.payload), 0)
                    + coalesce(octet_length(r.headers), 0);
                EXIT WHEN bytes >= max_bytes;
            END LOOP;
            IF FOUND THEN seq := r.seq; END IF;
        END IF;
        IF rows >= max_rows OR bytes >= max_bytes THEN EXIT; END IF;
        FOR r IN
            SELECT t.stamp, l.seq, NULL::integer,
                (date_part(''epoch'', l.created_at) * 1000000)::bigint / 1000, l.id, l.key::text,
                l.topic::text, l.type::text, l.content_type::text, l.headers::text,
                {payload_out}::bytea
            FROM {schema}.{outbox} AS l
            WHERE l.seq > greatest(place, p.seq_lo) AND l.seq <= t.seq_hi
                AND CASE WHEN t.anchor
                    THEN l.seq > p.seq_hi OR NOT pg_visible_in_snapshot(l.xid, p.snap)
                    ELSE pg_visible_in_snapshot(l.xid, t.snap)
                        AND NOT pg_visible_in_snapshot(l.xid, p.snap) END
            ORDER BY l.seq LIMIT max_rows - rows
        LOOP
            RETURN NEXT r;
            rows := rows + 1;
            bytes := bytes + {record_bytes} + coalesce(octet_length(r.payload), 0)
                + coalesce(octet_length(r.headers), 0);
            EXIT WHEN bytes >= max_bytes;
        END LOOP;
        IF FOUND THEN seq := r.seq; END IF;
        IF rows >= max_rows OR bytes >= max_bytes THEN EXIT; END IF;
        -- All of tick t was read.
        seq := t.seq_hi;
        place := 0;
        p := t;
        ticks := ticks + 1;
        EXIT WHEN ticks >= 1000;
    END LOOP;
    IF NOT EXISTS (SELECT FROM {schema}.{outbox_tick} AS b WHERE b.stamp = base) THEN
        -- The start means the oldest that is kept, so there it is only to be read again.
        RAISE EXCEPTION ''position \0025 is now below the retention horizon: its events were deleted''
            '' during the read'',
            {schema}.position_text(after_stamp, after_seq)
            USING ERRCODE = CASE WHEN after_stamp = 0 AND after_seq = 0
                THEN ''serialization_failure'' ELSE ''PR003'' END;
    END IF;
    -- Adopted tables compare their keys here.
    IF stamp IS NULL THEN
        stamp := p.stamp;
        seq := p.seq_hi;
    END IF;
    r := ROW(stamp, seq, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL);
    RETURN NEXT r;
END
$body$;

-- The payload of one row, with the same text as in a read. For payloads that are sent in pieces.
CREATE OR REPLACE FUNCTION {schema}.{outbox_payload}(seq bigint, id uuid) RETURNS bytea
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp {text_settings}
SET row_security = {row_security} AS $body$
    SELECT {payload_out}::bytea FROM {schema}.{outbox} AS l
    WHERE l.seq = $1 AND l.id IS NOT DISTINCT FROM $2
$body$;

-- The tick after which a place reads on, once the place is known to be one: the tick before the one
-- it lies within, or the one it ends. Refuses a place beyond the head (PR001), one that names no
-- tick and is no time (PR002), and one below the retention horizon (PR003).
CREATE OR REPLACE FUNCTION {schema}.{outbox_place}(after_stamp bigint, after_seq bigint)
RETURNS {schema}.{outbox_tick} LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    named  {schema}.{outbox_tick}\0025ROWTYPE;
    oldest {schema}.{outbox_tick}\0025ROWTYPE;
    newest {schema}.{outbox_tick}\0025ROWTYPE;
    now_ms bigint := floor(extract(epoch FROM clock_timestamp()) * 1000);
BEGIN
    IF after_seq <> 0 THEN
        SELECT * INTO named FROM {schema}.{outbox_tick} AS t WHERE t.stamp = after_stamp;
        IF FOUND AND after_seq = named.seq_hi THEN
            RETURN named;
        END IF;
        IF FOUND AND after_seq < named.seq_hi THEN
            SELECT * INTO oldest FROM {schema}.{outbox_tick} AS t
                WHERE t.stamp < after_stamp ORDER BY t.stamp DESC LIMIT 1;
            IF FOUND THEN
                RETURN oldest;
            END IF;
        END IF;
    END IF;
    SELECT * INTO STRICT oldest FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    IF after_stamp = 0 AND after_seq = 0 THEN
        RETURN oldest;
    END IF;
    SELECT * INTO STRICT newest FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    IF after_stamp > (CASE WHEN after_seq = 0 THEN greatest(newest.stamp, now_ms << 16)
            ELSE newest.stamp END)
    THEN
        RAISE EXCEPTION ''position \0025 is beyond the head of the feed, which is at \0025'',
            {schema}.position_text(after_stamp, after_seq),
            {schema}.position_text(newest.stamp, newest.seq_hi)
            USING ERRCODE = ''PR001'', HINT = ''The position comes from another database, or this''
                '' database was restored to an earlier state.'';
    END IF;
    -- A time that equals the oldest tick''s would be before its records.
    IF after_stamp <= oldest.stamp THEN
        IF after_seq = 0 AND oldest.seq_hi = 0 THEN
            -- Before the outbox was made, and nothing was ever deleted.
            RETURN oldest;
        END IF;
        RAISE EXCEPTION ''position \0025 lies below the retention horizon \0025'',
            {schema}.position_text(after_stamp, after_seq),
            {schema}.position_text(oldest.stamp, oldest.seq_hi)
            USING ERRCODE = ''PR003'', HINT = ''The events at this position were deleted. Start at''
                '' the oldest event.'';
    END IF;
    IF after_seq <> 0 AND (named.stamp IS NULL OR after_seq > named.seq_hi) THEN
        RAISE EXCEPTION ''position \0025 does not match an event of this outbox, and is not a time'',
            {schema}.position_text(after_stamp, after_seq)
            USING ERRCODE = ''PR002'', HINT = ''Pass a position that was read from this outbox, or a''
                '' time.'';
    END IF;
    SELECT * INTO named FROM {schema}.{outbox_tick} AS t
        WHERE t.stamp < after_stamp ORDER BY t.stamp DESC LIMIT 1;
    IF NOT FOUND THEN
        RETURN oldest;
    END IF;
    RETURN named;
END
$body$;

-- Raises the number of partitions to a multiple of the present one, from the next tick on: ticks
-- made so far keep theirs. No writer is involved, because the reader computes a key''s partition.
-- Waits for a tick under way, and holds the next one back until it has committed.
CREATE OR REPLACE FUNCTION {schema}.{outbox_raise}(count integer) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    old {schema}.generation\0025ROWTYPE;
BEGIN
    LOCK TABLE {schema}.{outbox_tick_lock} IN SHARE UPDATE EXCLUSIVE MODE;
    SELECT * INTO STRICT old FROM {schema}.generation AS g
        WHERE g.outbox = {outbox_text} ORDER BY g.number DESC LIMIT 1;
    IF count <= old.partitions OR count \0025 old.partitions <> 0 OR count > 65536 THEN
        RAISE EXCEPTION ''cannot change the number of partitions from \0025 to \0025; use a larger''
            '' multiple of \0025, at most 65536'', old.partitions, count, old.partitions
            USING ERRCODE = ''invalid_parameter_value'';
    END IF;
    INSERT INTO {schema}.generation (outbox, number, partitions, after_stamp)
    SELECT old.outbox, old.number + 1, count, max(t.stamp) FROM {schema}.{outbox_tick} AS t;
    PERFORM {schema}.save_setup();
END
$body$;
'
    WHEN 'locks' THEN '-- Empty tables that exist to be locked by try_lock: one tick and one step of retention at a time.
-- Adopted tables use this file as a template.
CREATE TABLE {schema}.{outbox_tick_lock} ();
CREATE TABLE {schema}.{outbox_prune_lock} ();

-- A tick that began before this upgrade holds an advisory lock instead, so it must not finish after
-- it. Only such a tick relies on this default.
ALTER TABLE {schema}.{outbox_tick} ALTER COLUMN own SET DEFAULT {schema}.refuse_outdated_tick();
'
    WHEN 'ripe' THEN '-- The feed of a table that was adopted with a number of its own and no column for transaction ids:
-- what differs from an ordinary outbox. Placeholders as in 0001_outbox.sql.
--
-- A cut is a number S. Whoever has drawn a number of this sequence holds a lock on the sequence
-- until its transaction ends, so once all that held it when S was read have ended, every row up to
-- S is committed or never will be: S is ripe, and becomes a tick. Readers wait for those
-- transactions. A number that is drawn in one transaction and inserted by a later one is not seen
-- coming.

-- The S that is not ripe yet and the transactions that it waits for. Forgotten at a crash, which
-- ends them all.
CREATE UNLOGGED TABLE IF NOT EXISTS {schema}.{outbox_candidate} (
    only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    seq      bigint  NOT NULL,
    waits    text[]  NOT NULL,
    -- Whether it waits for prepared transactions only: those that others may have become meanwhile.
    prepared boolean NOT NULL
);

-- What a tick saw, for the audit: the last row so far, and the state of the sequence.
ALTER TABLE {schema}.{outbox_tick} ADD IF NOT EXISTS top_seq bigint, ADD IF NOT EXISTS top_id uuid,
    ADD IF NOT EXISTS sequence_hash integer, ADD IF NOT EXISTS sequence_file oid;

-- As an ordinary outbox''s audit. The last row up to tick p is new if it was written after p, and
-- p saw another row there or the sequence was restarted. An update or a rewrite alone is harmless.
CREATE OR REPLACE FUNCTION {schema}.{outbox_audit}(p {schema}.{outbox_tick}) RETURNS void
LANGUAGE plpgsql VOLATILE SET jit = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    numbers pg_catalog.regclass := {outbox_seq_text};
    top     pg_catalog.record;
    remedy  pg_catalog.text;
    reset   boolean := pg_relation_filenode(numbers) <> p.sequence_file
        AND {schema}.hash_sequence(numbers) = p.sequence_hash;
BEGIN
    top := {schema}.find_last_row({outbox_text}, CASE WHEN reset THEN 0 ELSE p.top_seq END,
        p.seq_hi);
    IF top.id IS NOT NULL AND p.top_seq IS NOT NULL
        AND (reset OR top.seq > p.top_seq OR top.id IS DISTINCT FROM p.top_id)
        AND (reset OR NOT {schema}.is_log_only({outbox_text}))
        AND ({schema}.is_written_after({outbox_text}, top.seq, p.system, p.own)
            -- In a copy the ids tell nothing, and another row there is proof enough.
            OR NOT reset AND EXISTS (SELECT FROM {schema}.{outbox_tick} AS t
                WHERE t.stamp = p.stamp AND t.xmin <> t.own::xid))
    THEN
        remedy := format(''UPDATE \0025I.\0025I SET top_seq = NULL WHERE stamp = \0025s'', {schema_text},
            {outbox_text} || ''_tick'', p.stamp);
    ELSIF coalesce(pg_sequence_last_value(numbers), 0) < p.seq_hi THEN
        remedy := format(''SELECT setval(\0025L, \0025s)'', numbers, p.seq_hi);
    ELSE
        RETURN;
    END IF;
    RAISE EXCEPTION ''outbox "\0025" would skip rows numbered up to \0025: its sequence was reset, or a''
        '' row committed late; after a copy or TRUNCATE, run `postrider init`. To deliver the whole''
        '' table again, stop the relay and call release_table and adopt_table. To skip these rows,''
        '' run \0025'', {outbox_text}, p.seq_hi, remedy USING ERRCODE = ''PR006'';
END
$body$;

-- Transactions that have drawn a number and are open, other than this one.
CREATE OR REPLACE FUNCTION {schema}.{outbox_drawing}() RETURNS text[]
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce(array_agg(l.virtualtransaction), ''{}'') FROM pg_locks AS l
    WHERE l.locktype = ''relation'' AND l.relation = {outbox_seq_text}::regclass
        AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND l.mode = ''RowExclusiveLock'' AND l.granted AND l.pid IS DISTINCT FROM pg_backend_pid()
$body$;

-- As an ordinary outbox''s tick, with "quiet" also while a cut is not ripe.
CREATE OR REPLACE FUNCTION {schema}.{outbox_tick}(
    min_interval_ms integer DEFAULT 20,
    OUT newest bigint, OUT outcome text, OUT wait_ms integer
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET jit = off SET row_security = on AS $body$
DECLARE
    p       {schema}.{outbox_tick}\0025ROWTYPE;
    c       {schema}.{outbox_candidate}\0025ROWTYPE;
    now_ms  bigint;
    drawing pg_catalog.text[];
    gen     integer;
    stale   boolean;
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE EXCEPTION ''tick cannot run on a standby''
            USING ERRCODE = ''read_only_sql_transaction'', HINT = ''Call tick on the primary.'';
    END IF;
    IF current_setting(''transaction_isolation'') <> ''read committed'' THEN
        RAISE EXCEPTION ''tick needs a READ COMMITTED transaction, but this one is \0025'',
            upper(current_setting(''transaction_isolation''))
            USING ERRCODE = ''invalid_transaction_state'', HINT = ''Call tick in a separate''
                '' transaction.'';
    END IF;
    IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
        -- Its own rows would be cut as if they were committed.
        RAISE EXCEPTION ''tick was called after a write in the same transaction''
            USING ERRCODE = ''invalid_transaction_state'', HINT = ''Call tick in a separate''
                '' transaction.'';
    END IF;
    -- Adopted tables prepare a tick here.
    PERFORM {schema}.check_table_name({outbox_text}, {outbox_seq_text});
    wait_ms := 0;
    IF EXISTS (SELECT FROM {schema}.rewind AS w WHERE w.outbox = {outbox_text}) THEN
        IF {schema}.apply_rewinds({outbox_text}) THEN
            -- After a write, this transaction can''t make a tick.
            SELECT ''busy'', max(t.stamp) INTO outcome, newest FROM {schema}.{outbox_tick} AS t;
            RETURN;
        END IF;
    END IF;
    IF NOT {schema}.try_lock({outbox_text} || ''_tick_lock'') THEN
        SELECT t.stamp INTO STRICT newest FROM {schema}.{outbox_tick} AS t
            ORDER BY t.stamp DESC LIMIT 1;
        outcome := ''busy'';
        RETURN;
    END IF;
    SELECT * INTO STRICT p FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    newest := p.stamp;
    IF coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0) < p.seq_hi THEN
        PERFORM {schema}.{outbox_audit}(p);
    END IF;
    now_ms := floor(extract(epoch FROM clock_timestamp()) * 1000);
    SELECT max(g.number) INTO gen FROM {schema}.generation AS g WHERE g.outbox = {outbox_text};
    SELECT * INTO c FROM {schema}.{outbox_candidate};
    stale := c.seq IS NULL OR c.seq <= p.seq_hi;
    IF stale THEN
        c.seq := coalesce(pg_sequence_last_value({outbox_seq_text}::regclass), 0);
        IF c.seq <= p.seq_hi AND gen <= p.generation THEN
            -- Adopted tables follow their columns here.
            outcome := ''quiet'';
            RETURN;
        END IF;
        c.seq := greatest(c.seq, p.seq_hi);
    END IF;
    IF now_ms >= p.stamp >> 16 AND now_ms < (p.stamp >> 16) + min_interval_ms THEN
        outcome := ''early'';
        wait_ms := (p.stamp >> 16) + min_interval_ms - now_ms;
        RETURN;
    END IF;
    -- After the sequence was read: whoever had drawn by then is among them, or has ended.
    drawing := {schema}.{outbox_drawing}();
    IF stale THEN
        c := ROW(true, c.seq, drawing, false);
    ELSE
        c.waits := ARRAY(SELECT unnest(c.waits) INTERSECT SELECT unnest(drawing));
        IF c.waits = ''{}'' AND NOT c.prepared THEN
            c.waits := ARRAY(SELECT x FROM unnest(drawing) AS x WHERE x LIKE ''-1/\0025'');
            c.prepared := true;
        END IF;
    END IF;
    IF c.waits <> ''{}'' THEN
        INSERT INTO {schema}.{outbox_candidate} VALUES (c.*) ON CONFLICT (only_row) DO UPDATE
            SET seq = excluded.seq, waits = excluded.waits, prepared = excluded.prepared;
        -- Tells the caller that a cut is waiting.
        wait_ms := greatest(min_interval_ms, 1);
        outcome := ''quiet'';
        RETURN;
    END IF;
    -- A busy table skips this, as an ordinary outbox does.
    IF now_ms - (p.stamp >> 16) NOT BETWEEN 0 AND least(1000, p.seq_hi / 1000 - 1) THEN
        PERFORM {schema}.{outbox_audit}(p);
    END IF;
    IF current_setting(''synchronous_commit'') = ''off'' THEN
        PERFORM set_config(''synchronous_commit'', ''on'', true);
    END IF;
    newest := greatest(p.stamp + 1, now_ms << 16);
    INSERT INTO {schema}.{outbox_tick} AS t
        (stamp, seq_lo, seq_hi, floor, system, timeline, generation, anchor, snap, own,
            top_seq, top_id, sequence_hash, sequence_file)
    SELECT newest, c.seq, c.seq, c.seq, {schema}.read_system_id(), p.timeline, gen, false,
        pg_current_snapshot(), pg_current_xact_id(), top.seq, top.id,
        {schema}.hash_sequence({outbox_seq_text}), pg_relation_filenode({outbox_seq_text})
    FROM {schema}.find_last_row({outbox_text}, coalesce(p.top_seq, 0), c.seq) AS top;
    -- Adopted tables follow their columns here.
    -- Adopted tables note their rows here.
    outcome := ''made'';
END
$body$;

-- As an ordinary outbox''s read: a tick''s records are the rows between two cuts, by their numbers.
CREATE OR REPLACE FUNCTION {schema}.{outbox_read}(
    after_stamp bigint, after_seq bigint, max_rows integer, max_bytes bigint
) RETURNS SETOF {schema}.feed_row LANGUAGE plpgsql VOLATILE SET jit = off
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off
{text_settings}
SET search_path = pg_catalog, pg_temp SET row_security = on AS $body$
DECLARE
    r     {schema}.feed_row;
    p     {schema}.{outbox_tick}\0025ROWTYPE;
    t     {schema}.{outbox_tick}\0025ROWTYPE;
    ticks integer := 0;
    rows  integer := 0;
    bytes bigint := 0;
    place bigint;
    base  bigint;
    stamp bigint;
    seq   bigint;
BEGIN
    IF current_setting(''transaction_isolation'') <> ''read committed'' THEN
        RAISE EXCEPTION ''reading the feed needs a READ COMMITTED transaction, but this one is \0025'',
            upper(current_setting(''transaction_isolation''))
            USING ERRCODE = ''invalid_transaction_state'';
    END IF;
    PERFORM {schema}.{outbox_check}(session_user);
    p := {schema}.{outbox_place}(after_stamp, after_seq);
    base := p.stamp;
    place := after_seq;
    IF after_seq = 0 OR after_seq >= p.seq_hi AND after_stamp = p.stamp THEN
        place := 0;
    END IF;
    LOOP
        SELECT * INTO t FROM {schema}.{outbox_tick} AS n
            WHERE n.stamp > p.stamp ORDER BY n.stamp LIMIT 1;
        EXIT WHEN NOT FOUND;
        stamp := t.stamp;
        seq := t.seq_hi;
        r := ROW(stamp, seq, t.generation, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL);
        RETURN NEXT r;
        FOR r IN
            SELECT t.stamp, l.seq, NULL::integer,
                (date_part(''epoch'', l.created_at) * 1000000)::bigint / 1000, l.id, l.key::text,
                l.topic::text, l.type::text, l.content_type::text, l.headers::text,
                {payload_out}::bytea
            FROM {schema}.{outbox} AS l
            WHERE l.seq > greatest(place, p.seq_hi) AND l.seq <= t.seq_hi
            ORDER BY l.seq LIMIT max_rows - rows
        LOOP
            RETURN NEXT r;
            rows := rows + 1;
            bytes := bytes + {record_bytes} + coalesce(octet_length(r.payload), 0)
                + coalesce(octet_length(r.headers), 0);
            EXIT WHEN bytes >= max_bytes;
        END LOOP;
        IF FOUND THEN seq := r.seq; END IF;
        IF rows >= max_rows OR bytes >= max_bytes THEN EXIT; END IF;
        seq := t.seq_hi;
        place := 0;
        p := t;
        ticks := ticks + 1;
        EXIT WHEN ticks >= 1000;
    END LOOP;
    IF NOT EXISTS (SELECT FROM {schema}.{outbox_tick} AS b WHERE b.stamp = base) THEN
        -- The start means the oldest that is kept, so there it is only to be read again.
        RAISE EXCEPTION ''position \0025 is now below the retention horizon: its events were deleted''
            '' during the read'',
            {schema}.position_text(after_stamp, after_seq)
            USING ERRCODE = CASE WHEN after_stamp = 0 AND after_seq = 0
                THEN ''serialization_failure'' ELSE ''PR003'' END;
    END IF;
    -- Adopted tables compare their keys here.
    IF stamp IS NULL THEN
        stamp := p.stamp;
        seq := p.seq_hi;
    END IF;
    r := ROW(stamp, seq, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL);
    RETURN NEXT r;
END
$body$;
'
    WHEN 'notes' THEN '-- What an adopted table notes of its rows: see event_ids.sql and moved_keys.sql. Placeholders as in
-- 0001_outbox.sql.

-- mark_event_ids with the rights of the role that adopted the table. `version` changes with the
-- epochs, and is NULL if the ids come from no sequence.
CREATE OR REPLACE FUNCTION {schema}.{outbox_ids}(
    seen bigint, is_repeated boolean,
    OUT problem text, OUT version text, OUT used bigint, OUT used_ms bigint
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
BEGIN
    IF seen IS NULL THEN
        PERFORM {schema}.{outbox_check}(session_user);
    END IF;
    problem := {schema}.mark_event_ids({outbox_text}, seen, is_repeated);
    SELECT a.xmin, m.used, m.used_ms INTO version, used, used_ms FROM {schema}.adopted AS a
        JOIN {schema}.id_mark AS m ON m.outbox = a.outbox WHERE a.outbox = {outbox_text};
END
$body$;

-- Sums up the keys of a tick''s rows up to number `most`. The conditions are those of a read. It
-- stops at a million rows, so that a tick after a long pause ends in time.
CREATE OR REPLACE FUNCTION {schema}.{outbox_digest}(
    tick bigint, most bigint, OUT last_seq bigint, OUT events bigint, OUT digest numeric
) LANGUAGE plpgsql VOLATILE SET jit = off SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_bitmapscan = off
{text_settings}
SET search_path = pg_catalog, pg_temp SET row_security = on AS $body$
DECLARE
    p     {schema}.{outbox_tick}\0025ROWTYPE;
    t     {schema}.{outbox_tick}\0025ROWTYPE;
    ended pg_catalog.xid8[];
BEGIN
    SELECT * INTO t FROM {schema}.{outbox_tick} AS n WHERE n.stamp = tick;
    SELECT * INTO p FROM {schema}.{outbox_tick} AS n
        WHERE n.stamp < tick ORDER BY n.stamp DESC LIMIT 1;
    IF FOUND AND (SELECT a.columns FROM {schema}.adopted AS a WHERE a.outbox = {outbox_text}) THEN
        ended := {schema}.{outbox_ended}(p, CASE WHEN t.anchor
            THEN ''9223372036854775807\003A9223372036854775807\003A'' ELSE t.snap END);
    END IF;
    SELECT max(k.seq), count(*), sum(hashtextextended(coalesce(k.key, ''''), k.seq))
    INTO last_seq, events, digest FROM (
        SELECT l.seq, l.key FROM unnest(ended) AS e (x)
        CROSS JOIN LATERAL (SELECT o.seq, o.key FROM {schema}.{outbox} AS o
            WHERE (o.xid, o.seq) > (e.x, p.floor) AND (o.xid, o.seq) <= (e.x, p.seq_lo)
            ORDER BY o.xid, o.seq LIMIT 1000000) AS l
        UNION ALL
        (SELECT l.seq, l.key FROM {schema}.{outbox} AS l
            WHERE l.seq > p.seq_lo AND l.seq <= least(t.seq_hi, most)
                AND (l.xid IS NULL OR t.anchor OR pg_visible_in_snapshot(l.xid, t.snap))
            ORDER BY l.seq LIMIT 1000000)) AS k;
EXCEPTION WHEN SQLSTATE ''PR010'' THEN
    -- A renamed column is not followed yet, so nobody can read the keys.
    NULL;
END
$body$;

-- Ends each tick, before it commits.
--
-- It also keeps running totals. Each row that a tick has seen is either still there or deleted. If
-- the server counts more deletes than that allows, rows were deleted unseen, which src/adopted.rs
-- reports. The server''s count is not exact, so the totals begin again after a day.
CREATE OR REPLACE FUNCTION {schema}.{outbox_note}(tick bigint) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = on AS $body$
DECLARE
    problem pg_catalog.text := {schema}.mark_event_ids({outbox_text}, NULL, false);
    deletes bigint;
    d       pg_catalog.record;
    present bigint;
BEGIN
    IF problem IS NOT NULL THEN
        RAISE EXCEPTION ''\0025, then restart the relay'', problem USING ERRCODE = ''PR006'';
    END IF;
    IF {schema}.is_log_only({outbox_text}) THEN
        RETURN;
    END IF;
    SELECT * INTO d FROM {schema}.{outbox_digest}(tick, NULL);
    IF d.events IS NULL THEN
        RETURN;
    END IF;
    deletes := {schema}.count_deletes({outbox_text});
    INSERT INTO {schema}.key_digest
        SELECT k.outbox, tick, coalesce(d.last_seq, 0), d.events, coalesce(d.digest, 0), k.since,
            k.earlier_deletes, k.seen + d.events, k.unseen + t.seq_hi - p.seq_hi - d.events
        FROM (SELECT n.stamp, n.seq_hi FROM {schema}.{outbox_tick} AS n
            WHERE n.stamp < tick ORDER BY n.stamp DESC LIMIT 1) AS p
        JOIN {schema}.key_digest AS k ON k.outbox = {outbox_text} AND k.stamp = p.stamp
        JOIN {schema}.{outbox_tick} AS t ON t.stamp = tick
        WHERE (k.stamp - k.since) >> 16 < 86400000 AND d.events < 1000000
            -- A lower count means that the statistics were reset, or that they lag for a moment.
            AND (deletes >= k.earlier_deletes OR (tick - k.since) >> 16 < 60000);
    IF NOT FOUND THEN
        -- A large table is not counted. Its highest number is an upper bound for its rows.
        SELECT count(*) INTO present FROM (SELECT FROM {schema}.{outbox} LIMIT 100000) AS l;
        INSERT INTO {schema}.key_digest
            SELECT {outbox_text}, tick, coalesce(d.last_seq, 0), d.events, coalesce(d.digest, 0),
                tick, deletes, CASE WHEN present < 100000 THEN present ELSE t.seq_hi END, 0
            FROM {schema}.{outbox_tick} AS t WHERE t.stamp = tick;
    END IF;
END
$body$;

-- Ends each read, with the ticks that it has finished. Fewer rows prove nothing: the application
-- may delete those that were delivered.
CREATE OR REPLACE FUNCTION {schema}.{outbox_keys}(after_stamp bigint, last_stamp bigint)
RETURNS void LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    changed pg_catalog.record;
BEGIN
    IF last_stamp <= after_stamp OR current_setting(''transaction_read_only'')::boolean THEN
        RETURN;
    END IF;
    PERFORM {schema}.{outbox_check}(session_user);
    FOR changed IN SELECT k.stamp, d.digest FROM {schema}.key_digest AS k,
            {schema}.{outbox_digest}(k.stamp, k.last_seq) AS d
        WHERE k.outbox = {outbox_text} AND k.stamp > after_stamp AND k.stamp <= last_stamp
            AND d.events = k.events AND d.digest <> k.digest
    LOOP
        UPDATE {schema}.key_digest AS k SET digest = changed.digest
            WHERE k.outbox = {outbox_text} AND k.stamp = changed.stamp
                AND k.digest <> changed.digest;
        CONTINUE WHEN NOT FOUND;
        PERFORM {schema}.request_rewind({outbox_text}, int8send(p.stamp) || int8send(p.seq_hi),
                int8send(t.stamp) || int8send(t.seq_hi))
            FROM {schema}.{outbox_tick} AS t, {schema}.{outbox_tick} AS p
            WHERE t.stamp = changed.stamp AND p.stamp = (
                SELECT max(n.stamp) FROM {schema}.{outbox_tick} AS n WHERE n.stamp < changed.stamp);
    END LOOP;
END
$body$;
'
    WHEN 'passed' THEN '-- Retention: what every consumer has read and is old enough is forgotten, whole segments at once.
--
-- Two steps that do not trust each other. First the horizon, which is the oldest tick, moves: never
-- beyond what every consumer has passed, never beyond what must be kept. From then on nobody can
-- read a row of that tick or of an older one. Then a segment may be emptied once every row that is
-- in it is such a row, under a lock that excludes the segment''s writers.
--
-- A writer that chose its segment long ago and inserts only now, into a sealed or an emptied one,
-- loses nothing. Its row is simply in there. While its transaction is open, the lock is not to be
-- had; and once it has ended, its row is visible in no tick that was made before.

-- The newest tick that every consumer has passed to its end, or the oldest one; NULL without any
-- consumer. A place within a tick, or a time, counts as the tick before. A consumer that is known
-- but has not begun in a partition pins all that is kept; in a raised one it begins where its
-- predecessor ends, so that one pins, at most up to there.
--
-- A consumer of the log has had all that its base''s snapshot sees. A tick''s transaction that the
-- snapshot sees was committed before it, and the tick''s own snapshot is older still: all up to that
-- tick was delivered. Without a base it pins all that is kept. So does a base from the future, as
-- one from a dump is after the cluster was set back: its ids are drawn a second time.
CREATE OR REPLACE FUNCTION {schema}.{outbox_passed}() RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    at_stamp bigint;
    at_seq   bigint;
    passed   bigint;
    by_log   bigint;
    oldest   bigint := (SELECT t.stamp FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1);
BEGIN
    IF EXISTS (SELECT FROM {schema}.rewind AS w WHERE w.outbox = {outbox_text}) THEN
        RETURN oldest;
    END IF;
    SELECT p.stamp, p.seq INTO at_stamp, at_seq
    FROM (SELECT DISTINCT consumer FROM {schema}.checkpoint
        WHERE outbox = {outbox_text} AND partition <> ''wal'') AS k
    CROSS JOIN (SELECT number, partitions,
            lag(partitions) OVER w AS before, lead(after_stamp) OVER w AS ends_at
        FROM {schema}.generation WHERE outbox = {outbox_text} WINDOW w AS (ORDER BY number)) AS g
    CROSS JOIN LATERAL generate_series(0, g.partitions - 1) AS i
    LEFT JOIN {schema}.checkpoint AS c ON c.outbox = {outbox_text} AND c.consumer = k.consumer
        AND c.partition = i || ''/'' || g.partitions
    LEFT JOIN {schema}.checkpoint AS b ON b.outbox = {outbox_text} AND b.consumer = k.consumer
        AND b.partition = i \0025 g.before || ''/'' || g.before
    CROSS JOIN LATERAL (SELECT
        (''x'' || encode(substring(c.position FROM 1 FOR 8), ''hex''))::bit(64)::bigint AS stamp,
        (''x'' || encode(substring(c.position FROM 9 FOR 8), ''hex''))::bit(64)::bigint AS seq) AS at
    CROSS JOIN LATERAL (SELECT CASE WHEN at.stamp IS NULL THEN 0
            WHEN at.stamp > g.ends_at THEN g.ends_at + 1 ELSE at.stamp END AS stamp,
        CASE WHEN at.stamp IS NULL OR at.stamp > g.ends_at THEN 0 ELSE at.seq END AS seq) AS p
    WHERE NOT coalesce(c.ended, false)
        AND (c.position IS NOT NULL OR g.before IS NULL OR coalesce(b.ended, false))
    ORDER BY p.stamp, p.seq LIMIT 1;
    -- Not found: no consumer of the feed. One that has finished a partition has begun in its
    -- successors.
    IF FOUND THEN
        SELECT t.stamp INTO passed FROM {schema}.{outbox_tick} AS t
            WHERE t.stamp <= at_stamp AND (t.stamp < at_stamp OR at_seq > 0 AND t.seq_hi = at_seq)
            ORDER BY t.stamp DESC LIMIT 1;
        passed := coalesce(passed, oldest);
    END IF;
    SELECT min(coalesce(t.stamp, oldest)) INTO by_log
    FROM {schema}.checkpoint AS c
    LEFT JOIN {schema}.wal_base AS b ON b.outbox = c.outbox AND b.consumer = c.consumer
        AND pg_snapshot_xmax(b.snapshot) <= pg_snapshot_xmax(pg_current_snapshot())
    LEFT JOIN LATERAL (SELECT t.stamp FROM {schema}.{outbox_tick} AS t
        WHERE t.system = b.system AND t.own < pg_snapshot_xmax(b.snapshot)
            AND pg_visible_in_snapshot(t.own, b.snapshot)
        ORDER BY t.own DESC LIMIT 1) AS t ON true
    WHERE c.outbox = {outbox_text} AND c.partition = ''wal'';
    RETURN least(passed, by_log);
END
$body$;

-- Where the horizon may move to: a tick that every consumer has passed and that is as old as asked.
-- Records come before their tick, so all up to it are that old, too.
CREATE OR REPLACE FUNCTION {schema}.{outbox_forgettable}(keep_ms bigint)
RETURNS {schema}.{outbox_tick}
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    passed bigint := {schema}.{outbox_passed}();
    old_ms bigint := floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint - keep_ms;
    target {schema}.{outbox_tick}\0025ROWTYPE;
BEGIN
    SELECT * INTO target FROM {schema}.{outbox_tick} AS t
        WHERE t.stamp <= passed AND t.stamp < (greatest(old_ms, 0) + 1) << 16
        ORDER BY t.stamp DESC LIMIT 1;
    IF NOT FOUND THEN
        SELECT * INTO STRICT target FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    END IF;
    RETURN target;
END
$body$;

'
    WHEN 'retention' THEN '-- Retention of an adopted table. The feed forgets what every consumer has passed and is old enough:
-- its ticks. Rows are the application''s: they are deleted only where the mapping says "delete".
-- Placeholders as in 0001_outbox.sql; {passed_rows} is true for a row l up to tick h.

-- Raises PR010 if the mapping no longer fits, or row security can hide rows in a session of
-- `login`. Ticks, reads and retention call it first. The lock reaches the table, and keeps its
-- columns and policies until the transaction ends.
CREATE OR REPLACE FUNCTION {schema}.{outbox_check}(login name, for_tick boolean) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
BEGIN
    IF current_setting(''transaction_isolation'') <> ''read committed'' AND login IS NOT NULL THEN
        -- An older snapshot would not show a new policy or trigger.
        RAISE EXCEPTION ''outbox "\0025" needs a READ COMMITTED transaction'', {outbox_text}
            USING ERRCODE = ''invalid_transaction_state'';
    END IF;
    PERFORM {schema}.check_view_exists({outbox_text});
    LOCK TABLE {schema}.{outbox} IN ACCESS SHARE MODE;
    PERFORM {schema}.check_mapped_columns({outbox_text}, for_tick);
    PERFORM {schema}.check_row_security({outbox_text}, login);
    -- The callers run with row security on, for the table''s policy. This fails if it hides ours.
    PERFORM FROM {schema}.{outbox_tick}, {schema}.generation, {schema}.adopted WHERE false;
END
$body$;

-- The same for all but ticks, with the owner''s rights.
CREATE OR REPLACE FUNCTION {schema}.{outbox_check}(login name) RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
BEGIN
    PERFORM {schema}.{outbox_check}(login, false);
END
$body$;

-- As an ordinary outbox''s prune; segment 0 stands for rows that can be deleted.
CREATE OR REPLACE FUNCTION {schema}.{outbox_prune}(
    keep_ms bigint, most integer,
    OUT stamp bigint, OUT seq bigint, OUT more boolean, OUT segments integer[]
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    target {schema}.{outbox_tick}\0025ROWTYPE;
    h      {schema}.{outbox_tick}\0025ROWTYPE;
BEGIN
    PERFORM {schema}.{outbox_check}(session_user);
    more := false;
    segments := ''{}'';
    IF {schema}.try_lock({outbox_text} || ''_prune_lock'') THEN
        target := {schema}.{outbox_forgettable}(keep_ms);
        -- The oldest first: what is left is a whole chain, whenever somebody looks.
        DELETE FROM {schema}.{outbox_tick} AS t WHERE t.stamp IN (
            SELECT n.stamp FROM {schema}.{outbox_tick} AS n
            WHERE n.stamp < target.stamp ORDER BY n.stamp LIMIT most);
        SELECT * INTO STRICT h FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
        DELETE FROM {schema}.key_digest AS k WHERE k.outbox = {outbox_text} AND k.stamp < h.stamp;
        more := h.stamp < target.stamp;
        IF {deletes} AND EXISTS (SELECT FROM {schema}.{outbox} AS l
            WHERE l.seq <= h.seq_hi AND ({passed_rows}))
        THEN
            segments := ''{0}'';
        END IF;
    ELSE
        SELECT * INTO STRICT h FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    END IF;
    stamp := h.stamp;
    seq := h.seq_hi;
END
$body$;

-- Deletes up to 10,000 rows at or below the horizon, and returns how many; locks only those rows.
-- Raises PR010 if that could run code of another role. It finds the table through the view,
-- because another table can take the name of the adopted one.
CREATE OR REPLACE FUNCTION {schema}.{outbox_empty}(segment integer) RETURNS bigint
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    h       {schema}.{outbox_tick}\0025ROWTYPE;
    numbers bigint[];
    deleted bigint;
    problem pg_catalog.text;
BEGIN
    IF NOT {deletes} THEN
        RETURN 0;
    END IF;
    PERFORM {schema}.check_view_exists({outbox_text});
    -- The lock of a DELETE, taken early: nobody can add a trigger after the check.
    LOCK TABLE {schema}.{outbox} IN ROW EXCLUSIVE MODE;
    PERFORM {schema}.{outbox_check}(session_user);
    problem := {schema}.find_delete_obstacle({outbox_text});
    IF problem IS NOT NULL THEN
        RAISE EXCEPTION ''\0025'', problem USING ERRCODE = ''PR010'';
    END IF;
    -- A new row with an old number looks as if it was delivered.
    SELECT * INTO STRICT h FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1;
    PERFORM {schema}.{outbox_audit}(h);
    SELECT * INTO STRICT h FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
    numbers := ARRAY(SELECT l.seq FROM {schema}.{outbox} AS l
        WHERE l.seq <= h.seq_hi AND ({passed_rows}) ORDER BY l.seq LIMIT 10000);
    EXECUTE (SELECT format(''DELETE FROM \0025s AS o WHERE o.\0025s::bigint = ANY ($1)'', n.source, n.seq)
        FROM {schema}.find_numbering({outbox_text}) AS n) USING numbers;
    GET DIAGNOSTICS deleted = ROW_COUNT;
    RETURN deleted;
END
$body$;

-- How many rows the next calls would delete, and the present horizon.
CREATE OR REPLACE FUNCTION {schema}.{outbox_prunable}(
    keep_ms bigint, OUT events bigint, OUT stamp bigint, OUT seq bigint
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
DECLARE
    h {schema}.{outbox_tick}\0025ROWTYPE := {schema}.{outbox_forgettable}(keep_ms);
BEGIN
    PERFORM {schema}.{outbox_check}(session_user);
    SELECT count(*) INTO events FROM {schema}.{outbox} AS l
        WHERE {deletes} AND l.seq <= h.seq_hi AND ({passed_rows});
    SELECT t.stamp, t.seq_hi INTO STRICT stamp, seq
        FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp LIMIT 1;
END
$body$;
' END;

-- Replaces the placeholders of a text in one pass. It must have no comment and no quoted body.
CREATE OR REPLACE FUNCTION "postrider".fill_template(template text, a "postrider".adopted) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    placeholder constant pg_catalog.text := '[{]([a-z_]+)[}]';
BEGIN
    RETURN (SELECT string_agg(p.before || CASE coalesce(p.name[1], '')
            WHEN '' THEN ''
            WHEN 'schema' THEN quote_ident('postrider')
            WHEN 'schema_text' THEN quote_literal('postrider')
            WHEN 'outbox_text' THEN quote_literal(a.outbox)
            WHEN 'outbox_seq_text' THEN quote_literal(a.sequence)
            WHEN 'outbox_keys_text'
                THEN quote_literal(format('\0025I.\0025I', 'postrider', a.outbox || '_keys'))
            WHEN 'row_security' THEN 'on'
            WHEN 'payload_out' THEN 'l.payload'
            WHEN 'record_bytes' THEN '256'
            WHEN 'text_settings' THEN CASE WHEN "postrider".is_from_version_12(a.outbox) THEN ''
                ELSE ' SET datestyle=ISO SET intervalstyle=postgres SET timezone=UTC SET extra_float_digits=1 SET bytea_output=hex' END
            WHEN 'deletes' THEN coalesce((a.mapping->'delete')::boolean, false)::text
            WHEN 'passed_rows' THEN CASE WHEN a.columns
                THEN 'l.seq <= h.floor OR pg_visible_in_snapshot(l.xid, h.snap)' ELSE 'true' END
            ELSE quote_ident(a.outbox || substr(p.name[1], length('outbox') + 1)) END,
            '' ORDER BY p.n)
        FROM ROWS FROM (regexp_split_to_table(template, placeholder),
            regexp_matches(template, placeholder, 'g')) WITH ORDINALITY AS p (before, name, n));
END
$body$;

-- Fills one part of outbox_template and runs it.
CREATE OR REPLACE FUNCTION "postrider".run_template(part text, a "postrider".adopted) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    template pg_catalog.text := "postrider".outbox_template(part);
    names    pg_catalog.name[] := ARRAY(SELECT a.outbox || m[1]
        FROM regexp_matches(template, '[{]outbox([a-z_]*)(\003F<!_text)[}]', 'g') AS m);
    taken    pg_catalog.record;
BEGIN
    -- The table may have no column for the time, or NULL in it: then its tick's time stands in.
    template := replace(template, 'l.created_at',
        'coalesce(l.created_at, to_timestamp((t.stamp >> 16) / 1000.0))');
    template := replace(template, '-- Adopted tables check row security here.',
        format('PERFORM {\0025s}.{\0025s}(session_user);', 'schema', 'outbox_check'));
    -- If the check had to write, this transaction can't make a tick.
    template := replace(template, '-- Adopted tables prepare a tick here.',
        format('PERFORM {\00251$s}.{\00252$s}(session_user, true);'
            ' IF pg_current_xact_id_if_assigned() IS NOT NULL THEN'
            ' SELECT \00254$L, max(t.stamp), 0 INTO outcome, newest, wait_ms FROM {\00251$s}.{\00253$s} AS t;'
            ' RETURN; END IF;', 'schema', 'outbox_check', 'outbox_tick', 'busy'));
    template := replace(template, '-- Adopted tables follow their columns here.',
        format('PERFORM {\0025s}.follow_columns({\0025s});', 'schema', 'outbox_text'));
    template := replace(template, '-- Adopted tables check their name here.',
        format('PERFORM {\0025s}.check_table_name({\0025s}, {\0025s});', 'schema', 'outbox_text',
            'outbox_seq_text'));
    template := replace(template, '-- Adopted tables note their rows here.',
        format('PERFORM {\0025s}.{\0025s}(newest);', 'schema', 'outbox_note'));
    -- Only relays may call this function.
    template := replace(template, '-- Adopted tables compare their keys here.',
        format('IF has_function_privilege({\00253$s} || \00254$L, \00255$L) THEN PERFORM {\00251$s}.{\00252$s}(base,'
            ' CASE WHEN seq = t.seq_hi THEN t.stamp ELSE p.stamp END); END IF;', 'schema',
            'outbox_keys', 'outbox_keys_text', '(bigint, bigint)', 'EXECUTE'));
    template := regexp_replace(template, '^ *--.*', '', 'gn');
    -- Every second piece between dollar quotes is a body.
    EXECUTE (SELECT string_agg(CASE p.n \0025 2 WHEN 0 THEN quote_literal(f) ELSE f END,
            '' ORDER BY p.n)
        FROM regexp_split_to_table(template, '[$][a-z]*[$]') WITH ORDINALITY AS p (piece, n)
        CROSS JOIN LATERAL "postrider".fill_template(p.piece, a) AS f);
    -- In a shared schema, OR REPLACE and IF NOT EXISTS leave an object with the role that made it.
    FOR taken IN SELECT * FROM (SELECT proname, pronamespace, proowner FROM pg_proc
            UNION ALL SELECT relname, relnamespace, relowner FROM pg_class) AS o (name, home, owner)
        WHERE o.name = ANY (names) AND o.home = to_regnamespace('"postrider"')
    LOOP
        IF NOT "postrider".is_trusted_role(taken.owner, ARRAY[current_user]) THEN
            RAISE EXCEPTION 'outbox "\0025" needs the name \0025, but role \0025 owns an object of that name;'
                ' drop or rename that object', a.outbox, taken.name, taken.owner::regrole
                USING ERRCODE = 'PR007';
        END IF;
    END LOOP;
END
$body$;

-- Creates or replaces the functions of an adopted table, and creates its locks if they are missing.
-- Everything belongs to the role that first adopted the table. Bodies are not checked, so that a
-- table that was dropped does not block an upgrade.
CREATE OR REPLACE FUNCTION "postrider".create_adopted_routines(a "postrider".adopted) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET check_function_bodies = off
AS $body$
DECLARE
    caller  pg_catalog.text := current_setting('role');
    adopter pg_catalog.name := (SELECT pg_get_userbyid(c.relowner) FROM pg_class AS c
        WHERE c.oid = format('\0025I.\0025I', 'postrider', a.outbox || '_tick')::regclass);
    is_other boolean := adopter <> current_user;
BEGIN
    IF NOT pg_has_role(adopter, 'MEMBER') THEN
        RAISE EXCEPTION 'cannot change outbox "\0025": its table was adopted by role \0025; connect as'
            ' that role or as a superuser', a.outbox, quote_ident(adopter) USING ERRCODE = 'PR007';
    END IF;
    IF is_other THEN
        PERFORM set_config('role', adopter, true);
    END IF;
    PERFORM "postrider".detach_view(a.outbox);
    IF NOT EXISTS (SELECT FROM pg_class AS c WHERE pg_get_userbyid(c.relowner) = adopter
        AND c.oid = to_regclass(format('\0025I.\0025I', 'postrider', a.outbox || '_tick_lock')))
    THEN
        PERFORM "postrider".run_template('locks', a);
    END IF;
    PERFORM "postrider".run_template('functions', a);
    PERFORM "postrider".run_template('passed', a);
    PERFORM "postrider".run_template('retention', a);
    PERFORM "postrider".run_template('notes', a);
    IF NOT a.columns THEN
        PERFORM "postrider".run_template('ripe', a);
    END IF;
    IF is_other THEN
        PERFORM set_config('role', caller, true);
    END IF;
    PERFORM "postrider".claim_event_ids(a.outbox, false);
END
$body$;

-- Brings every adopted table to this version. Each upgrade of the schema calls it. It reads no
-- row of the tables, so it runs no code of their owners.
CREATE OR REPLACE FUNCTION "postrider".renew_adopted() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM "postrider".create_adopted_routines(a) FROM "postrider".adopted AS a;
    -- Before version 20, init gave each publication a column list. It stays where it can save much.
    PERFORM "postrider".publish_all_columns(a.outbox, p.pubname) FROM "postrider".adopted AS a
    JOIN pg_publication AS p ON p.pubname = ('postrider_' || a.outbox)::name
    JOIN pg_publication_rel AS r
        ON r.prpubid = p.oid AND r.prrelid = ("postrider".find_adopted(a.outbox)).source
    JOIN pg_class AS c ON c.oid = r.prrelid
    WHERE pg_has_role(p.pubowner, 'USAGE') AND pg_has_role(c.relowner, 'USAGE')
        AND to_jsonb(r)->'prattrs' = ("postrider".find_mapped_columns(a.outbox)).numbers
        AND to_jsonb(r)->>'prqual' IS NULL
        AND NOT EXISTS (SELECT FROM pg_attribute AS x WHERE x.attrelid = c.oid
            AND NOT x.attisdropped AND x.attlen < 0 AND x.atttypmod < 0
            AND NOT to_jsonb(r)->'prattrs' @> to_jsonb(x.attnum));
END
$body$;

-- Keeps the function NAME_row on the columns that were adopted, whatever they are called later.
--
-- The function takes each column by its name, or by its place if no column has that name. So one
-- rename or one drop needs no write, and read-only transactions continue. If that finds another
-- column, as after a swap of names, the next tick or read writes the function again.
--
-- The first line of its body is a comment with a JSON object: "table" (see identify_table),
-- "fields" (the event's SQL) and "columns". Each column has the "alias" that "fields" uses, and its
-- "name", "number", "place" and "kind".
--
-- Invariant: no statement gets a value from another column than the adopted one.

-- Types of one kind give the same event. Others are their own kind. `class` is pg_type.typtype.
CREATE OR REPLACE FUNCTION "postrider".kind_of_type(type oid, modifier integer, class "char")
RETURNS text LANGUAGE sql STABLE
RETURN CASE WHEN class = 'e' THEN 'an enum'
    WHEN format_type(type, NULL) IN ('text', 'character varying') THEN 'text'
    WHEN format_type(type, NULL) IN ('smallint', 'integer', 'bigint') THEN 'integer'
    ELSE format_type(type, modifier) END;

-- Differs after a dump and restore, which keeps the columns' names but not their numbers. Its
-- parts are the cluster, the table's oid, and the transaction that created the table.
CREATE OR REPLACE FUNCTION "postrider".identify_table(source regclass) RETURNS text
LANGUAGE sql STABLE
RETURN concat_ws('/', "postrider".read_system_id(), source::oid, (SELECT d.xmin FROM pg_depend AS d
    WHERE d.refclassid = 'pg_class'::regclass AND d.refobjid = source AND d.refobjsubid = 0
        AND d.classid = 'pg_type'::regclass AND d.deptype = 'i' LIMIT 1));

-- Returns the object in the first line of NAME_row; NULL without that function.
CREATE OR REPLACE FUNCTION "postrider".read_row_header(outbox text) RETURNS jsonb
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan AS $body$
BEGIN
    RETURN (SELECT substr(split_part(p.prosrc, chr(10), 1), 4)::jsonb FROM pg_proc AS p
        WHERE p.oid
            = to_regprocedure(format('\0025I.\0025I(anyelement)', 'postrider', outbox || '_row')));
END
$body$;

-- Finds the columns of a header in the table: by number, else by name. `number`, `name` and `kind`
-- are NULL for one that is gone. `is_bound` says whether NAME_row reads that column, and
-- `bound_kind` is the kind of the one that it reads. `is_noted` says that nothing has moved.
CREATE OR REPLACE FUNCTION "postrider".locate_columns(source regclass, header jsonb)
RETURNS TABLE (noted jsonb, number smallint, name name, kind text, is_bound boolean,
    bound_kind text, is_noted boolean)
LANGUAGE plpgsql STABLE ROWS 8 SET search_path = pg_catalog, pg_temp SET quote_all_identifiers = off
SET plan_cache_mode = force_generic_plan SET jit = off AS $body$
DECLARE
    earlier pg_catalog.text[] := string_to_array(header->>'table', '/');
    present pg_catalog.text[] := string_to_array("postrider".identify_table(source), '/');
    is_same boolean := CASE WHEN '-1' IN (earlier[1], present[1]) THEN earlier[2\003A] = present[2\003A]
        ELSE earlier[\003A2] = present[\003A2] END;
BEGIN
    RETURN QUERY WITH live AS MATERIALIZED (
        SELECT c.attnum, c.attname, row_number() OVER (ORDER BY c.attnum) AS place,
            "postrider".kind_of_type(c.atttypid, c.atttypmod,
                (SELECT y.typtype FROM pg_type AS y WHERE y.oid = c.atttypid)) AS kind
        FROM pg_attribute AS c WHERE c.attrelid = source AND c.attnum > 0 AND NOT c.attisdropped)
    SELECT k, f.attnum, f.attname, f.kind,
        coalesce(f.attnum = coalesce(named.attnum, placed.attnum), false),
        coalesce(named.kind, placed.kind),
        coalesce(is_same AND f.attname = k->>'name' AND f.attnum = (k->'number')::smallint
            AND f.place = (k->'place')::bigint, false)
    FROM jsonb_array_elements(header->'columns') AS k
    LEFT JOIN live AS numbered ON is_same AND numbered.attnum = (k->'number')::smallint
    LEFT JOIN live AS named ON named.attname = k->>'name'
    LEFT JOIN live AS placed ON placed.place = (k->'place')::bigint
    -- A new column can replace a dropped one under its name, but another mapped column can't.
    LEFT JOIN live AS f ON f.attnum = coalesce(numbered.attnum, CASE WHEN NOT (is_same
        AND header->'columns' @> jsonb_build_array(jsonb_build_object('number', named.attnum)))
        THEN named.attnum END);
END
$body$;

-- Creates or replaces NAME_row. Each of `mapped` has an "alias", a "kind" and its present "number".
CREATE OR REPLACE FUNCTION "postrider".write_row_function(outbox text, fields text, mapped jsonb)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET quote_all_identifiers = off SET check_function_bodies = off AS $body$
DECLARE
    t      pg_catalog.record := "postrider".find_adopted(outbox);
    live   pg_catalog.name[];
    header pg_catalog.jsonb;
BEGIN
    live := ARRAY(SELECT c.attname FROM pg_attribute AS c
        WHERE c.attrelid = t.source AND c.attnum > 0 AND NOT c.attisdropped ORDER BY c.attnum);
    SELECT jsonb_build_object('table', "postrider".identify_table(t.source), 'columns', jsonb_agg(k
        || jsonb_build_object('name', c.attname, 'place', array_position(live, c.attname))
        ORDER BY c.attnum))
    INTO header FROM jsonb_array_elements(mapped) AS k
    JOIN pg_attribute AS c ON c.attrelid = t.source AND c.attnum = (k->'number')::smallint;
    live := live[\003A(header #> '{columns,-1,place}')::integer];
    EXECUTE format('CREATE OR REPLACE FUNCTION \0025I.\0025I(anyelement) RETURNS TABLE (\0025s) LANGUAGE sql'
        ' STABLE PARALLEL SAFE AS \0025L', 'postrider', outbox || '_row',
        (SELECT string_agg(format('\0025I \0025s', c.attname, c.atttypid::regtype), ', ' ORDER BY c.attnum)
            FROM pg_attribute AS c WHERE c.attrelid = t.view),
        -- A name that the inner row lacks is found in the outer one. NULLs stand in for dropped
        -- columns there; a list can have 64 entries more than a table.
        format(E'-- \0025s\005Cn\0025s FROM (SELECT o.* FROM (SELECT ($1).*\0025s) AS postrider_place (\0025s),'
                ' LATERAL (SELECT \0025s FROM (SELECT ($1).*) AS postrider_name) AS o) AS o',
            header || jsonb_build_object('fields', fields),
            "postrider".salt_event_ids(outbox, fields),
            repeat(', NULL', least(cardinality(live), 64)),
            (SELECT string_agg(quote_ident(l.name), ', ' ORDER BY l.n)
                FROM unnest(live) WITH ORDINALITY AS l (name, n)),
            (SELECT string_agg(format('CASE WHEN \00251$I.guard_column(\00252$L, \00253$L, \00254$L) THEN \00255$I'
                    ' ELSE \00255$I END AS \00254$I', 'postrider', outbox, header, k->>'alias',
                    k->>'name'), ', ')
                FROM jsonb_array_elements(header->'columns') AS k)));
END
$body$;

-- Raises PR010 if NAME_row, as written with this header, reads another column for `alias`.
-- IMMUTABLE makes the planner call it once, and only for the columns that a statement uses. A
-- change of the table or of NAME_row discards the plan. It reads only the catalogue.
CREATE OR REPLACE FUNCTION "postrider".guard_column(outbox text, header jsonb, alias text)
RETURNS boolean LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    source pg_catalog.regclass := ("postrider".find_adopted(outbox)).source;
BEGIN
    -- A snapshot from before the function was written can't judge it.
    IF current_setting('transaction_isolation') <> 'read committed'
        AND "postrider".read_row_header(outbox) - 'fields' IS DISTINCT FROM header
        OR EXISTS (SELECT FROM "postrider".locate_columns(source, header) AS c
            WHERE c.noted->>'alias' = alias AND c.is_bound)
    THEN
        RETURN true;
    END IF;
    RAISE EXCEPTION 'the mapping of outbox "\0025" no longer fits \0025: column \0025 was renamed or dropped;'
        ' call tick as its own transaction, which follows a rename, and try again',
        outbox, source, quote_ident(alias)
        USING ERRCODE = 'PR010';
END
$body$;

-- Writes NAME_row again if its columns have other names, numbers or places now. The caller has
-- locked the view. It waits for nobody and never fails: a later call can do the same.
CREATE OR REPLACE FUNCTION "postrider".follow_columns(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    header pg_catalog.jsonb := "postrider".read_row_header(outbox);
    mapped pg_catalog.jsonb;
BEGIN
    SELECT jsonb_agg(c.noted || jsonb_build_object('number', c.number)) INTO mapped
    FROM "postrider".locate_columns(("postrider".find_adopted(outbox)).source, header) AS c
    HAVING bool_and(c.number IS NOT NULL) AND NOT bool_and(c.is_noted);
    IF mapped IS NULL OR current_setting('transaction_read_only')::boolean THEN
        RETURN;
    END IF;
    BEGIN
        IF "postrider".try_lock(outbox || '_prune_lock') THEN
            PERFORM "postrider".write_row_function(outbox, header->>'fields', mapped);
        END IF;
    EXCEPTION WHEN OTHERS THEN
        -- For example, an event trigger forbids it.
        RAISE WARNING 'cannot note the changed columns of outbox "\0025": \0025', outbox, SQLERRM;
    END;
END
$body$;

-- Returns the mapping with the present names of its columns. The stored one keeps the old names,
-- because the log has rows with them.
CREATE OR REPLACE FUNCTION "postrider".translate_mapping(a "postrider".adopted) RETURNS jsonb
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    WITH c AS (SELECT l.noted->>'alias' AS alias, l.name FROM "postrider".locate_columns(
        ("postrider".find_adopted(a.outbox)).source, "postrider".read_row_header(a.outbox)) AS l)
    SELECT a.mapping || coalesce(jsonb_object_agg(f.field, n.name), '{}') || coalesce((
            SELECT jsonb_build_object('headers', jsonb_build_object('columns',
                jsonb_object_agg(h.key, coalesce(to_jsonb(c.name), h.value))))
            FROM jsonb_each(a.mapping #> '{headers,columns}') AS h
            LEFT JOIN c ON to_jsonb(c.alias) = h.value HAVING count(*) > 0), '{}')
    FROM unnest(ARRAY['id', 'key', 'topic', 'type', 'payload', 'created_at', 'content_type',
        'headers', CASE WHEN NOT a.columns THEN 'number' END]) AS f (field)
    JOIN LATERAL (SELECT c.* FROM unnest(CASE WHEN a.mapping \003F f.field
                THEN ARRAY[a.mapping->>f.field]
            WHEN f.field = 'key' THEN ARRAY['aggregateid', 'aggregate_id', 'key']
            WHEN f.field = 'topic' THEN ARRAY['aggregatetype', 'aggregate_type', 'topic']
            WHEN f.field = 'number' THEN ARRAY['id'] ELSE ARRAY[f.field] END)
        WITH ORDINALITY AS u (alias, n) JOIN c USING (alias) ORDER BY u.n LIMIT 1) AS n
        ON n.name <> n.alias
$body$;

-- Raises PR010 if a column that the view reads is gone, or has a type of another kind. Follows the
-- columns if NAME_row would read a wrong one. A tick must not write before its snapshot, so for a
-- tick it does that only if the numbers could not be read.
CREATE OR REPLACE FUNCTION "postrider".check_mapped_columns(outbox text, for_tick boolean)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    source   pg_catalog.regclass := ("postrider".find_adopted(outbox)).source;
    header   pg_catalog.jsonb := "postrider".read_row_header(outbox);
    a        "postrider".adopted\0025ROWTYPE;
    c        pg_catalog.record;
    problem  pg_catalog.text;
    moved    pg_catalog.text;
BEGIN
    FOR c IN SELECT l.*, l.noted->>'alias' AS alias, l.noted->>'kind' AS was
        FROM "postrider".locate_columns(source, header) AS l
        WHERE NOT l.is_noted OR l.kind <> l.noted->>'kind'
    LOOP
        SELECT * INTO STRICT a FROM "postrider".adopted AS k
            WHERE k.outbox = check_mapped_columns.outbox;
        problem := CASE WHEN c.kind IS NULL
                THEN 'was renamed or dropped; put the right column into the mapping, and'
            -- Only the functions for headers tell json from jsonb.
            WHEN c.kind <> c.was AND NOT (ARRAY[c.kind, c.was] <@ '{json,jsonb}'
                    AND strpos(header->>'fields', '_typeof(') = 0)
                THEN format('changed from \0025s to \0025s. To continue,', c.was, c.kind)
            -- New rows may have no number in the old column.
            WHEN quote_ident(c.alias) = a.number AND c.name <> c.alias
                    AND "postrider".sequence_of(source, c.alias::name) = to_regclass(a.sequence)
                THEN 'was replaced by a column that has its sequence;' END;
        IF problem IS NOT NULL THEN
            RAISE EXCEPTION USING ERRCODE = 'PR010', MESSAGE = format('the mapping of outbox "\0025s"'
                ' no longer fits \0025s: column \0025I \0025s run SELECT \0025I.adopt_table(\0025L, \0025L, \0025L, \0025L)',
                outbox, source, c.noted->>'name', problem, 'postrider', a.source,
                -- Only a replaced number has kept its kind, and its old name is the right one.
                CASE WHEN c.kind = c.was THEN a.mapping ELSE "postrider".translate_mapping(a) END,
                a.columns::text, a.outbox);
        END IF;
        IF NOT c.is_bound AND (NOT for_tick OR c.bound_kind IS DISTINCT FROM c.was
            OR quote_ident(c.alias) IN (a.number, 'postrider_xid'))
        THEN
            moved := c.alias;
        END IF;
    END LOOP;
    IF moved IS NOT NULL THEN
        PERFORM "postrider".follow_columns(outbox);
        PERFORM "postrider".guard_column(outbox, "postrider".read_row_header(outbox) - 'fields', moved);
    END IF;
END
$body$;

-- The view of an adopted table, made so that it blocks no change of the table's columns.
--
-- PostgreSQL refuses to change or drop a column that a view names. So the view names none: it
-- passes the whole row to the function NAME_row, whose body is text. The planner inlines that
-- function, so the table's indexes and the view owner's rights apply as in a plain view.
-- adopted_columns.sql writes that function, and keeps it on its columns when they are renamed.

-- Turns a view that names its table's columns into one that names none. The expressions stay as
-- they are. Does nothing if the view is gone, is of that form already, or was rewritten by hand.
CREATE OR REPLACE FUNCTION "postrider".detach_view(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET quote_all_identifiers = off
SET datestyle = 'ISO' SET timezone = 'UTC' SET standard_conforming_strings = off
SET escape_string_warning = off SET check_function_bodies = off AS $body$
DECLARE
    t       pg_catalog.record := "postrider".find_adopted(outbox);
    rows    pg_catalog.text := format('\0025I.\0025I', 'postrider', outbox || '_row');
    there   pg_catalog.oid[] := ARRAY(SELECT p.oid FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace('"postrider"'));
    mapped  pg_catalog.jsonb;
    columns pg_catalog.text;
    role    pg_catalog.text;
BEGIN
    SELECT jsonb_agg(jsonb_build_object('alias', c.attname, 'number', c.attnum,
        'kind', "postrider".kind_of_type(c.atttypid, c.atttypmod, y.typtype)) ORDER BY c.attnum)
    INTO mapped FROM pg_rewrite AS r
    JOIN pg_depend AS d ON d.classid = r.tableoid AND d.objid = r.oid
    JOIN pg_attribute AS c ON c.attrelid = d.refobjid AND c.attnum = d.refobjsubid
    JOIN pg_type AS y ON y.oid = c.atttypid
    WHERE r.ev_class = t.view AND d.refclassid = 'pg_class'::regclass AND d.refobjid = t.source;
    columns := pg_get_viewdef(t.view);
    -- A table with the name o is printed without its alias.
    SELECT left(columns, -length(e)) INTO columns
    FROM unnest(ARRAY[format(' FROM \0025s o;', t.source), format(' FROM \0025s;', t.source)]) AS e
    WHERE right(columns, length(e)) = e;
    IF mapped IS NULL OR columns IS NULL THEN
        RETURN;
    END IF;
    SELECT p.proowner::regrole INTO role FROM pg_proc AS p
    WHERE p.proname = outbox || '_row' AND p.oid = ANY (there)
        AND NOT "postrider".is_trusted_role(p.proowner, ARRAY[current_user]);
    IF FOUND THEN
        RAISE EXCEPTION 'outbox "\0025" needs the name \0025, but role \0025 owns an object of that name;'
            ' drop or rename that object', outbox, rows, role USING ERRCODE = 'PR007';
    END IF;
    PERFORM "postrider".write_row_function(outbox, "postrider".pin_names(columns), mapped);
    EXECUTE format('CREATE OR REPLACE VIEW \0025s AS SELECT \0025s FROM \0025s AS o, \0025s(o.*) AS r', t.view,
        (SELECT string_agg(format('r.\0025I', c.attname) || CASE c.attcollation WHEN 0 THEN ''
                ELSE format(' COLLATE \0025s AS \0025I', c.attcollation::regcollation, c.attname) END,
                ', ' ORDER BY c.attnum)
            FROM pg_attribute AS c WHERE c.attrelid = t.view), t.source, rows);
    PERFORM "postrider".note_routines(there);
    -- Whoever may read the view must be able to call its functions.
    FOR role IN SELECT g.grantee::regrole FROM pg_class AS c, aclexplode(c.relacl) AS g
        WHERE c.oid = t.view AND g.privilege_type = 'SELECT' AND g.grantee <> 0
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION \0025s, \0025I.guard_column TO \0025s', rows, 'postrider',
            role);
    END LOOP;
END
$body$;

-- Makes a text that the server has printed mean the same in every session. NAME_row can have no
-- settings of its own, or it would not be inlined. So each function gets its schema, and each
-- literal with a backslash an E. Operators need nothing, because their types match exactly.
CREATE OR REPLACE FUNCTION "postrider".pin_names(code text) RETURNS text
LANGUAGE sql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT string_agg(CASE left(m.part[1], 1) WHEN '"' THEN m.part[1]
        WHEN chr(39) THEN CASE WHEN strpos(m.part[1], chr(92)) > 0 THEN 'E' ELSE '' END || m.part[1]
        -- "h(key, value)" is the alias of the headers.
        ELSE regexp_replace(m.part[1], '(\003F<![.a-z0-9_])(\003F!h[(])([a-z][a-z0-9_]*[(])',
            E'pg_catalog.\005C\005C1', 'g') END, '' ORDER BY m.n)
    FROM regexp_matches(code, '(\003F\003A''[^'']*'')+|"[^"]*"|[^''"]+', 'g') WITH ORDINALITY AS m (part, n)
$body$;

-- Raises PR010 if the view of an adopted table was dropped, alone or with its table.
CREATE OR REPLACE FUNCTION "postrider".check_view_exists(outbox text) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF to_regclass(format('\0025I.\0025I', 'postrider', outbox)) IS NULL THEN
        RAISE EXCEPTION USING ERRCODE = 'PR010', MESSAGE = (SELECT format('the table \00251$s, which'
            ' was adopted as outbox "\00252$s", or its view was dropped; if only the view is gone, call'
            ' adopt_table again. To deliver a new table from its first row, stop the relay and run'
            ' SELECT \00253$I.release_table(\00252$L); SELECT \00253$I.adopt_table(\00251$L, \00254$L, \00255$L, \00252$L)',
            a.source, a.outbox, 'postrider', a.mapping, a.columns::text)
            FROM "postrider".adopted AS a WHERE a.outbox = check_view_exists.outbox);
    END IF;
END
$body$;

-- Adopting an existing table as an outbox: a table of Debezium's event router (id, aggregatetype,
-- aggregateid, type, payload), or any other by a mapping of its columns.
--
-- A view named after the outbox shows the table's rows as an outbox's, and the functions of an
-- ordinary outbox are made for it from the same texts. Nothing is added to the table unasked.

-- The SQL of one field of an event, and its type, from the mapping: a column's name, or an object
-- {"value": "a constant"}. Without an entry, the first of `usual` that is a column; else NULL.
CREATE OR REPLACE FUNCTION "postrider".mapped_field(
    source regclass, mapping jsonb, field text, usual text[], OUT expression text, OUT type oid
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    wanted pg_catalog.jsonb := mapping->field;
    name   pg_catalog.text := wanted #>> '{}';
BEGIN
    IF jsonb_typeof(wanted) = 'object' AND jsonb_typeof(wanted->'value') = 'string' THEN
        expression := quote_literal(wanted->>'value') || '::text';
        type := 'text'::regtype;
        RETURN;
    END IF;
    IF wanted IS NULL THEN
        SELECT u INTO name FROM unnest(usual) WITH ORDINALITY AS u (u, n)
            JOIN pg_attribute a ON a.attrelid = source AND a.attname = u AND a.attnum > 0
                AND NOT a.attisdropped ORDER BY n LIMIT 1;
        IF name IS NULL THEN
            RETURN;
        END IF;
    END IF;
    SELECT 'o.' || quote_ident(a.attname), a.atttypid INTO expression, type FROM pg_attribute a
        WHERE a.attrelid = source AND a.attname = name AND a.attnum > 0 AND NOT a.attisdropped;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'mapping: field "\0025" is mapped to "\0025", but \0025 has no such column',
            field, name, source
            USING ERRCODE = 'undefined_column', HINT = 'Its columns: ' || (
                SELECT string_agg(a.attname, ', ' ORDER BY a.attnum) FROM pg_attribute a
                WHERE a.attrelid = source AND a.attnum > 0 AND NOT a.attisdropped);
    END IF;
END
$body$;

-- The view's columns. What can't be read must not fail here: it becomes NULL or stays as it is, and
-- the reader parks it.
CREATE OR REPLACE FUNCTION "postrider".mapped_columns(a "postrider".adopted) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    source   pg_catalog.regclass := a.source::regclass;
    identity pg_catalog.text := (SELECT f.identity FROM "postrider".feed f WHERE f.outbox = a.outbox);
    f        pg_catalog.record;
    id       pg_catalog.text;
    at       pg_catalog.text;
    payload  pg_catalog.text;
    headers  pg_catalog.text := 'NULL::text';
    texts    pg_catalog.text := '';
    field    pg_catalog.text;
BEGIN
    FOREACH field IN ARRAY ARRAY['id', 'key', 'topic', 'type', 'payload'] LOOP
        f := "postrider".mapped_field(source, a.mapping, field, CASE field
            WHEN 'key' THEN ARRAY['aggregateid', 'aggregate_id', 'key']
            WHEN 'topic' THEN ARRAY['aggregatetype', 'aggregate_type', 'topic']
            ELSE ARRAY[field] END);
        IF f.expression IS NULL THEN
            RAISE EXCEPTION 'mapping: no column for "\0025" was found in \0025', field, source
                USING ERRCODE = 'undefined_column', HINT = format('Add {"\0025s": "a_column"} or'
                    ' {"\0025s": {"value": "a constant"}} to the mapping.', field, field);
        END IF;
        IF field = 'id' THEN
            id := CASE WHEN f.type = 'uuid'::regtype THEN f.expression
                -- Numbers are unique in this table only; as a UUID, everywhere.
                WHEN f.type IN ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype)
                    THEN format('md5(\0025L || \0025s::text)::uuid', identity || '/', f.expression)
                ELSE format('CASE WHEN \00251$s::text ~* \00252$L THEN (\00251$s::text)::uuid END',
                    f.expression, '^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$') END;
            IF id LIKE 'CASE \0025' THEN
                RAISE WARNING 'mapping: "id" has type \0025; a row whose id is not a UUID becomes a'
                    ' dead letter', f.type::regtype USING HINT = 'For other ids, such as ULIDs, map'
                    ' "id" to a column of whole numbers and send your own id as a header.';
            END IF;
        ELSIF field = 'payload' THEN
            payload := CASE WHEN f.type = 'bytea'::regtype THEN f.expression
                ELSE format('convert_to(\0025s::text, \0025L)', f.expression, 'UTF8') END;
            texts := texts || format(', coalesce(\0025s, \0025L) COLLATE "C" AS content_type',
                coalesce(("postrider".mapped_field(source, a.mapping, 'content_type',
                    ARRAY['content_type'])).expression || '::text', 'NULL::text'),
                CASE WHEN f.type = 'bytea'::regtype THEN 'application/octet-stream'
                    WHEN f.type IN ('json'::regtype, 'jsonb'::regtype) THEN 'application/json'
                    ELSE 'text/plain; charset=utf-8' END);
        ELSE
            texts := texts || format(', \0025s::text COLLATE "C" AS \0025I', f.expression, field);
        END IF;
    END LOOP;
    f := "postrider".mapped_field(source, a.mapping, 'created_at', ARRAY['created_at']);
    -- Infinity, BC and what lies beyond the year 9999 stand for no time, and would not fit in an
    -- event either. The bounds are those of what reads the log.
    at := CASE WHEN f.expression IS NULL THEN 'NULL::timestamptz'
        WHEN f.type = 'timestamptz'::regtype
            THEN format('CASE WHEN \00251$s >= \00252$L AND \00251$s < \00253$L THEN \00251$s END', f.expression,
                '0001-01-01 00\003A00\003A00+00', '9999-12-30 22\003A00\003A01+00')
        WHEN f.type = 'timestamp'::regtype AND a.mapping \003F 'time_zone'
            THEN format('CASE WHEN \00251$s < \00253$L OR \00251$s >= \00254$L THEN NULL'
                ' WHEN \00251$s AT TIME ZONE \00252$L < \00255$L THEN \00251$s AT TIME ZONE \00252$L END',
                f.expression, a.mapping->>'time_zone', '0001-01-01 00\003A00\003A00', '9999-12-30 22\003A00\003A01',
                '9999-12-30 22\003A00\003A01+00')
        WHEN f.type = 'timestamp'::regtype
            THEN format('CASE WHEN \00251$s >= \00253$L AND \00251$s < \00254$L THEN \00251$s AT TIME ZONE \00252$L END',
                f.expression, 'UTC', '0001-01-01 00\003A00\003A00', '9999-12-30 22\003A00\003A01')
        WHEN f.type = 'bigint'::regtype
            THEN format('CASE WHEN \00251$s BETWEEN 0 AND 100000000000000'
                ' THEN to_timestamp(\00251$s / 1000.0) END', f.expression) END;
    IF at IS NULL THEN
        RAISE EXCEPTION 'mapping: "created_at" has the unsupported type \0025', f.type::regtype
            USING ERRCODE = 'datatype_mismatch',
                HINT = 'Use a timestamp column, or a bigint column with milliseconds since 1970.';
    END IF;
    IF jsonb_typeof(a.mapping #> '{headers,columns}') = 'object' THEN
        SELECT format('nullif(json_strip_nulls(json_build_object(\0025s))::text, \0025L)', string_agg(
                format('\0025L, \0025s::text', h.key, ("postrider".mapped_field(source,
                    jsonb_build_object('headers', h.value), 'headers', '{}')).expression), ', '),
                '{}')
            INTO headers FROM jsonb_each(a.mapping #> '{headers,columns}') AS h;
    ELSE
        f := "postrider".mapped_field(source, a.mapping, 'headers', ARRAY['headers']);
        headers := CASE WHEN f.expression IS NULL THEN headers
            -- What is no object, or can't be unescaped, stays as it is. Version 12 left the former
            -- out, and its tables still do.
            WHEN f.type IN ('json'::regtype, 'jsonb'::regtype) THEN format(
                'CASE WHEN ' || CASE WHEN "postrider".is_from_version_12(a.outbox)
                    THEN '\00253$s_typeof(\00251$s) <> \00252$L' ELSE '\00251$s::text IN (''null'', ''[]'')' END
                || ' THEN NULL'
                ' WHEN \00253$s_typeof(\00251$s) <> \00252$L OR \00251$s::text ~* \00254$L'
                ' THEN \00251$s::text ELSE (SELECT json_object_agg(h.key, h.value)::text'
                ' FROM \00253$s_each_text(\00251$s) AS h) END', f.expression, 'object', f.type::regtype,
                E'\005C\005C\005C\005Cu(0000|d[89a-f])')
            ELSE format('nullif(\0025s::text, \0025L)', f.expression, '') END;
    END IF;
    RETURN format('\0025s AS xid, o.\0025s::bigint AS seq, \0025s AS created_at, \0025s AS id\0025s, \0025s AS headers,'
        ' \0025s AS payload', CASE WHEN a.columns THEN 'o.postrider_xid' ELSE 'NULL::xid8' END,
        a.number, at, id, texts, headers, payload);
END
$body$;

-- The sequence from which a column's numbers are drawn; NULL where there is none, or no such
-- column.
CREATE OR REPLACE FUNCTION "postrider".sequence_of(source regclass, number name) RETURNS regclass
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce((SELECT pg_get_serial_sequence(source::text, number)::regclass
        FROM pg_attribute a WHERE a.attrelid = source AND a.attname = number), (
        SELECT d.refobjid::regclass FROM pg_attribute a
        JOIN pg_attrdef e ON e.adrelid = a.attrelid AND e.adnum = a.attnum
        JOIN pg_depend d ON d.classid = 'pg_attrdef'::regclass AND d.objid = e.oid
        JOIN pg_class c ON c.oid = d.refobjid AND c.relkind = 'S'
        WHERE d.refclassid = 'pg_class'::regclass AND a.attrelid = source AND a.attname = number
        LIMIT 1))
$body$;

-- Adds the two columns, in this order, because defaults are evaluated in the order of columns: a
-- row's transaction id is drawn before its number. Rows that are there are numbered by their time,
-- else as they lie. Locks the table to the end of the transaction.
CREATE OR REPLACE FUNCTION "postrider".add_feed_columns(source regclass, created_at text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    fired  pg_catalog.record;
    last   bigint;
    forced boolean := (SELECT c.relforcerowsecurity FROM pg_class AS c WHERE c.oid = source);
BEGIN
    -- Every row needs a number, also one that a policy hides from this session.
    EXECUTE format('ALTER TABLE \0025s NO FORCE ROW LEVEL SECURITY', source);
    EXECUTE format('ALTER TABLE \0025s ADD COLUMN postrider_xid xid8, ADD COLUMN postrider_seq bigint',
        source);
    EXECUTE format('ALTER TABLE \0025s ALTER COLUMN postrider_xid SET DEFAULT pg_current_xact_id()',
        source);
    -- The application's triggers have nothing to do with this.
    CREATE TEMP TABLE postrider_fired ON COMMIT DROP AS
        SELECT t.tgname, t.tgenabled FROM pg_trigger t
        WHERE t.tgrelid = source AND NOT t.tgisinternal AND t.tgenabled <> 'D';
    FOR fired IN SELECT * FROM pg_temp.postrider_fired LOOP
        EXECUTE format('ALTER TABLE \0025s DISABLE TRIGGER \0025I', source, fired.tgname);
    END LOOP;
    EXECUTE format('UPDATE \00251$s AS o SET postrider_xid = pg_current_xact_id(), postrider_seq = n.n'
        ' FROM (SELECT r.ctid, row_number() OVER (ORDER BY \00252$s r.ctid) AS n FROM \00251$s AS r) AS n'
        ' WHERE o.ctid = n.ctid', source,
        CASE WHEN created_at IS NULL THEN '' ELSE 'r.' || created_at || ',' END);
    GET DIAGNOSTICS last = ROW_COUNT;
    FOR fired IN SELECT * FROM pg_temp.postrider_fired LOOP
        EXECUTE format('ALTER TABLE \0025s ENABLE \0025s TRIGGER \0025I', source, CASE fired.tgenabled
            WHEN 'A' THEN 'ALWAYS' WHEN 'R' THEN 'REPLICA' ELSE '' END, fired.tgname);
    END LOOP;
    DROP TABLE pg_temp.postrider_fired;
    IF forced THEN
        EXECUTE format('ALTER TABLE \0025s FORCE ROW LEVEL SECURITY', source);
    END IF;
    EXECUTE format('ALTER TABLE \0025s ALTER COLUMN postrider_xid SET NOT NULL,'
        ' ALTER COLUMN postrider_seq SET NOT NULL,'
        ' ALTER COLUMN postrider_seq ADD GENERATED ALWAYS AS IDENTITY (CACHE 1)', source);
    IF last > 0 THEN
        PERFORM setval("postrider".sequence_of(source, 'postrider_seq'), last, true);
    END IF;
    -- Not unique: an insert must work in a copy that has left the sequence behind.
    EXECUTE format('CREATE INDEX ON \0025s (postrider_seq)', source);
    EXECUTE format('CREATE INDEX ON \0025s (postrider_xid, postrider_seq)', source);
END
$body$;

-- Why a table can't be adopted.
CREATE OR REPLACE FUNCTION "postrider".check_adoptable(source regclass, columns boolean) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    kind pg_catalog."char" := (SELECT c.relkind FROM pg_class c WHERE c.oid = source);
BEGIN
    IF kind <> 'r' AND NOT (kind = 'p' AND NOT columns) THEN
        RAISE EXCEPTION '\0025 is not a table that can be adopted', source
            USING ERRCODE = 'wrong_object_type', HINT = CASE kind WHEN 'p' THEN 'add_columns does'
                ' not work on a partitioned table. Map "number" to a column that is filled from a'
                ' sequence.'
                ELSE 'Pass an ordinary table.' END;
    END IF;
END
$body$;

-- Why the numbers of a sequence can't carry a feed.
CREATE OR REPLACE FUNCTION "postrider".check_sequence(source text, number text, sequence regclass)
RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    s pg_catalog.pg_sequence\0025ROWTYPE;
BEGIN
    IF sequence IS NULL THEN
        RAISE EXCEPTION 'column \0025.\0025 is not filled from a sequence', source, number
            USING ERRCODE = 'invalid_parameter_value', HINT = 'Pass add_columns => true, which'
                ' adds postrider_xid and postrider_seq. Or, with weaker guarantees, map'
                ' {"number": "a_column"} to a column whose default uses a sequence.';
    END IF;
    SELECT * INTO STRICT s FROM pg_sequence q WHERE q.seqrelid = sequence;
    IF s.seqcache <> 1 OR s.seqincrement <> 1 OR s.seqcycle THEN
        RAISE EXCEPTION 'sequence \0025 has CACHE \0025 INCREMENT \0025; it needs CACHE 1, INCREMENT 1 and NO'
            ' CYCLE, or events would be lost', sequence, s.seqcache, s.seqincrement
            USING ERRCODE = 'invalid_parameter_value',
                HINT = format('ALTER SEQUENCE \0025s CACHE 1 INCREMENT 1 NO CYCLE', sequence);
    END IF;
END
$body$;

-- The first ticks: nothing, and then all that was there, so that it is read once. Every row there
-- is settled, because the table is locked; those to come have larger numbers.
CREATE OR REPLACE FUNCTION "postrider".first_ticks(a "postrider".adopted) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM "postrider".run_template('ticks', a);
    IF a.columns AND pg_sequence_last_value(a.sequence::regclass) > 0 THEN
        EXECUTE format('INSERT INTO \00251$s.\00252$I (stamp, seq_lo, seq_hi, floor, system, timeline,'
            ' generation, anchor, snap) SELECT stamp + 1, $1, $1, $1, system, timeline, generation,'
            ' true, pg_current_snapshot() FROM \00251$s.\00252$I', '"postrider"',
            a.outbox || '_tick') USING pg_sequence_last_value(a.sequence::regclass);
    END IF;
END
$body$;

-- Refuses what would be passed over: a field that is written wrongly, most of all.
CREATE OR REPLACE FUNCTION "postrider".check_mapping(mapping jsonb) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    fields  pg_catalog.text[] :=
        ARRAY['id', 'key', 'topic', 'type', 'payload', 'created_at', 'content_type',
        'headers', 'number', 'delete', 'policy', 'time_zone'];
    unknown pg_catalog.text;
BEGIN
    IF jsonb_typeof(mapping) <> 'object' THEN
        RAISE EXCEPTION 'mapping must be a JSON object'
            USING ERRCODE = 'invalid_parameter_value', HINT = 'For example: {"key": "a_column"}.';
    END IF;
    SELECT k INTO unknown FROM jsonb_object_keys(mapping) AS k
        WHERE k <> ALL (fields) ORDER BY k LIMIT 1;
    IF FOUND THEN
        RAISE EXCEPTION 'mapping: there is no field "\0025"', left(unknown, 64)
            USING ERRCODE = 'invalid_parameter_value',
                HINT = 'The fields: ' || array_to_string(fields, ', ');
    END IF;
    -- Only names: PostgreSQL would read "+02\003A00" as two hours west.
    IF mapping \003F 'time_zone' AND NOT EXISTS (SELECT FROM pg_timezone_names AS z
        WHERE z.name = mapping->>'time_zone')
    THEN
        RAISE EXCEPTION 'mapping: "time_zone" is \0025, which is not the name of a time zone',
            left((mapping->'time_zone')::text, 64) USING ERRCODE = 'invalid_parameter_value',
                HINT = 'Use a name from pg_timezone_names, such as "UTC" or "Europe/Berlin".';
    END IF;
END
$body$;

-- Returns how many rows of an adopted table the server's statistics count as deleted, with those
-- that this session has not reported yet.
CREATE OR REPLACE FUNCTION "postrider".count_deletes(outbox text) RETURNS bigint
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (WITH RECURSIVE tree (part) AS (
            SELECT a.source::oid FROM "postrider".find_adopted(outbox) AS a
            UNION ALL SELECT i.inhrelid FROM tree JOIN pg_inherits AS i ON i.inhparent = tree.part)
        SELECT sum(pg_stat_get_tuples_deleted(t.part) + pg_stat_get_xact_tuples_deleted(t.part))
        FROM tree AS t);
END
$body$;

-- Checks the finished view with the casts that it uses, and records the table's present hooks.
CREATE OR REPLACE FUNCTION "postrider".accept_adoption(a "postrider".adopted) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    view     pg_catalog.regclass := ("postrider".find_adopted(a.outbox)).view;
    obstacle pg_catalog.text;
BEGIN
    PERFORM "postrider".check_table_trust(view, ARRAY[a.trusted_owner], false);
    EXECUTE format('SELECT \0025I.\0025I(NULL::name)', 'postrider', a.outbox || '_check');
    UPDATE "postrider".adopted AS k SET hooks = ARRAY(SELECT "postrider".list_hooks(view))
        WHERE k.outbox = a.outbox;
    obstacle := "postrider".find_delete_obstacle(a.outbox);
    IF obstacle IS NOT NULL THEN
        RAISE WARNING '\0025', obstacle;
    END IF;
    FOR obstacle IN SELECT "postrider".list_column_warnings(a.outbox) LOOP
        RAISE WARNING '\0025', obstacle;
    END LOOP;
END
$body$;

-- Makes an existing table an outbox, and returns the outbox's name. The relay and `read_feed` then
-- read it like any other. Call it again to change the mapping. Each call accepts the table's
-- current triggers, rules and policies.
--
-- - `source`: the table.
-- - `mapping`: a JSON object. The fields "id", "key", "topic", "type", "payload", "created_at",
--   "content_type" and "headers" each name a column; `{"value": "text"}` gives a constant instead.
--   The defaults fit Debezium's outbox table. "number" names the column that orders the rows.
--   `"delete": true` lets retention delete rows. "policy" names a row security policy that shows
--   Postrider every row. "time_zone" names the zone of a "created_at" of type `timestamp`; the
--   default is UTC.
-- - `add_columns`: true adds the indexed columns postrider_xid and postrider_seq, and locks the
--   table meanwhile. All guarantees of an outbox then hold, if writers lock each key themselves.
--   With false, "number" must be filled from a sequence, and the guarantees are weaker: see
--   `adopted_warnings`.
-- - `outbox`: the outbox's name, 1 to 48 bytes. The default is the table's name.
-- - `partitions`: 1 to 1,024. Only the first call uses it.
-- - `trust_owner`: true accepts a table of another role. That role can then run code as the caller
--   and as the relay. NULL keeps the earlier choice.
--
-- Errors: undefined_column (42703), datatype_mismatch (42804) or invalid_parameter_value (22023) if
-- the mapping or the sequence does not fit; duplicate_object (42710) if the name is taken;
-- wrong_object_type (42809) if `source` can't be adopted; insufficient_privilege (42501) if an
-- untrusted role owns the table; PR007 if the change would lose events; PR010 if row security can
-- hide rows.
CREATE OR REPLACE FUNCTION "postrider".adopt_table(
    source regclass, mapping jsonb DEFAULT '{}', add_columns boolean DEFAULT false,
    outbox text DEFAULT NULL, partitions integer DEFAULT 8, trust_owner boolean DEFAULT NULL
) RETURNS text LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a     "postrider".adopted\0025ROWTYPE;
    known "postrider".adopted\0025ROWTYPE;
    name  pg_catalog.name;
    at    pg_catalog.text;
    read  pg_catalog.jsonb;
    head  pg_catalog.record;
    -- The routines that are here before, others' among them.
    there pg_catalog.oid[] := ARRAY(SELECT p.oid FROM pg_proc p
        WHERE p.pronamespace = to_regnamespace('"postrider"'));
BEGIN
    SELECT format('\0025I.\0025I', n.nspname, c.relname), coalesce(adopt_table.outbox, c.relname)
        INTO STRICT a.source, a.outbox
        FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE c.oid = adopt_table.source;
    IF octet_length(a.outbox) NOT BETWEEN 1 AND 48 OR partitions NOT BETWEEN 1 AND 1024 THEN
        RAISE EXCEPTION 'an outbox needs a name of 1 to 48 bytes, and 1 to 1024 partitions'
            USING ERRCODE = 'invalid_parameter_value', HINT = 'To choose the name, pass outbox =>'
                ' ''a_name''.';
    END IF;
    SELECT * INTO known FROM "postrider".adopted k WHERE k.outbox = a.outbox;
    IF known.source <> a.source OR known.columns <> add_columns OR known.source IS NULL
        AND EXISTS (SELECT FROM "postrider".feed f WHERE f.outbox = a.outbox)
    THEN
        RAISE EXCEPTION 'outbox "\0025" already exists, with another table or another add_columns'
            ' setting', a.outbox
            USING ERRCODE = 'duplicate_object',
                HINT = CASE WHEN known.source IS NULL
                    THEN 'That outbox is not an adopted table. Pass outbox => ''another_name'','
                        ' and configure the relay with that name.'
                    ELSE 'Pass outbox => ''another_name'', or call release_table first.' END;
    END IF;
    IF known.source IS NULL AND EXISTS (SELECT FROM pg_class c WHERE c.relname = a.outbox
        AND c.relnamespace = to_regnamespace('"postrider"'))
    THEN
        -- Most of all the table itself, in a schema that is shared.
        RAISE EXCEPTION '\0025.\0025 already exists, but the outbox needs that name for its view',
            'postrider', a.outbox USING ERRCODE = 'duplicate_object',
                HINT = 'Pass outbox => ''another_name'', and configure the relay with that name.';
    END IF;
    PERFORM "postrider".check_adoptable(source, add_columns);
    a.trusted_owner := "postrider".choose_trusted_owner(source, trust_owner, known.trusted_owner);
    PERFORM "postrider".check_table_trust(source, ARRAY[a.trusted_owner], false);
    a.hooks := '{}';
    a.memberships := '{}';
    a.mapping := coalesce(mapping, '{}');
    PERFORM "postrider".check_mapping(a.mapping);
    -- Several remedies say to call this function again, and it is easy to forget the mapping then.
    IF EXISTS (SELECT FROM jsonb_object_keys(known.mapping) k WHERE a.mapping->k IS NULL) THEN
        RAISE WARNING 'the mapping of outbox "\0025" was \0025, and the fields that this call omits return'
            ' to their defaults', a.outbox, known.mapping
            USING HINT = 'To keep them, call adopt_table again with the whole mapping.';
    END IF;
    a.columns := add_columns;
    name := CASE WHEN add_columns THEN 'postrider_seq' ELSE coalesce(mapping->>'number', 'id') END;
    IF known.source IS NULL THEN
        INSERT INTO "postrider".feed AS f (outbox, payload) VALUES (a.outbox, 'bytea');
        INSERT INTO "postrider".generation AS g (outbox, number, partitions, after_stamp)
            VALUES (a.outbox, 0, adopt_table.partitions, 0);
        IF add_columns THEN
            -- No writer is open once this is held: what is there is settled.
            EXECUTE format('LOCK TABLE \0025s IN SHARE ROW EXCLUSIVE MODE', a.source);
            IF "postrider".sequence_of(source, name) IS NULL THEN
                PERFORM "postrider".check_table_trust(source, ARRAY[a.trusted_owner], true);
                at := ("postrider".mapped_field(source, a.mapping, 'created_at',
                    ARRAY['created_at'])).expression;
                PERFORM "postrider".add_feed_columns(source, substring(at FROM E'^o\005C\005C.(.*)'));
            END IF;
        END IF;
    END IF;
    a.number := quote_ident(name);
    PERFORM "postrider".check_sequence(a.source, name, "postrider".sequence_of(source, name));
    SELECT format('\0025I.\0025I', n.nspname, c.relname) INTO STRICT a.sequence
        FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE c.oid = "postrider".sequence_of(source, name);
    PERFORM "postrider".check_replacement(a, ("postrider".find_adopted(a.outbox)).source);
    a.earlier := CASE WHEN known.source IS NULL THEN '[]' WHEN known.mapping = a.mapping
        THEN known.earlier ELSE jsonb_path_query_array(jsonb_build_array(known.mapping)
            || known.earlier, '$[0 to 15]') END;
    INSERT INTO "postrider".adopted AS k VALUES (a.*)
        ON CONFLICT ON CONSTRAINT adopted_pkey DO UPDATE SET source = excluded.source,
            sequence = excluded.sequence, number = excluded.number, mapping = excluded.mapping,
            earlier = excluded.earlier, trusted_owner = excluded.trusted_owner;
    SELECT ("postrider".find_mapped_columns(a.outbox)).numbers INTO read
        WHERE ("postrider".find_adopted(a.outbox)).source = adopt_table.source;
    EXECUTE format('CREATE OR REPLACE VIEW \0025s.\0025I AS SELECT \0025s FROM \0025s AS o', '"postrider"',
        a.outbox, "postrider".mapped_columns(a), a.source);
    IF known.source IS NULL THEN
        PERFORM "postrider".first_ticks(a);
    END IF;
    PERFORM "postrider".create_adopted_routines(a);
    PERFORM "postrider".publish_mapped_columns(a, read);
    PERFORM "postrider".accept_adoption(a);
    IF known.source IS NULL AND add_columns THEN
        EXECUTE format('SELECT \00251$I.\00252$I(max(t.stamp)) FROM \00251$I.\00253$I AS t', 'postrider',
            a.outbox || '_note', a.outbox || '_tick');
    END IF;
    -- Each call begins the totals of adopted_notes.sql, which ends a report of deleted rows.
    EXECUTE format('SELECT t.stamp, (SELECT CASE WHEN count(*) < 100000 THEN count(*) ELSE t.seq_hi'
        ' END FROM (SELECT FROM \0025s AS o WHERE o.\0025s::bigint <= t.seq_hi LIMIT 100000) AS l) AS seen'
        ' FROM \0025I.\0025I AS t ORDER BY t.stamp DESC LIMIT 1', a.source, a.number, 'postrider',
        a.outbox || '_tick') INTO head;
    INSERT INTO "postrider".key_digest VALUES (a.outbox, head.stamp, 0, 0, 0,
            CASE WHEN NOT row_security_active(source) THEN head.stamp END,
            "postrider".count_deletes(a.outbox), head.seen, 0)
        ON CONFLICT ON CONSTRAINT key_digest_of_a_tick DO UPDATE SET since = excluded.since,
            earlier_deletes = excluded.earlier_deletes, seen = excluded.seen, unseen = 0;
    PERFORM "postrider".note_routines(there);
    PERFORM "postrider".apply_grants();
    PERFORM "postrider".save_setup();
    RETURN a.outbox;
END
$body$;

-- Removes the outbox of an adopted table, with its ticks and its consumers' checkpoints. The table
-- keeps its rows and any columns that were added.
--
-- Errors: undefined_object (42704) if the outbox is not an adopted table; object_in_use (55006)
-- while it has dead letters.
CREATE OR REPLACE FUNCTION "postrider".release_table(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    name pg_catalog.text;
BEGIN
    IF NOT EXISTS (SELECT FROM "postrider".adopted a WHERE a.outbox = release_table.outbox) THEN
        RAISE EXCEPTION 'no table was adopted as outbox "\0025"', left(outbox, 64)
            USING ERRCODE = 'undefined_object';
    END IF;
    IF EXISTS (SELECT FROM "postrider".dead_letter d WHERE d.outbox = release_table.outbox) THEN
        RAISE EXCEPTION 'outbox "\0025" has dead letters', outbox
            USING ERRCODE = 'object_in_use',
                HINT = 'Requeue them and wait until they are delivered, or drop them.';
    END IF;
    EXECUTE format('DROP VIEW IF EXISTS \0025s.\0025I', '"postrider"', outbox);
    FOR name IN SELECT p.oid::regprocedure::text FROM "postrider".own_routines() AS p
        WHERE p.name IN (SELECT release_table.outbox || '_' || x FROM unnest(ARRAY['tick',
                'read', 'raise', 'passed', 'prune', 'empty', 'prunable', 'drawing', 'check',
                'payload', 'problem', 'row', 'unaccounted', 'ids', 'digest', 'note',
                'keys']) AS x)
    LOOP
        EXECUTE 'DROP FUNCTION ' || name;
    END LOOP;
    -- With the functions that take or return a tick.
    EXECUTE format('DROP TABLE \00251$s.\00252$I CASCADE; DROP TABLE IF EXISTS \00251$s.\00253$I',
        '"postrider"', outbox || '_tick', outbox || '_candidate');
    EXECUTE format('DROP TABLE IF EXISTS \00251$s.\00252$I, \00251$s.\00253$I',
        '"postrider"', outbox || '_tick_lock', outbox || '_prune_lock');
    DELETE FROM "postrider".lease l WHERE l.outbox = release_table.outbox;
    DELETE FROM "postrider".relay r WHERE r.outbox = release_table.outbox;
    DELETE FROM "postrider".checkpoint c WHERE c.outbox = release_table.outbox;
    DELETE FROM "postrider".history h WHERE h.outbox = release_table.outbox;
    DELETE FROM "postrider".wal_base b WHERE b.outbox = release_table.outbox;
    DELETE FROM "postrider".wal_after w WHERE w.outbox = release_table.outbox;
    DELETE FROM "postrider".wal_recovery w WHERE w.outbox = release_table.outbox;
    DELETE FROM "postrider".wal_seal s WHERE s.outbox = release_table.outbox;
    DELETE FROM "postrider".feed f WHERE f.outbox = release_table.outbox;
    PERFORM "postrider".forget_routines();
END
$body$;

-- Whether a value's text can depend on the session's settings. Every composite type and range
-- counts as such.
CREATE OR REPLACE FUNCTION "postrider".has_session_text(type oid) RETURNS boolean
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT CASE WHEN t.typtype = 'd' THEN "postrider".has_session_text(t.typbasetype)
        WHEN t.typcategory = 'A' THEN "postrider".has_session_text(t.typelem)
        ELSE t.typcategory IN ('C', 'D', 'G', 'R', 'T')
            OR t.oid IN ('float4'::regtype, 'float8'::regtype, 'bytea'::regtype) END
        FROM pg_type AS t WHERE t.oid = type);
END
$body$;

-- The part of adopted_warnings that is about single columns, each with its remedy.
CREATE OR REPLACE FUNCTION "postrider".list_column_warnings(outbox text) RETURNS SETOF text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a       "postrider".adopted\0025ROWTYPE;
    adopted pg_catalog.regclass := ("postrider".find_adopted(outbox)).source;
BEGIN
    SELECT * INTO a FROM "postrider".adopted AS k WHERE k.outbox = list_column_warnings.outbox;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    RETURN QUERY SELECT format('\0025s: column \0025I has no time zone and is read as UTC, so local times'
        ' give wrong event times; name the writers'' zone, for example this session''s: SELECT'
        ' \0025I.adopt_table(\0025L, \0025L, \0025L, \0025L)', a.source, c.attname, 'postrider'::text, a.source,
        a.mapping || jsonb_build_object('time_zone', current_setting('timezone')), a.columns::text,
        a.outbox)
    FROM pg_attribute AS c WHERE c.attrelid = adopted AND c.atttypid = 'timestamp'::regtype
        AND c.attname = coalesce(a.mapping->>'created_at', 'created_at')
        AND NOT a.mapping \003F 'time_zone';
    RETURN QUERY SELECT format('\0025s: the column list of publication \0025I blocks changes to the type'
        ' of its columns; before such a change, run SELECT \0025I.publish_all_columns(\0025L, \0025L)',
        a.source, p.pubname, 'postrider'::text, a.outbox, p.pubname)
    FROM pg_publication_rel AS r JOIN pg_publication AS p ON p.oid = r.prpubid
    WHERE r.prrelid = adopted AND to_jsonb(r)->>'prattrs' IS NOT NULL
        AND to_jsonb(r)->>'prqual' IS NULL AND NOT p.pubupdate AND NOT p.pubdelete;
    RETURN QUERY SELECT format('\0025s: the text of its key \0025I follows the settings of each session,'
        ' such as TimeZone and DateStyle, and a change can move keys and lose events; keep those'
        ' settings the same for all readers. To fix the text, deliver all events, stop the relay,'
        ' and call release_table and adopt_table', a.source, k.attname)
    FROM (SELECT c.attname, c.atttypid FROM unnest(CASE WHEN a.mapping \003F 'key'
            THEN ARRAY[a.mapping->>'key'] ELSE ARRAY['aggregateid', 'aggregate_id', 'key'] END)
            WITH ORDINALITY AS u (name, n)
        JOIN pg_attribute AS c ON c.attrelid = adopted AND c.attname = u.name
        ORDER BY u.n LIMIT 1) AS k
    WHERE "postrider".is_from_version_12(a.outbox) AND "postrider".has_session_text(k.atttypid);
END
$body$;

-- Lists the guarantees that an adopted table does not give, one per row. Pass `by_log => true` if a
-- relay reads the table from the write-ahead log. Returns no rows for other outboxes.
CREATE OR REPLACE FUNCTION "postrider".adopted_warnings(outbox text, by_log boolean DEFAULT false)
RETURNS SETOF text LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a        "postrider".adopted\0025ROWTYPE;
    relation pg_catalog.oid;
BEGIN
    SELECT * INTO a FROM "postrider".adopted k WHERE k.outbox = adopted_warnings.outbox;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    -- to_regclass needs a right on the table's schema, which a relay or a reader may lack.
    SELECT c.oid INTO relation FROM parse_ident(a.source) AS p (parts)
        JOIN pg_namespace AS n ON n.nspname = p.parts[1]
        JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = p.parts[2];
    IF by_log THEN
        RETURN NEXT a.source || CASE WHEN a.columns THEN ': if its slot is lost, the undelivered'
            ' events are read from the table' ELSE ' has no transaction ids, so after a lost slot'
                ' all its rows are delivered again, with the same ids (add_columns => true avoids'
                ' this)' END
            || '; rows that the application has deleted by then are lost';
    ELSE
        RETURN NEXT a.source || ': events of one key keep their commit order only if writers lock'
            ' the key first, for example with SELECT \2026 FOR UPDATE on the row that the event is'
            ' about; Postrider does not lock keys in an adopted table';
    END IF;
    IF a.columns AND NOT EXISTS (SELECT FROM pg_attribute x
        JOIN pg_attrdef d ON d.adrelid = x.attrelid AND d.adnum = x.attnum
        JOIN pg_attribute s ON s.attrelid = x.attrelid AND s.attname = 'postrider_seq'
        WHERE x.attrelid = relation AND x.attname = 'postrider_xid'
            AND pg_get_expr(d.adbin, d.adrelid) = 'pg_current_xact_id()' AND x.attnotnull
            AND x.attnum < s.attnum AND s.attidentity = 'a')
    THEN
        RETURN NEXT a.source || ': the columns postrider_xid and postrider_seq were changed, and'
            ' events may be lost; release the table, drop both columns and adopt it again';
    ELSIF NOT a.columns AND NOT by_log THEN
        RETURN NEXT a.source || ' has no transaction ids: an open transaction that has written to'
            ' it delays all later events until it ends';
        RETURN NEXT a.source || ': an event may be lost if its '
            || a.number || ' was set by hand, or taken from the sequence in another transaction;'
                ' let the column''s default fill it, or adopt the table with add_columns => true';
        IF (SELECT c.atttypid <> 'bigint'::regtype FROM pg_attribute c
            WHERE c.attrelid = relation AND quote_ident(c.attname) = a.number)
        THEN
            RETURN QUERY SELECT format('\00251$s has no index on \00252$s as bigint, so each read scans'
                ' the whole table; run CREATE INDEX ON \00251$s ((\00252$s::bigint))', a.source, a.number)
            WHERE NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = relation
                AND pg_get_expr(i.indexprs, i.indrelid) = format('(\0025s)::bigint', a.number));
        END IF;
        IF NOT EXISTS (SELECT FROM pg_index i JOIN pg_attribute c ON c.attrelid = i.indrelid
            AND c.attnum = i.indkey[0] WHERE i.indrelid = relation AND i.indisvalid
                AND i.indpred IS NULL AND quote_ident(c.attname) = a.number)
        THEN
            RETURN NEXT a.source || ' has no index on ' || a.number || ': each read scans the'
                ' whole table, and a restarted sequence can go unnoticed';
        END IF;
    END IF;
    IF NOT coalesce((a.mapping->'delete')::boolean, false) THEN
        RETURN NEXT a.source || ': Postrider deletes no rows from it; delete old rows yourself,'
            ' or add "delete": true to the mapping' || CASE WHEN by_log THEN '' ELSE '. A row'
                ' that is deleted before its delivery is lost, unless kind = "postgres-wal"' END;
    END IF;
    -- A reader whose rights were granted by hand may lack this function.
    IF has_function_privilege('"postrider"' || '.list_column_warnings(text)', 'EXECUTE') THEN
        RETURN QUERY SELECT "postrider".list_column_warnings(a.outbox);
    END IF;
END
$body$;

-- Any table as a feed: its changes become events of an outbox, by key, joined back when read.
--
-- A trigger appends an event for each row that was inserted (updated, deleted) in the same
-- transaction: its topic is the table, its type says what happened, its payload is the row's
-- primary key as a JSON object or, if asked, the row as it was then. With keys only, a replay gives
-- each key's present row; with rows, what was at the time.

-- Appends an event for each of these rows, in their order, with the locks of their keys.
CREATE OR REPLACE FUNCTION "postrider".append_rows(f "postrider".table_feed, type text, rows jsonb[])
RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    keys     pg_catalog.text[];
    payloads pg_catalog.bytea[];
BEGIN
    SELECT array_agg(CASE cardinality(f.key_columns) WHEN 1 THEN r ->> f.key_columns[1]
            ELSE (SELECT json_agg(r ->> c ORDER BY n)::text
                FROM unnest(f.key_columns) WITH ORDINALITY AS k (c, n)) END ORDER BY i),
        array_agg(convert_to(CASE f.payload WHEN 'row' THEN r::text
            ELSE (SELECT json_object_agg(c, r -> c ORDER BY n)::text
                FROM unnest(f.primary_key) WITH ORDINALITY AS k (c, n)) END, 'UTF8') ORDER BY i)
        INTO keys, payloads FROM unnest(rows) WITH ORDINALITY AS u (r, i);
    IF array_position(keys, NULL) IS NOT NULL OR array_position(keys, '') IS NOT NULL THEN
        RAISE EXCEPTION '\0025: cannot build the event key, because a row has no value in \0025', f.source,
            array_to_string(f.key_columns, ', ') USING ERRCODE = 'not_null_violation',
            HINT = 'Choose other key columns with setup_feed, or declare them NOT NULL.';
    END IF;
    EXECUTE format('SELECT \0025s.\0025I(NULL, NULL, $1, array_fill($2, ARRAY[cardinality($1)]),'
        ' array_fill($3, ARRAY[cardinality($1)]), array_fill($4, ARRAY[cardinality($1)]), NULL,'
        ' $5)', '"postrider"', f.outbox || '_append_all')
        USING keys, f.topic, type, 'application/json'::text, payloads;
END
$body$;

-- Refuses a table with a type that somebody else's function makes JSON: the trigger would run it as
-- its owner. Looks at the types that the columns are made of only where there is such a function.
CREATE OR REPLACE FUNCTION "postrider".check_casts(source regclass) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    casts pg_catalog.oid[] := ARRAY(SELECT c.castsource FROM pg_cast AS c
        JOIN pg_proc AS f ON f.oid = c.castfunc JOIN pg_roles AS r ON r.oid = f.proowner
        WHERE c.casttarget = 'json'::regtype AND NOT r.rolsuper AND r.rolname <> current_user);
    alien pg_catalog.oid;
BEGIN
    IF casts = '{}' THEN
        RETURN;
    END IF;
    WITH RECURSIVE types (type) AS (
        SELECT a.atttypid FROM pg_attribute AS a
        WHERE a.attrelid = source AND a.attnum > 0 AND NOT a.attisdropped
        UNION
        SELECT p.part FROM types AS t JOIN pg_type AS y ON y.oid = t.type
        CROSS JOIN LATERAL (SELECT y.typbasetype UNION ALL SELECT y.typelem UNION ALL
            SELECT a.atttypid FROM pg_attribute AS a
            WHERE a.attrelid = y.typrelid AND a.attnum > 0 AND NOT a.attisdropped) AS p (part)
        WHERE p.part <> 0)
    SELECT t.type INTO alien FROM types AS t WHERE t.type = ANY (casts) LIMIT 1;
    IF FOUND THEN
        RAISE EXCEPTION '\0025: the cast from type \0025 to json uses a function of another role, which'
            ' would run with the feed''s privileges', source, alien::regtype
            USING ERRCODE = 'insufficient_privilege',
                HINT = 'Drop the cast, or make a superuser the owner of its function.';
    END IF;
END
$body$;

-- The feed that a table's trigger appends to: its own, or that of the table that it is a partition
-- of.
CREATE OR REPLACE FUNCTION "postrider".feed_of_trigger(fired regclass) RETURNS "postrider".table_feed
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    f "postrider".table_feed\0025ROWTYPE;
BEGIN
    SELECT * INTO f FROM "postrider".table_feed t WHERE t.source = fired;
    IF NOT FOUND THEN
        SELECT t.* INTO f FROM pg_partition_ancestors(fired) AS a
            JOIN "postrider".table_feed t ON t.source = a.relid;
    END IF;
    IF NOT FOUND THEN
        SELECT * INTO f FROM "postrider".find_saved_feed(fired);
    END IF;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'table \0025 has a feed trigger, but its feed no longer exists', fired
            USING ERRCODE = 'PR007',
                HINT = 'To restore the feed, call setup_feed. To remove the trigger, call'
                    ' setup_feed and then teardown_feed.';
    END IF;
    RETURN f;
END
$body$;

-- The trigger. For an ordinary table it runs once for each statement, and a bulk load locks the
-- outbox instead of thousands of keys. It runs for each row where a statement that names another
-- table writes rows of this one, which fires no trigger for statements here: in a partitioned
-- table, a partition, and a table that inherits. Runs as its owner: whoever may write the table
-- needs no right on the outbox.
CREATE OR REPLACE FUNCTION "postrider".append_changes() RETURNS trigger  SET datestyle=ISO SET intervalstyle=postgres SET timezone=UTC SET extra_float_digits=1 SET bytea_output=hex
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    f    "postrider".table_feed\0025ROWTYPE := "postrider".feed_of_trigger(TG_RELID::regclass);
    rows pg_catalog.jsonb[];
    type pg_catalog.text := CASE TG_OP WHEN 'INSERT' THEN 'inserted' WHEN 'UPDATE' THEN 'updated'
        ELSE 'deleted' END;
BEGIN
    PERFORM "postrider".check_casts(TG_RELID::regclass);
    IF TG_LEVEL = 'ROW' THEN
        PERFORM "postrider".append_rows(f, type,
            ARRAY[CASE TG_OP WHEN 'DELETE' THEN to_jsonb(OLD) ELSE to_jsonb(NEW) END]);
        RETURN NULL;
    END IF;
    FOR rows IN
        SELECT array_agg(n.r ORDER BY n.i) FROM (
            SELECT to_jsonb(c.*) AS r, row_number() OVER () AS i FROM changed AS c) AS n
        GROUP BY (n.i - 1) / 10000 ORDER BY min(n.i)
    LOOP
        PERFORM "postrider".append_rows(f, type, rows);
    END LOOP;
    RETURN NULL;
END
$body$;

-- The same trigger with the writer's own settings, for tables from version 12: see upgrade.sql.
DO $do$
BEGIN
    EXECUTE format('CREATE OR REPLACE FUNCTION \0025s.append_changes_in_session() RETURNS trigger'
        ' LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS \0025L',
        '"postrider"', (SELECT p.prosrc FROM pg_proc AS p
            WHERE p.oid = to_regprocedure('"postrider"' || '.append_changes()')));
END
$do$;

-- Appends the event for one changed row, in the caller's transaction. Use it for a table whose feed
-- has no triggers (`setup_feed` with `events => '{}'`).
--
-- - `source`: the table.
-- - `type`: the event type, for example 'inserted'.
-- - `changed`: `to_jsonb(row)`, or at least the row's primary key and key columns.
--
-- Errors: undefined_object (42704) if the table has no feed; not_null_violation (23502) if the
-- event's key would be NULL or empty; those of `append`.
CREATE OR REPLACE FUNCTION "postrider".append_change(source regclass, type text, changed jsonb)
RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM "postrider".append_rows("postrider".known_table_feed(source), type, ARRAY[changed]);
END
$body$;

CREATE OR REPLACE FUNCTION "postrider".known_table_feed(source regclass) RETURNS "postrider".table_feed
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    f "postrider".table_feed\0025ROWTYPE;
BEGIN
    SELECT * INTO f FROM "postrider".table_feed t WHERE t.source = known_table_feed.source;
    IF NOT FOUND AND has_function_privilege('"postrider"' || '.saved_setup()', 'EXECUTE') THEN
        SELECT * INTO f FROM "postrider".find_saved_feed(source);
    END IF;
    IF NOT FOUND THEN
        RAISE EXCEPTION '\0025 has no feed', source
            USING ERRCODE = 'undefined_object', HINT = 'Create one with setup_feed.';
    END IF;
    RETURN f;
END
$body$;

-- Drops those of a feed's triggers that exist, without a notice for each of the others.
CREATE OR REPLACE FUNCTION "postrider".drop_feed_triggers(source regclass) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET client_min_messages = warning AS $body$
DECLARE
    name pg_catalog.text;
BEGIN
    FOREACH name IN ARRAY ARRAY['inserted', 'updated', 'deleted'] LOOP
        EXECUTE format('DROP TRIGGER IF EXISTS \0025I ON \0025s', 'postrider_' || name, source);
    END LOOP;
END
$body$;

-- Forgets the feeds of tables that were dropped: nobody can name them any more.
CREATE OR REPLACE FUNCTION "postrider".forget_dropped_feeds() RETURNS void
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
    DELETE FROM "postrider".table_feed t
        WHERE NOT EXISTS (SELECT FROM pg_class c WHERE c.oid = t.source)
$body$;

-- The tables that inherit from this one, at any remove, and have no feed. Partitions don't count.
CREATE OR REPLACE FUNCTION "postrider".heirs_without_feed(source regclass) RETURNS SETOF regclass
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    WITH RECURSIVE child (oid) AS (
        SELECT i.inhrelid FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhparent
            WHERE i.inhparent = source AND c.relkind = 'r'
        UNION
        SELECT i.inhrelid FROM child h JOIN pg_inherits i ON i.inhparent = h.oid)
    SELECT h.oid::regclass FROM child h
    WHERE NOT EXISTS (SELECT FROM "postrider".table_feed t WHERE t.source = h.oid) ORDER BY 1
$body$;

-- Refuses a table whose changes would be in two feeds, or in part in none.
CREATE OR REPLACE FUNCTION "postrider".check_relatives(source regclass) RETURNS void
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    other pg_catalog.regclass;
BEGIN
    SELECT a.relid INTO other FROM pg_partition_ancestors(source) AS a
        JOIN "postrider".table_feed t ON t.source = a.relid WHERE a.relid <> check_relatives.source;
    IF FOUND THEN
        RAISE EXCEPTION '\0025 is a partition of \0025, whose feed already contains its changes',
            source, other
            USING ERRCODE = 'invalid_parameter_value',
                HINT = format('Read that feed, or remove it first: teardown_feed(\0025L).', other);
    END IF;
    SELECT p.relid INTO other FROM pg_partition_tree(source) AS p
        JOIN "postrider".table_feed t ON t.source = p.relid WHERE p.relid <> check_relatives.source
        LIMIT 1;
    IF FOUND THEN
        RAISE EXCEPTION '\0025 has a partition, \0025, that has its own feed', source, other
            USING ERRCODE = 'invalid_parameter_value',
                HINT = format('Remove that feed first: teardown_feed(\0025L).', other);
    END IF;
    SELECT h INTO other FROM "postrider".heirs_without_feed(source) AS h LIMIT 1;
    IF FOUND THEN
        RAISE EXCEPTION '\0025 inherits from \0025, and its rows would not be in any feed', other, source
            USING ERRCODE = 'invalid_parameter_value',
                HINT = format('A feed contains only the rows of its own table. Set up feeds for'
                    ' the child tables first: setup_feed(\0025L).', other);
    END IF;
END
$body$;

-- Creates triggers that append an event to an outbox for each changed row of a table. Call it again
-- to change the settings. Writers of the table wait until the calling transaction ends.
--
-- - `source`: the table. It needs a primary key.
-- - `key_columns`: the columns whose values form the event's key. The default is the primary key.
-- - `outbox`: an existing outbox that is not an adopted table.
-- - `events`: any of 'inserted', 'updated' and 'deleted'. With none, call `append_change` yourself.
-- - `payload`: 'key' for the primary key, or 'row' for the whole row, as JSON.
-- - `topic`: the events' topic. The default is `schema.table`.
-- - `trust_owner`: as in `adopt_table`.
--
-- Errors: undefined_object (42704) if the outbox does not exist; wrong_object_type (42809) if
-- `source` is not a table; PR007 if it has no primary key; undefined_column (42703) for an unknown
-- key column; insufficient_privilege (42501) if an untrusted role owns the table;
-- invalid_parameter_value (22023) for another invalid argument, or if the feeds of parent and child
-- tables would overlap or leave a gap.
CREATE OR REPLACE FUNCTION "postrider".setup_feed(
    source regclass, key_columns text[] DEFAULT NULL, outbox text DEFAULT 'outbox',
    events text[] DEFAULT '{inserted}', payload text DEFAULT 'key', topic text DEFAULT NULL,
    trust_owner boolean DEFAULT NULL
) RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    f      "postrider".table_feed\0025ROWTYPE;
    kind   pg_catalog."char" := (SELECT c.relkind FROM pg_class c WHERE c.oid = setup_feed.source);
    by_row boolean := kind = 'p' OR EXISTS (SELECT FROM pg_inherits i
        WHERE i.inhrelid = setup_feed.source OR i.inhparent = setup_feed.source);
    event  pg_catalog.text;
    kept   "postrider".allowance\0025ROWTYPE;
BEGIN
    PERFORM "postrider".known_outbox(outbox);
    IF EXISTS (SELECT FROM "postrider".adopted a WHERE a.outbox = setup_feed.outbox) THEN
        RAISE EXCEPTION 'outbox "\0025" is an adopted table, so a trigger cannot append to it',
            outbox USING ERRCODE = 'invalid_parameter_value',
                HINT = 'Pass an outbox that `postrider init` created, for example outbox =>'
                    ' ''outbox''.';
    END IF;
    IF kind NOT IN ('r', 'p') THEN
        RAISE EXCEPTION '\0025 is not a table', source USING ERRCODE = 'wrong_object_type';
    END IF;
    f.trusted_owner := "postrider".choose_trusted_owner(source, trust_owner,
        (SELECT t.trusted_owner FROM "postrider".table_feed t WHERE t.source = setup_feed.source));
    PERFORM "postrider".check_table_trust(source, ARRAY[f.trusted_owner], false);
    SELECT array_agg(a.attname::text ORDER BY k.n) INTO f.primary_key
        FROM pg_index i CROSS JOIN LATERAL unnest(i.indkey) WITH ORDINALITY AS k (attnum, n)
        JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attnum
        WHERE i.indrelid = setup_feed.source AND i.indisprimary;
    IF f.primary_key IS NULL THEN
        RAISE EXCEPTION '\0025 has no primary key', source
            USING ERRCODE = 'PR007',
                HINT = 'An event identifies its row by the primary key. Run ALTER TABLE \2026 ADD'
                    ' PRIMARY KEY.';
    END IF;
    f.key_columns := coalesce(key_columns, f.primary_key);
    IF f.key_columns = '{}' OR EXISTS (SELECT FROM unnest(f.key_columns) AS k (name)
        WHERE NOT EXISTS (SELECT FROM pg_attribute a WHERE a.attrelid = setup_feed.source
            AND a.attname = k.name AND a.attnum > 0 AND NOT a.attisdropped))
    THEN
        RAISE EXCEPTION 'key_columns \0025 are not columns of \0025', f.key_columns, source
            USING ERRCODE = 'undefined_column';
    END IF;
    IF NOT events <@ '{inserted,updated,deleted}' OR payload NOT IN ('key', 'row') THEN
        RAISE EXCEPTION '"events" accepts only ''inserted'', ''updated'' and ''deleted'';'
            ' "payload" must be ''key'' or ''row'''
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    PERFORM "postrider".forget_dropped_feeds();
    IF events <> '{}' THEN
        PERFORM "postrider".check_relatives(source);
    END IF;
    f.source := source;
    f.outbox := outbox;
    f.events := events;
    f.payload := payload;
    SELECT coalesce(setup_feed.topic, n.nspname || '.' || c.relname) INTO STRICT f.topic
        FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE c.oid = setup_feed.source;
    -- An illegal topic would otherwise fail every write to the table.
    PERFORM f.topic::"postrider".event_topic;
    PERFORM "postrider".drop_feed_triggers(source);
    -- A table from version 12 keeps the text of its keys.
    SELECT * INTO kept FROM "postrider".allowance a
        WHERE a.source = f.source AND a.what = 'session_text';
    DELETE FROM "postrider".table_feed t WHERE t.source = f.source;
    INSERT INTO "postrider".table_feed VALUES (f.*);
    INSERT INTO "postrider".allowance SELECT kept.* WHERE kept.source IS NOT NULL;
    FOREACH event IN ARRAY events LOOP
        EXECUTE format('CREATE TRIGGER \0025I AFTER \0025s ON \0025s \0025s EXECUTE FUNCTION \0025s.\0025s()',
            'postrider_' || event, CASE event WHEN 'inserted' THEN 'INSERT'
                WHEN 'updated' THEN 'UPDATE' ELSE 'DELETE' END, source,
            CASE WHEN by_row THEN 'FOR EACH ROW' ELSE format(
                'REFERENCING \0025s TABLE AS changed FOR EACH STATEMENT',
                CASE event WHEN 'deleted' THEN 'OLD' ELSE 'NEW' END) END,
            '"postrider"',
            CASE WHEN kept.source IS NULL THEN 'append_changes'
                ELSE 'append_changes_in_session' END);
    END LOOP;
    PERFORM "postrider".save_setup();
END
$body$;

-- Removes the feed of a table and its triggers. Events that were already appended stay in the
-- outbox.
--
-- Errors: undefined_object (42704) if the table has no feed.
CREATE OR REPLACE FUNCTION "postrider".teardown_feed(source regclass) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM "postrider".known_table_feed(source);
    PERFORM "postrider".drop_feed_triggers(source);
    DELETE FROM "postrider".table_feed t WHERE t.source = teardown_feed.source;
    PERFORM "postrider".forget_dropped_feeds();
    PERFORM "postrider".save_setup();
END
$body$;

-- Lists the problems of the table feeds in an outbox, each with its remedy. It reports missing or
-- disabled triggers, renamed or dropped key columns, tables that became partitions or got child
-- tables, and tables through which an untrusted role can run code. No rows means that it found
-- none.
CREATE OR REPLACE FUNCTION "postrider".table_feed_warnings(outbox text) RETURNS SETOF text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    WITH fed AS (
        SELECT t.source, t.events, format('SELECT \0025s.setup_feed(\0025L, \0025L, \0025L, \0025L, \0025L, \0025L)',
            '"postrider"'::text, t.source, t.key_columns, t.outbox, t.events, t.payload,
            t.topic) AS anew
        FROM "postrider".table_feed t JOIN pg_class c ON c.oid = t.source
        WHERE t.outbox = $1 AND t.events <> '{}'
    ), firing AS (
        SELECT g.tgrelid AS source, g.tgname::text AS name, g.tgtype & 1 = 1 AS by_row
        FROM pg_trigger g
        WHERE g.tgfoid IN (to_regprocedure('"postrider"' || '.append_changes()'),
                to_regprocedure('"postrider"' || '.append_changes_in_session()'))
            AND g.tgenabled IN ('O', 'A')
    )
    SELECT format('table \0025s: its trigger postrider_\0025s is missing or disabled, so these changes'
        ' are lost; enable it, or recreate it: \0025s', f.source, e, f.anew)
    FROM fed f CROSS JOIN LATERAL unnest(f.events) AS e
    WHERE NOT EXISTS (SELECT FROM firing g WHERE g.source = f.source AND g.name = 'postrider_' || e)
    UNION ALL
    SELECT format('table \0025s has become \0025s, so its statement triggers miss changes made through a'
        ' parent table; recreate the triggers: \0025s', f.source,
        CASE WHEN EXISTS (SELECT FROM pg_class c WHERE c.oid = f.source AND c.relispartition)
            THEN 'a partition' ELSE 'part of an inheritance tree' END, f.anew)
    FROM fed f
    WHERE EXISTS (SELECT FROM firing g WHERE g.source = f.source AND NOT g.by_row)
        AND EXISTS (SELECT FROM pg_inherits i
            WHERE i.inhrelid = f.source OR i.inhparent = f.source)
    UNION ALL
    SELECT DISTINCT format('table \0025s has lost the column \0025I, which its feed needs, so its writes'
        ' fail or its events lack their row''s key; call setup_feed again with the present columns',
        t.source, k.name)
    FROM "postrider".table_feed t JOIN pg_class c ON c.oid = t.source
    CROSS JOIN LATERAL unnest(t.key_columns || t.primary_key) AS k (name)
    WHERE t.outbox = $1 AND NOT EXISTS (SELECT FROM pg_attribute a
        WHERE a.attrelid = t.source AND a.attname = k.name)
    UNION ALL
    SELECT format('table \0025s inherits from \0025s, but its rows are not in any feed; run SELECT'
        ' \0025s.setup_feed(\0025L)', h, f.source, '"postrider"'::text, h)
    FROM fed f CROSS JOIN LATERAL "postrider".heirs_without_feed(f.source) AS h
    UNION ALL
    SELECT format('read_table_feed refuses \0025s: \0025s; transfer that object to the outbox''s owner'
        ' (ALTER ... OWNER TO), or trust the table''s owner with the outbox''s privileges: SELECT'
        ' \0025I.setup_feed(\0025L, \0025L, \0025L, \0025L, \0025L, \0025L, trust_owner => true)', t.source, p,
        'postrider'::text, t.source, t.key_columns, t.outbox, t.events, t.payload, t.topic)
    FROM "postrider".table_feed t
    CROSS JOIN LATERAL "postrider".find_untrusted_object(t.source, ARRAY[t.trusted_owner], false) AS p
    WHERE t.outbox = $1 AND p IS NOT NULL
$body$;

-- The primary key that an event holds, as an object of its columns; NULL for what is no such event.
CREATE OR REPLACE FUNCTION "postrider".primary_key_of(payload bytea, primary_key text[]) RETURNS jsonb
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    held pg_catalog.jsonb;
BEGIN
    held := convert_from(payload, 'UTF8')::jsonb;
    RETURN CASE jsonb_typeof(held) WHEN 'object' THEN (SELECT jsonb_object_agg(c, held -> c)
        FROM unnest(primary_key) AS c) END;
EXCEPTION WHEN data_exception OR program_limit_exceeded THEN
    RETURN NULL;
END
$body$;

-- The same as values of the table's columns; NULL where they do not fit, so that no row is like it.
CREATE OR REPLACE FUNCTION "postrider".row_with_key(of anyelement, primary_key jsonb)
RETURNS anyelement
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN jsonb_populate_record(of, primary_key);
EXCEPTION WHEN data_exception OR integrity_constraint_violation THEN
    RETURN NULL;
END
$body$;

-- Returns the next events of a table's feed, each with the current `row`, or NULL if that row was
-- deleted. The other arguments work as in `read_feed`.
--
-- A result with a NULL `appended_at` is not an event of this table. It only moves the position.
--
-- Errors: those of `read_feed`; undefined_object (42704) if the table has no feed;
-- insufficient_privilege (42501) if an untrusted role owns the table.
CREATE OR REPLACE FUNCTION "postrider".read_table_feed(
    source regclass, partition integer, after text, max integer DEFAULT 100,
    partitions integer DEFAULT NULL
) RETURNS TABLE (
    "position" text, type text, key text, primary_key jsonb, "row" jsonb, appended_at timestamptz
) LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    f     "postrider".table_feed\0025ROWTYPE := "postrider".known_table_feed(source);
    match pg_catalog.text;
    btree_equal constant smallint := 3;
BEGIN
    PERFORM "postrider".check_table_trust(source, ARRAY[f.trusted_owner, current_user], false);
    -- An extension's operator is not on the path: name the one of the primary key's index, with
    -- exactly its types, so that no other operator in that schema fits better.
    SELECT string_agg(coalesce((
            SELECT format('t.\00251$I::\00252$s OPERATOR(\00253$s.\00254$s) (p.k).\00251$I::\00252$s', c,
                o.oprleft::regtype, o.oprnamespace::regnamespace, o.oprname)
            FROM pg_index i CROSS JOIN LATERAL unnest(i.indkey, i.indclass) AS k (attnum, class)
            JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attnum
            JOIN pg_opclass l ON l.oid = k.class
            JOIN pg_amop m ON m.amopfamily = l.opcfamily AND m.amopstrategy = btree_equal
                AND m.amoplefttype = l.opcintype AND m.amoprighttype = l.opcintype
            JOIN pg_operator o ON o.oid = m.amopopr AND o.oprnamespace <> 'pg_catalog'::regnamespace
            WHERE i.indrelid = source AND i.indisprimary AND a.attname = c),
        format('t.\00251$I = (p.k).\00251$I', c)), ' AND ') INTO match
        FROM unnest(f.primary_key) AS c;
    RETURN QUERY EXECUTE format(
        'SELECT r.position, CASE WHEN p.j IS NOT NULL THEN r.type END,'
        '     CASE WHEN p.j IS NOT NULL THEN r.key END, p.j, to_jsonb(t.*),'
        '     CASE WHEN p.j IS NOT NULL THEN r.appended_at END'
        ' FROM \00251$s.read_feed($1, $2, $3, $4, $5) AS r'
        ' CROSS JOIN LATERAL (SELECT o.j, CASE WHEN o.j IS NOT NULL THEN'
        '         \00251$s.row_with_key(NULL::\00252$s, o.j) END AS k'
        '     FROM (SELECT CASE WHEN r.topic = $6 AND r.content_type = ''application/json'''
        '         THEN \00251$s.primary_key_of(r.payload, $7) END AS j OFFSET 0) AS o) AS p'
        ' LEFT JOIN \00252$s AS t ON \00253$s ORDER BY r.position COLLATE "C"',
        '"postrider"', f.source, match)
        USING f.outbox, partition, after, max, partitions, f.topic, f.primary_key;
END
$body$;

-- Least privilege: which role may do what in this schema. Grants are stored, so that they also
-- cover outboxes and functions that are created later.
--
-- A "part" is a named set of privileges: writer, inserter, emitter, reader, relay, documents or
-- inbox. Only the owner may use what no part lists. Nothing here creates a role.

CREATE OR REPLACE FUNCTION "postrider".own_routines() RETURNS TABLE (oid oid, name text)
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT p.oid, p.proname::text FROM pg_proc AS p
    JOIN "postrider".routine AS r ON r.signature = p.oid::regprocedure::text
    WHERE p.pronamespace = to_regnamespace('"postrider"')
$body$;

-- Forgets what was dropped: something else may come under the same signature.
CREATE OR REPLACE FUNCTION "postrider".forget_routines() RETURNS void
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
    DELETE FROM "postrider".routine AS r WHERE NOT EXISTS (SELECT FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace('"postrider"')
            AND p.oid::regprocedure::text = r.signature)
$body$;

-- Remembers as ours what this role or this transaction has created here since, and closes it.
CREATE OR REPLACE FUNCTION "postrider".note_routines(before oid[]) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM "postrider".forget_routines();
    INSERT INTO "postrider".routine SELECT p.oid::regprocedure::text FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace('"postrider"') AND p.oid <> ALL (before)
            AND (pg_get_userbyid(p.proowner) = current_user
                -- After a savepoint, xmin is a later id. Only our own are visible while they run.
                OR CASE WHEN p.oid <> ALL (before) AND age(p.xmin) <= 0 THEN pg_xact_status(
                    (pg_current_xact_id()::text::bigint + age(pg_current_xact_id()::xid)
                        - age(p.xmin))::text::xid8) = 'in progress' END)
        ON CONFLICT DO NOTHING;
    PERFORM "postrider".revoke_defaults(before);
END
$body$;

-- The functions of a part by their names; those of an outbox by what follows its name.
CREATE OR REPLACE FUNCTION "postrider".functions_of(part text, OUT shared text[], OUT of_outbox text[])
LANGUAGE sql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT CASE part
        WHEN 'emitter' THEN ARRAY['emit']
        -- What the outbox's defaults and checks call.
        WHEN 'inserter' THEN ARRAY['uuid7', 'headers_allowed']
        WHEN 'writer' THEN ARRAY['append', 'uuid7', 'headers_allowed', 'append_change',
            'lock_feed', 'next_ulid', 'ulid_plus', 'ulid_text', 'ulid_of_text', 'ulid_time',
            'position_text', 'position_bits', 'partition_of', 'check_settings', 'setting_ms',
            'append_json', 'appended', 'append_at', 'append_json_at', 'cancel']
        WHEN 'inbox' THEN ARRAY['first_time', 'prune_inbox', 'read_inbox_cursor',
            'save_inbox_cursor']
        WHEN 'reader' THEN ARRAY['tick', 'head', 'position_at', 'read_feed', 'partitions',
            'outboxes', 'successors', 'generation_of', 'known_outbox', 'position_halves',
            'position_bits', 'position_text', 'payload_text', 'partition_of', 'adopted_warnings',
            'check_settings', 'setting_ms', 'ulid_text', 'ulid_of_text', 'ulid_time',
            'read_system_id',
            'describe_holder', 'list_column_warnings', 'has_session_text', 'is_from_version_12',
            'read_table_feed', 'known_table_feed', 'primary_key_of', 'row_with_key',
            'table_feed_warnings', 'heirs_without_feed', 'is_trusted_role', 'list_reachable',
            'find_untrusted_object', 'check_table_trust', 'find_adopted', 'list_hooks',
            'find_delete_obstacle', 'find_write_obstacle', 'list_adopted_problems', 'guard_column']
        WHEN 'relay' THEN ARRAY['log_table', 'log_numbers', 'find_mapped_columns',
            'check_event_ids', 'remove_expired_documents', 'finish_upgrade', 'find_work',
            'needs_tick', 'can_prune', 'has_expired_documents', 'find_own_relation',
            'count_deletes']
        ELSE '{}' END,
    CASE part
        WHEN 'writer' THEN ARRAY['_append', '_append_one', '_append_all', '_lock_keys', '_lock_all',
            '_append_json', '_append_many', '_appended', '_append_at', '_append_json_at',
            '_append_all_at', '_append_later', '_cancel']
        WHEN 'reader' THEN ARRAY['_tick', '_due', '_ended', '_read', '_place', '_drawing', '_check',
            '_payload', '_row', '_problem', '_move_due']
        WHEN 'relay' THEN ARRAY['_passed', '_forgettable', '_leaf', '_occupied', '_settled',
            '_count', '_next_segment', '_rotate', '_prune', '_empty', '_prunable', '_unaccounted',
            '_ids', '_keys']
        ELSE '{}' END
$body$;

-- What a part may do, each as GRANT and REVOKE take it. A relay is a reader, too.
CREATE OR REPLACE FUNCTION "postrider".privileges_of(part text) RETURNS SETOF text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT 'USAGE ON SCHEMA ' || '"postrider"'
    UNION ALL
    SELECT 'EXECUTE ON FUNCTION ' || p.oid::regprocedure
    FROM unnest(CASE part WHEN 'relay' THEN ARRAY['reader', 'relay'] ELSE ARRAY[part] END)
        AS n (part)
    CROSS JOIN LATERAL "postrider".functions_of(n.part) AS f
    JOIN "postrider".own_routines() AS p ON p.name = ANY (f.shared)
        OR EXISTS (SELECT FROM "postrider".feed AS o, unnest(f.of_outbox) AS s (suffix)
            WHERE p.name = o.outbox || s.suffix)
    UNION ALL
    SELECT g.privilege || ' ON ' || CASE c.relkind WHEN 'S' THEN 'SEQUENCE ' ELSE 'TABLE ' END
        || c.oid::regclass
    FROM (
        SELECT g.parts, g.privilege, o.outbox || g.suffix AS name
        FROM "postrider".feed AS o, (VALUES
            ('{inserter}'::text[], '',
                'INSERT (id, key, topic, type, content_type, headers, payload)'),
            ('{inserter}', '_segment', 'SELECT'),
            ('{reader,relay}', '', 'SELECT'),
            ('{reader,relay}', '_tick', 'SELECT'),
            ('{reader,relay}', '_seq', 'SELECT'),
            ('{relay}', '_ring', 'SELECT'),
            ('{relay}', '_segment', 'SELECT'),
            ('{documents}', '_given', 'SELECT')
        ) AS g (parts, suffix, privilege)
        UNION ALL
        SELECT '{relay}', 'SELECT', "postrider".find_own_relation(o.outbox || '_later')
        FROM "postrider".feed AS o WHERE o.outbox NOT IN (SELECT a.outbox FROM "postrider".adopted AS a)
        UNION ALL VALUES
            ('{reader,relay}'::text[], 'SELECT', 'feed'),
            ('{reader,relay}', 'SELECT', 'generation'),
            ('{reader,relay}', 'SELECT', 'migration'),
            ('{reader,relay}', 'SELECT', 'compatibility'),
            ('{reader,relay}', 'SELECT', 'adopted'),
            ('{reader,relay}', 'SELECT', 'table_feed'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'lease'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'relay'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'checkpoint'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'dead_letter'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'sink_rate'),
            ('{relay}', 'SELECT, INSERT, DELETE', 'history'),
            ('{relay}', 'SELECT, INSERT, DELETE', 'log_origin'),
            ('{relay}', 'SELECT', 'rewind'),
            ('{relay}', 'SELECT', 'key_digest'),
            ('{relay}', 'SELECT', 'allowance'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'wal_base'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'wal_after'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'wal_recovery'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'wal_seal'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'change_state'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'change_key'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'change_setup'),
            ('{relay}', 'SELECT, INSERT, UPDATE, DELETE', 'snapshot_request'),
            ('{documents}', 'SELECT, INSERT, UPDATE, DELETE', 'document'),
            ('{documents}', 'USAGE, SELECT', 'document_version'),
            ('{inbox}', 'SELECT, INSERT, DELETE', 'inbox'),
            ('{inbox}', 'SELECT, INSERT, UPDATE, DELETE', 'inbox_cursor')
    ) AS g (parts, privilege, name)
    JOIN pg_class AS c ON c.relnamespace = to_regnamespace('"postrider"')
        AND c.relname = g.name AND c.relkind IN ('r', 'p', 'v', 'S')
    -- An adopted table is written by its own name, not through its view.
    WHERE part = ANY (g.parts) AND NOT (part = 'inserter' AND c.relkind = 'v')
$body$;

-- The functions that the owner has given to PUBLIC so that it can write: those that an INSERT
-- calls, and the appends of an outbox into which PUBLIC may insert anyway.
CREATE OR REPLACE FUNCTION "postrider".list_public_routines() RETURNS SETOF oid
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT o.oid FROM "postrider".own_routines() AS o JOIN pg_proc AS p ON p.oid = o.oid
    -- A new function has PostgreSQL's default, which nobody chose.
    WHERE p.proacl IS NOT NULL AND (p.oid = ANY (
            nullif(current_setting('postrider.routines_before', true), '')::oid[])) IS NOT FALSE
        AND (o.name IN (SELECT unnest(f.shared) FROM "postrider".functions_of('inserter') AS f)
            OR EXISTS (SELECT FROM pg_class AS c, "postrider".functions_of('writer') AS f,
                    unnest(f.of_outbox) AS s (suffix)
                WHERE c.relnamespace = p.pronamespace AND c.relkind = 'p'
                    AND (o.name = c.relname || s.suffix
                        OR o.name = 'append' AND c.relname = 'outbox')
                    AND has_any_column_privilege('public', c.oid, 'INSERT')))
$body$;

-- Gives all roles what they were granted, also of what has come since, and takes from PUBLIC what
-- PostgreSQL gives it with every new function of ours. Runs at the end of each migration and
-- adoption.
CREATE OR REPLACE FUNCTION "postrider".apply_grants() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    g         "postrider".role_grant\0025ROWTYPE;
    privilege pg_catalog.text;
    is_copy   boolean := "postrider".has_lost_privileges();
BEGIN
    -- A renamed role has kept its privileges.
    PERFORM "postrider".record_held_parts(array_agg(DISTINCT o.part))
        FROM "postrider".list_orphaned_grants() AS o HAVING count(*) > 0;
    FOR privilege IN SELECT p.oid::regprocedure FROM "postrider".own_routines() AS p
        WHERE has_function_privilege('public', p.oid, 'EXECUTE')
            AND p.oid NOT IN (SELECT "postrider".list_public_routines())
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION \0025s FROM PUBLIC', privilege);
    END LOOP;
    -- A role without any right here was dropped. A new role of that name must not get its parts.
    -- In a copy without privileges, every role that exists gets them again.
    DELETE FROM "postrider".role_grant AS r
        WHERE r.role IN (SELECT o.role FROM "postrider".list_orphaned_grants() AS o)
            AND NOT (is_copy AND to_regrole(quote_ident(r.role)) IS NOT NULL);
    FOR g IN SELECT * FROM "postrider".role_grant LOOP
        FOR privilege IN SELECT * FROM "postrider".privileges_of(g.part) LOOP
            EXECUTE format('GRANT \0025s TO \0025I', privilege, g.role);
        END LOOP;
    END LOOP;
END
$body$;

CREATE OR REPLACE FUNCTION "postrider".grant_part(role text, part text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    privilege pg_catalog.text;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_roles AS r WHERE r.rolname = role) THEN
        RAISE EXCEPTION 'there is no role "\0025"', role USING ERRCODE = 'undefined_object',
            HINT = 'Create it first with CREATE ROLE \2026 LOGIN. The name is case-sensitive.';
    END IF;
    PERFORM "postrider".apply_grants();
    INSERT INTO "postrider".role_grant AS g VALUES (role, part, coalesce(
            (SELECT bool_and(o.let_in) FROM "postrider".role_grant AS o
                WHERE o.role = grant_part.role),
            EXISTS (SELECT FROM pg_namespace AS n, aclexplode(n.nspacl) AS a, pg_roles AS r
                WHERE n.oid = to_regnamespace('"postrider"') AND r.rolname = grant_part.role
                    AND a.grantee = r.oid AND a.privilege_type = 'USAGE')))
        ON CONFLICT DO NOTHING;
    FOR privilege IN SELECT * FROM "postrider".privileges_of(part) LOOP
        EXECUTE format('GRANT \0025s TO \0025I', privilege, role);
    END LOOP;
END
$body$;

-- Takes a part back; what other parts of the role need stays.
CREATE OR REPLACE FUNCTION "postrider".revoke_part(role text, part text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    privilege pg_catalog.text;
    let_in    boolean;
BEGIN
    -- A role that is no writer any more must not write by other means.
    PERFORM "postrider".revoke_part(g.role, g.part) FROM "postrider".role_grant AS g
        WHERE g.role = revoke_part.role AND g.part = 'inserter' AND revoke_part.part = 'writer';
    DELETE FROM "postrider".role_grant AS g WHERE g.role = revoke_part.role
        AND g.part = revoke_part.part RETURNING g.let_in INTO let_in;
    IF EXISTS (SELECT FROM pg_roles AS r WHERE r.rolname = revoke_part.role) THEN
        FOR privilege IN SELECT p FROM "postrider".privileges_of(part) AS p
            WHERE NOT (let_in AND p LIKE 'USAGE ON SCHEMA \0025')
            EXCEPT SELECT "postrider".privileges_of(g.part) FROM "postrider".role_grant AS g
            WHERE g.role = revoke_part.role
        LOOP
            EXECUTE format('REVOKE \0025s FROM \0025I', privilege, role);
        END LOOP;
    END IF;
    PERFORM "postrider".apply_grants();
END
$body$;

-- grant_writer(role), grant_inserter(role), grant_emitter(role), grant_reader(role),
-- grant_relay(role), grant_documents(role), grant_inbox(role)
--
-- Each gives an existing role the privileges for one task. The grant also covers outboxes and
-- functions that are created later. Call them as the schema's owner. The role name is
-- case-sensitive.
--
-- - `grant_writer`: append and cancel events, and read only those of its open transaction.
-- - `grant_inserter`: write events with a plain `INSERT`, which locks no key and checks no id.
-- - `grant_emitter`: call `emit`.
-- - `grant_reader`: read the feeds.
-- - `grant_relay`: read the feeds, keep leases, checkpoints and dead letters, and run retention.
-- - `grant_documents`: read and write the table `document`.
-- - `grant_inbox`: use the tables `inbox` and `inbox_cursor`, and call their functions.
--
-- `revoke_writer(role)`, `revoke_emitter(role)` and so on take a grant back. The role keeps the
-- privileges that its other grants need. `revoke_writer` also takes `grant_inserter` back.
--
-- Errors: undefined_object (42704) if the role of a grant does not exist.
DO $do$
DECLARE
    part pg_catalog.text;
BEGIN
    FOREACH part IN ARRAY
        ARRAY['writer', 'inserter', 'emitter', 'reader', 'relay', 'documents', 'inbox']
    LOOP
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || '"postrider"' || '.grant_' || part
            || '(role text) RETURNS void LANGUAGE sql VOLATILE RETURN '
            || '"postrider"' || '.grant_part(role, ' || quote_literal(part) || ')';
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || '"postrider"' || '.revoke_' || part
            || '(role text) RETURNS void LANGUAGE sql VOLATILE RETURN '
            || '"postrider"' || '.revoke_part(role, ' || quote_literal(part) || ')';
    END LOOP;
END
$do$;

-- The role that called a SECURITY DEFINER function: the one set by SET ROLE, or the login role.
CREATE OR REPLACE FUNCTION "postrider".calling_role() RETURNS text LANGUAGE sql STABLE
RETURN coalesce(nullif(current_setting('role'), 'none'), session_user::text);

-- Takes back what ALTER DEFAULT PRIVILEGES gives with each new object of ours, except the right to
-- read. A dump fails as a whole if its role may not read one table.
--
-- Invariant: a role that has had such privileges since an earlier installation keeps them until the
-- owner calls revoke_ungranted, because an application may depend on them.

-- Our tables, sequences and functions as GRANT names them, and whether this transaction made each.
CREATE OR REPLACE FUNCTION "postrider".list_own_objects(routines_before oid[] DEFAULT '{}')
RETURNS TABLE (name text, acl aclitem[], owner oid, is_new boolean)
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    -- Replacing a function writes its dependency again, and granting writes a relation's row.
    SELECT o.name, o.acl, o.owner, age(d.xmin) <= 0 AND o.oid <> ALL (routines_before) FROM (
        SELECT 'FUNCTION ' || p.oid::regprocedure, p.proacl, p.proowner, p.tableoid, p.oid
        FROM "postrider".own_routines() AS r JOIN pg_proc AS p ON p.oid = r.oid
        UNION ALL
        SELECT CASE c.relkind WHEN 'S' THEN 'SEQUENCE ' ELSE 'TABLE ' END || c.oid::regclass,
            c.relacl, c.relowner, c.tableoid, c.oid
        FROM pg_class AS c
        WHERE c.relnamespace = to_regnamespace('"postrider"') AND c.relname IN (
            SELECT unnest(ARRAY['adopted', 'allowance', 'change_key', 'change_setup',
                'change_state', 'checkpoint', 'compatibility', 'dead_letter',
                'dead_letter_number_seq', 'document', 'document_number_seq', 'document_version',
                'feed', 'generation', 'history', 'id_mark', 'inbox', 'inbox_cursor', 'key_digest',
                'key_lock', 'lease', 'log_origin', 'migration', 'relay', 'rewind', 'role_grant',
                'routine', 'serialised', 'sink_rate', 'snapshot_request', 'table_feed', 'wal_after',
                'wal_base', 'wal_recovery', 'wal_seal'])
            UNION ALL
            SELECT "postrider".find_own_relation(f.outbox || ending)
            FROM "postrider".feed AS f, unnest(ARRAY['', '_tick', '_tick_lock', '_prune_lock'] || CASE
                WHEN f.outbox IN (SELECT a.outbox FROM "postrider".adopted AS a)
                    THEN ARRAY['_candidate']
                ELSE ARRAY['_given', '_later', '_later_lock', '_later_seq', '_ring', '_segment',
                    '_seq'] || ARRAY(SELECT '_s' || i FROM generate_series(0, 15) AS i) END)
                AS ending)
            -- The application's own table may have the name of an outbox that adopts it.
            AND c.oid NOT IN (SELECT to_regclass(a.source) FROM "postrider".adopted AS a
                WHERE to_regclass(a.source) IS NOT NULL)
    ) AS o (name, acl, owner, catalogue, oid)
    JOIN pg_depend AS d ON (d.classid, d.objid) = (o.catalogue, o.oid)
        AND d.refclassid = 'pg_namespace'::regclass
$body$;

-- Runs in the transaction that has made the objects. No part has a privilege on the table `routine`
-- or on apply_grants, so these two show who has had the defaults before.
CREATE OR REPLACE FUNCTION "postrider".revoke_defaults(routines_before oid[]) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    statement pg_catalog.text;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_default_acl) THEN
        RETURN;
    END IF;
    FOR statement IN
        WITH held AS (
            SELECT DISTINCT o.name, o.is_new, a.grantee, a.privilege_type
            FROM "postrider".list_own_objects(routines_before) AS o, aclexplode(o.acl) AS a
            WHERE a.grantee <> o.owner AND a.privilege_type <> 'SELECT' AND a.grantee IN (
                SELECT (aclexplode(d.defaclacl)).grantee FROM pg_default_acl AS d
                WHERE d.defaclrole = o.owner
                    AND d.defaclnamespace IN (0, to_regnamespace('"postrider"'))))
        SELECT format('REVOKE \0025s ON \0025s FROM \0025s', h.privilege_type, h.name, CASE h.grantee
            WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(h.grantee)) END)
        FROM held AS h WHERE h.is_new AND h.grantee NOT IN (SELECT e.grantee FROM held AS e
            WHERE NOT e.is_new AND e.name IN (
                'TABLE ' || ('"postrider"' || '.routine')::regclass,
                'FUNCTION ' || ('"postrider"' || '.apply_grants()')::regprocedure))
    LOOP
        EXECUTE statement;
    END LOOP;
END
$body$;

-- Takes from a role all privileges on Postrider's tables and functions, except those that
-- `grant_writer` and the like gave it. Pass 'public' for PUBLIC. Call it as the schema's owner.
CREATE OR REPLACE FUNCTION "postrider".revoke_ungranted(role text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    name pg_catalog.text;
BEGIN
    FOR name IN SELECT o.name FROM "postrider".list_own_objects() AS o
        WHERE pg_get_userbyid(o.owner) <> role
    LOOP
        EXECUTE format('REVOKE ALL ON \0025s FROM \0025I', name, role);
    END LOOP;
    FOR name IN SELECT "postrider".privileges_of(g.part) FROM "postrider".role_grant AS g
        WHERE g.role = revoke_ungranted.role
    LOOP
        EXECUTE format('GRANT \0025s TO \0025I', name, role);
    END LOOP;
END
$body$;

-- Events that are written only to the write-ahead log. They need no row and no retention.
--
-- A message holds the length of its description (four bytes), the description (a JSON object) and
-- the payload. emit runs as the owner, so pg_logical_emit_message can be revoked from other roles.

-- Writes one event to the write-ahead log, without a table row, and returns its id. A relay of kind
-- "postgres-wal" with the option `messages` delivers it. If the relay's slot is lost, so are the
-- undelivered events.
--
-- - `key`, `topic`, `type`, `content_type`, `headers`, `id`: as in `append`. Ids are not checked
--   for duplicates.
-- - `payload`: bytea, text or json, up to 16 MiB.
-- - `prefix`: the message prefix. It must match the relay's option `messages`.
-- - `transactional`: with true, the event is sent only if the transaction commits. With false, it
--   is sent even after a rollback.
--
-- Errors: check_violation (23514) for a value outside the limits of `append`;
-- invalid_parameter_value (22023) if `prefix` or `transactional` is NULL, the prefix exceeds 8,192
-- bytes or the headers exceed 4 MiB.
CREATE OR REPLACE FUNCTION "postrider".emit(
    key text, topic text, type text, payload bytea,
    content_type text DEFAULT 'application/octet-stream', headers json DEFAULT NULL,
    id uuid DEFAULT NULL, prefix text DEFAULT 'postrider', transactional boolean DEFAULT true
) RETURNS uuid LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
    head pg_catalog.bytea;
BEGIN
    id := coalesce(id, "postrider".uuid7());
    -- The limits of an outbox's columns; a value beyond them is refused here.
    head := convert_to(json_build_object('id', id, 'key', key::"postrider".event_key,
        'topic', topic::"postrider".event_topic, 'type', type::"postrider".event_type,
        'content_type', content_type::"postrider".event_content_type,
        'headers', headers::"postrider".event_headers,
        'at', floor(date_part('epoch', clock_timestamp()) * 1000)::bigint)::text, 'UTF8');
    -- A NULL would emit nothing, and the server cannot stream a message of 1 GB.
    IF transactional IS NULL OR prefix IS NULL OR octet_length(prefix) > 8192
        OR octet_length(headers::text) > 4194304
    THEN
        RAISE EXCEPTION 'emit: "prefix" and "transactional" must not be NULL; "prefix" may have'
            ' up to 8192 bytes, and "headers" up to 4194304 bytes'
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    PERFORM pg_logical_emit_message(transactional, prefix,
        int4send(octet_length(head)) || head || payload::"postrider".event_bytea);
    RETURN id;
END
$body$;

-- The same as `emit` with a bytea payload, for a text payload.
CREATE OR REPLACE FUNCTION "postrider".emit(
    key text, topic text, type text, payload text,
    content_type text DEFAULT 'text/plain; charset=utf-8', headers json DEFAULT NULL,
    id uuid DEFAULT NULL, prefix text DEFAULT 'postrider', transactional boolean DEFAULT true
) RETURNS uuid LANGUAGE sql VOLATILE
RETURN "postrider".emit(key, topic, type, convert_to(payload, 'UTF8'), content_type, headers, id,
    prefix, transactional);

-- The same as `emit` with a bytea payload, for a JSON payload.
CREATE OR REPLACE FUNCTION "postrider".emit(
    key text, topic text, type text, payload json,
    content_type text DEFAULT 'application/json', headers json DEFAULT NULL,
    id uuid DEFAULT NULL, prefix text DEFAULT 'postrider', transactional boolean DEFAULT true
) RETURNS uuid LANGUAGE sql VOLATILE
RETURN "postrider".emit(key, topic, type, convert_to(payload::text, 'UTF8'), content_type, headers, id,
    prefix, transactional);

-- What a relay that reads the write-ahead log needs to know about an outbox.

-- The table whose rows the log has: the outbox itself, or the application's own that was adopted as
-- it. NULL if that is gone. Its schema may be one that a relay's role must not look into.
CREATE OR REPLACE FUNCTION "postrider".log_table(outbox text) RETURNS oid
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT to_regclass(coalesce(
        (SELECT a.source FROM "postrider".adopted AS a WHERE a.outbox = log_table.outbox),
        format('\0025I.\0025I', 'postrider'::text, outbox)))::oid
$body$;

-- The last number that was drawn for such a row, or 0. An adopted table's sequence is found through
-- the table, because a stranger can take its name after a rename.
CREATE OR REPLACE FUNCTION "postrider".log_numbers(outbox text) RETURNS bigint
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce(pg_sequence_last_value(CASE WHEN a.outbox IS NULL
            THEN to_regclass(format('\0025I.\0025I', 'postrider'::text, $1 || '_seq'))
            ELSE "postrider".sequence_of(("postrider".find_adopted($1)).source,
                (parse_ident(a.number))[1]::name) END), 0)
    FROM (SELECT) AS one LEFT JOIN "postrider".adopted AS a ON a.outbox = $1
$body$;

-- Describes the sequence of an adopted table's event ids; NULL if they come from none. TRUNCATE \2026
-- RESTART IDENTITY changes only `file`. ALTER SEQUENCE and a restore also change `definition`.
CREATE OR REPLACE FUNCTION "postrider".describe_id_sequence(outbox text) RETURNS jsonb
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    source  pg_catalog.regclass := ("postrider".find_adopted(outbox)).source;
    numbers pg_catalog.regclass;
BEGIN
    SELECT "postrider".sequence_of(source, c.attname) INTO numbers
    FROM pg_attribute AS c WHERE c.attrelid = source
        AND c.atttypid IN ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype)
        AND c.attname = (SELECT coalesce("postrider".translate_mapping(a)->>'id', 'id')::name
            FROM "postrider".adopted AS a WHERE a.outbox = describe_id_sequence.outbox);
    RETURN (SELECT jsonb_build_object('definition', c.oid || '\003A' || s.xmin, 'file', c.relfilenode)
        FROM pg_class AS c JOIN pg_sequence AS s ON s.seqrelid = c.oid WHERE c.oid = numbers);
END
$body$;

-- Says so if that sequence has restarted since check_event_ids noted it; otherwise NULL.
CREATE OR REPLACE FUNCTION "postrider".find_id_problem(outbox text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT "postrider".describe_reused_ids(a.source)
        FROM "postrider".adopted AS a, "postrider".describe_id_sequence(a.outbox) AS present
        WHERE a.outbox = find_id_problem.outbox AND a.memberships \003F 'id_sequence'
            AND a.memberships #> '{id_sequence,definition}' = present->'definition'
            AND a.memberships #> '{id_sequence,file}' <> present->'file');
END
$body$;

-- Notes a new sequence, and returns that problem. The note is in `memberships`, which holds what
-- is true of this database only, and which the saved setup leaves out.
CREATE OR REPLACE FUNCTION "postrider".check_event_ids(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    UPDATE "postrider".adopted AS a
        SET memberships = a.memberships || jsonb_build_object('id_sequence', present)
        FROM "postrider".describe_id_sequence(check_event_ids.outbox) AS present
        WHERE a.outbox = check_event_ids.outbox AND present IS NOT NULL
            AND a.memberships #> '{id_sequence,definition}' IS DISTINCT FROM present->'definition';
    RETURN "postrider".find_id_problem(outbox);
END
$body$;

-- Returns the columns of an adopted table that its mapping reads. `numbers` has their column
-- numbers. `column_list` is the text to put after the table name in a publication; it is empty
-- before PostgreSQL 15, and if a mapped column is generated.
CREATE OR REPLACE FUNCTION "postrider".find_mapped_columns(
    outbox text, OUT numbers jsonb, OUT column_list text
) LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce(jsonb_agg(c.attnum ORDER BY c.attnum), '[]'),
        CASE WHEN bool_and(c.attgenerated = '')
                AND current_setting('server_version_num')::integer >= 150000
            THEN ' (' || string_agg(quote_ident(c.attname), ', ' ORDER BY c.attnum) || ')'
            ELSE '' END
    FROM "postrider".find_adopted(outbox) AS t JOIN pg_attribute AS c ON c.attrelid = t.source
    WHERE c.attnum IN (SELECT l.number
        FROM "postrider".locate_columns(t.source, "postrider".read_row_header(outbox)) AS l)
$body$;

-- Gives the present mapping's columns to each publication that lists exactly the former ones,
-- `before`. Writers wait meanwhile, so no row is passed over. `memberships` tells the relay that it
-- needs no catch-up, which would lose rows that only the log has.
CREATE OR REPLACE FUNCTION "postrider".publish_mapped_columns(a "postrider".adopted, before jsonb)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    mapped pg_catalog.record := "postrider".find_mapped_columns(a.outbox);
    m      pg_catalog.record;
    change pg_catalog.text;
BEGIN
    FOR m IN SELECT p.oid, p.pubname, r.oid || '\003A' || r.xmin AS membership,
            to_jsonb(r)->'prattrs' AS listed,
            pg_has_role(p.pubowner, 'USAGE') AND pg_has_role(c.relowner, 'USAGE') AS is_own
        FROM pg_publication_rel AS r JOIN pg_publication AS p ON p.oid = r.prpubid
        JOIN pg_class AS c ON c.oid = r.prrelid
        WHERE c.oid = a.source::regclass AND NOT p.pubupdate AND NOT p.pubdelete
            AND before NOT IN ('[]', mapped.numbers) AND to_jsonb(r)->'prattrs' @> before
            AND to_jsonb(r)->>'prqual' IS NULL
    LOOP
        change := format('ALTER PUBLICATION \00251$I DROP TABLE ONLY \00252$s;'
            ' ALTER PUBLICATION \00251$I ADD TABLE ONLY \00252$s', m.pubname, a.source);
        -- With the same columns, it could be the publication of the table's other outbox.
        IF m.is_own AND m.listed = before AND NOT EXISTS (SELECT FROM "postrider".adopted AS k
            WHERE k.source = a.source AND ("postrider".find_mapped_columns(k.outbox)).numbers = before)
        THEN
            EXECUTE format('LOCK TABLE \0025s IN SHARE MODE; \0025s\0025s', a.source, change,
                mapped.column_list);
            UPDATE "postrider".adopted AS k SET memberships = (k.memberships - m.membership)
                    || jsonb_build_object(r.oid || '\003A' || r.xmin,
                        coalesce(k.memberships->>m.membership, m.membership))
                FROM pg_publication_rel AS r
                WHERE k.outbox = a.outbox AND r.prpubid = m.oid AND r.prrelid = a.source::regclass;
        ELSIF NOT m.listed @> mapped.numbers THEN
            RAISE EXCEPTION 'publication \0025 lacks columns of the new mapping', quote_ident(m.pubname)
                USING ERRCODE = 'PR007', HINT = format('Call adopt_table as the owner of both the'
                    ' table and the publication. Or stop the writers, wait until nothing is'
                    ' pending, and call adopt_table again after you run: \0025s', change);
        END IF;
    END LOOP;
END
$body$;

-- Removes the column list of an adopted table from a publication. PostgreSQL refuses to change the
-- type of a column in such a list. The relay continues without a catch-up, and no writer waits.
-- Call it as a role that owns the outbox, the table and the publication.
--
-- Errors: undefined_object (42704) unless the publication has the table, without a row filter.
CREATE OR REPLACE FUNCTION "postrider".publish_all_columns(outbox text, publication name)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adopted pg_catalog.regclass := ("postrider".find_adopted(outbox)).source;
    m       pg_catalog.record;
BEGIN
    SELECT p.oid, r.oid || '\003A' || r.xmin AS membership INTO m
    FROM pg_publication AS p JOIN pg_publication_rel AS r ON r.prpubid = p.oid
    WHERE p.pubname = publication AND r.prrelid = adopted AND to_jsonb(r)->>'prqual' IS NULL;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'publication \0025 does not have all rows of a table that was adopted as'
            ' outbox "\0025"', quote_ident(publication), left(outbox, 64)
            USING ERRCODE = 'undefined_object';
    END IF;
    EXECUTE format('ALTER PUBLICATION \00251$I DROP TABLE ONLY \00252$s;'
        ' ALTER PUBLICATION \00251$I ADD TABLE ONLY \00252$s', publication, adopted);
    UPDATE "postrider".adopted AS k SET memberships = (k.memberships - m.membership)
            || jsonb_build_object(r.oid || '\003A' || r.xmin,
                coalesce(k.memberships->>m.membership, m.membership))
        FROM pg_publication_rel AS r WHERE r.prpubid = m.oid AND r.prrelid = adopted
            AND ("postrider".find_adopted(k.outbox)).source = adopted;
END
$body$;

-- What a schema keeps from version 12, and what its owner can bring back.
--
-- Invariant: an upgrade changes no key's text. That text chooses the partition and ties an event to
-- its parked letter. Version 12 made it with the settings of the reading or writing session, which
-- a client can choose and no catalogue records. So its tables go on doing that. All other tables
-- use fixed settings.

-- Whether version 12 adopted this table: its read function has no fixed settings. src/adopted.rs
-- asks the same, for relays that may have no right to call this.
CREATE OR REPLACE FUNCTION "postrider".is_from_version_12(outbox text) RETURNS boolean
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT EXISTS (SELECT FROM pg_proc AS p WHERE 'bytea_output=hex' <> ALL (p.proconfig)
        AND p.oid = to_regprocedure(format('\0025I.\0025I(bigint, bigint, integer, bigint)',
            'postrider'::text, outbox || '_read')))
$body$;

-- Turns off one protection of an outbox, for an application that relied on its absence. Call it as
-- the schema's owner. `allowed => false` turns the protection on again. `what` is one of:
--
-- - 'shared_ids': `on_duplicate => 'ignore'` also ignores an id that another role gave. Any writer
--   can then suppress another writer's event by giving its id first, or by `cancel`.
-- - 'idle_writers': a transaction that has locked the whole outbox may stay idle for more than
--   20 s. All other writers wait meanwhile.
--
-- Errors: undefined_object (42704) if the outbox does not exist; invalid_parameter_value (22023)
-- for another `what`, or a NULL.
CREATE OR REPLACE FUNCTION "postrider".allow(outbox text, what text, allowed boolean DEFAULT true)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM "postrider".known_outbox(outbox);
    IF (what IN ('shared_ids', 'idle_writers')) IS NOT TRUE OR allowed IS NULL THEN
        RAISE EXCEPTION '"what" must be ''shared_ids'' or ''idle_writers'', and "allowed" must be'
            ' true or false' USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF allowed THEN
        INSERT INTO "postrider".allowance (what, outbox) VALUES (allow.what, allow.outbox)
            ON CONFLICT DO NOTHING;
    ELSE
        DELETE FROM "postrider".allowance AS a WHERE a.outbox = allow.outbox AND a.what = allow.what;
    END IF;
    PERFORM "postrider".save_setup();
END
$body$;

-- Lists what worked at schema version 12 and needs a statement now, for all outboxes of the schema.
-- Each row ends with that statement. `postrider init` prints the rows when it upgrades such a
-- schema. Call it as the schema's owner.
CREATE OR REPLACE FUNCTION "postrider".list_upgrade_notes() RETURNS SETOF text
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
    WITH own AS (
        SELECT f.outbox, c.oid, c.relowner FROM "postrider".feed AS f
        JOIN pg_class AS c ON c.relname = f.outbox AND c.relkind = 'p'
            AND c.relnamespace = to_regnamespace('"postrider"'))
    SELECT p FROM "postrider".feed AS f CROSS JOIN LATERAL (
        SELECT "postrider".list_adopted_problems(f.outbox)
        UNION ALL SELECT "postrider".table_feed_warnings(f.outbox)
        UNION ALL SELECT "postrider".list_column_warnings(f.outbox)) AS problem (p)
    UNION ALL
    SELECT format('\00251$s: the text of its key \00252$I follows the settings of each session, such as'
        ' TimeZone, so give all writers the same settings. To fix the text, deliver all events,'
        ' then run SELECT \00253$I.teardown_feed(\00251$L); SELECT \00253$I.setup_feed(\00251$L, \00254$L, \00255$L, \00256$L,'
        ' \00257$L, \00258$L)',
        t.source, c.attname, 'postrider'::text, t.key_columns, t.outbox, t.events, t.payload,
        t.topic)
    FROM "postrider".table_feed AS t JOIN "postrider".allowance AS a ON a.source = t.source
    JOIN pg_attribute AS c ON c.attrelid = t.source AND c.attname = ANY (t.key_columns)
    WHERE a.what = 'session_text' AND "postrider".has_session_text(c.atttypid)
    UNION ALL
    SELECT DISTINCT format('trigger function \00251$s now runs as the owner of outbox "\00252$s", with only'
        ' pg_catalog on the search_path, so appends fail if it uses a name without its schema; to'
        ' give it a path, run ALTER FUNCTION \00251$s SET search_path = \00253$s, pg_temp',
        p.oid::regprocedure, o.outbox, p.pronamespace::regnamespace)
    FROM own AS o JOIN pg_trigger AS t ON t.tgrelid = o.oid AND NOT t.tgisinternal
    JOIN pg_proc AS p ON p.oid = t.tgfoid
    WHERE concat(p.proconfig) NOT LIKE '\0025search_path=\0025'
    UNION ALL
    SELECT format('\0025s roles append to outbox "\0025s", and on_duplicate => ''ignore'' now refuses an id'
        ' that another role gave; if they repeat each other''s events, run SELECT \0025I.allow(\0025L,'
        ' ''shared_ids'')', count(*), o.outbox, 'postrider'::text, o.outbox)
    FROM own AS o JOIN pg_roles AS r ON NOT pg_has_role(r.oid, o.relowner, 'MEMBER')
        AND has_function_privilege(r.oid,
            format('\0025I.\0025I()', 'postrider'::text, o.outbox || '_lock_all'), 'EXECUTE')
    WHERE NOT EXISTS (SELECT FROM "postrider".allowance AS a
        WHERE a.outbox = o.outbox AND a.what = 'shared_ids')
    GROUP BY o.outbox HAVING count(*) > 1
    UNION ALL
    SELECT format('existing writers keep emit and the plain INSERT, but a new grant_writer gives'
        ' neither; for a new role that needs them, run SELECT \00251$I.grant_emitter(''ROLE''),'
        ' \00251$I.grant_inserter(''ROLE'')', 'postrider'::text)
    WHERE EXISTS (SELECT FROM "postrider".role_grant AS g WHERE g.part = 'writer')
$body$;

-- What a dump, a logical replica or TRUNCATE does to the numbers of an outbox.
--
-- These tools copy the transaction ids in our columns, but write each row in a transaction of their
-- own. Invariant: a tick's snapshot is compared with new ids only if the tick's xmin is its own id.
-- The system identifier proves nothing, because clones share it.
--
-- They may also leave sequences behind. Invariant: an append needs no row of our tables and no
-- value of a sequence, and a row with a number that was used before stops the feed (PR006).

-- The full id of a recent transaction.
CREATE OR REPLACE FUNCTION "postrider".widen_xid(recent xid) RETURNS xid8
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT greatest(0, n + ((recent::text::bigint - n + 2147483648) & 4294967295) - 2147483648)
        ::text::xid8
    FROM CAST(pg_snapshot_xmax(pg_current_snapshot())::text AS bigint) AS n
$body$;

-- Lists up to `most` rows that the application wrote after transaction `since` had copied the
-- ticks. A copied row can have such an id by chance, but then it shares its xmin with a neighbour.
CREATE OR REPLACE FUNCTION "postrider".list_new_rows(outbox text, since xid, most bigint)
RETURNS TABLE (leaf oid, place tid, seq bigint)
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET jit = off AS $body$
DECLARE
    n pg_catalog.record := "postrider".find_numbering(outbox);
BEGIN
    RETURN QUERY EXECUTE format('SELECT o.tableoid, o.ctid, o.\00253$s FROM \00251$s AS o'
        ' WHERE o.\00252$s > $1 AND o.\00252$s < pg_snapshot_xmax(pg_current_snapshot())'
        ' AND age(o.xmin) <= age(o.\00252$s::xid) AND NOT EXISTS (SELECT FROM \00251$s AS b'
        ' WHERE b.\00253$s = o.\00253$s - 1 AND b.xmin = o.xmin AND b.\00252$s <> o.\00252$s UNION ALL'
        ' SELECT FROM \00251$s AS b WHERE b.\00253$s = o.\00253$s + 1 AND b.xmin = o.xmin'
        ' AND b.\00252$s <> o.\00252$s) ORDER BY o.\00252$s, o.\00253$s LIMIT $2', n.source, n.xid, n.seq)
        USING "postrider".widen_xid(since), most;
END
$body$;

-- Whether a copy's sequence is behind its rows, or was when the first new row drew from it. `head`
-- is the last number of the newest tick, which transaction `since` has copied.
CREATE OR REPLACE FUNCTION "postrider".is_copy_misnumbered(outbox text, head bigint, since xid)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    n     pg_catalog.record := "postrider".find_numbering(outbox);
    first bigint := (SELECT min(r.seq) FROM "postrider".list_new_rows(outbox, since, 100) AS r);
    top   bigint;
    mixed boolean;
BEGIN
    EXECUTE format('SELECT (SELECT max(o.\00253$s) FROM \00251$s AS o WHERE o.\00253$s < 1::bigint << 62),'
        ' EXISTS (SELECT FROM (SELECT o.xmin AS version, o.\00252$s AS xid FROM \00251$s AS o'
        ' WHERE o.\00253$s >= $1 ORDER BY o.\00253$s LIMIT 10000) AS o'
        ' WHERE o.xid <= $2 OR age(o.version) > age(o.xid::xid))', n.source, n.xid, n.seq)
        INTO top, mixed USING first, "postrider".widen_xid(since);
    RETURN greatest(top, head) > coalesce(pg_sequence_last_value(n.sequence), 0)
        OR mixed OR coalesce(first <= head, false);
END
$body$;

-- Gives values to the sequences of an ordinary outbox if a copy has left them unused. Appends call
-- it while the outbox's sequence is unused. It keeps no lock.
CREATE OR REPLACE FUNCTION "postrider".resume_sequences(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    numbers  pg_catalog.regclass := format('\0025I.\0025I', 'postrider', outbox || '_seq');
    segments pg_catalog.regclass := format('\0025I.\0025I', 'postrider', outbox || '_segment');
    newest   pg_catalog.record;
    top      bigint;
BEGIN
    EXECUTE format('SELECT t.seq_hi, t.xmin = t.own::xid AS is_own FROM \0025I.\0025I AS t'
        ' ORDER BY t.stamp DESC LIMIT 1', 'postrider', outbox || '_tick') INTO newest;
    -- Behind a tick that was made here, the sequence was restarted: the audit reports that.
    IF (newest.is_own AND newest.seq_hi > 0) IS NOT TRUE THEN
        EXECUTE format('SELECT greatest(max(o.seq), $1) FROM \0025I.\0025I AS o', 'postrider', outbox)
            INTO top USING newest.seq_hi;
    END IF;
    IF top > 0 OR pg_sequence_last_value(segments) IS NULL THEN
        -- Of two writers, the second must not set the sequence back.
        EXECUTE format('LOCK TABLE \0025I.\0025I IN SHARE UPDATE EXCLUSIVE MODE', 'postrider',
            outbox || '_prune_lock');
        PERFORM setval(segments, 15) WHERE pg_sequence_last_value(segments) IS NULL;
        PERFORM setval(numbers, top) WHERE top > 0 AND pg_sequence_last_value(numbers) IS NULL;
    END IF;
    -- The rollback frees the locks, and leaves the sequences as they are.
    RAISE SQLSTATE 'PR000';
EXCEPTION WHEN SQLSTATE 'PR000' THEN
    NULL;
END
$body$;

-- Lets a plain INSERT work while the sequence of segments is unused. The last segment is the least
-- likely to hold the first numbers, which the row may draw again. Locks the outbox.
CREATE OR REPLACE FUNCTION "postrider".set_default_segment(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    EXECUTE format('ALTER TABLE ONLY \0025I.\0025I ALTER segment'
        ' SET DEFAULT coalesce(pg_sequence_last_value(\0025L::regclass), 15)', 'postrider', outbox,
        format('\0025I.\0025I', 'postrider', outbox || '_segment'));
END
$body$;

-- Moves the sequences of the shared tables past their rows, and returns whether one was behind.
-- Only then does it lock the table against writers.
CREATE OR REPLACE FUNCTION "postrider".resume_shared_sequences() RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET lock_timeout = '500ms' AS $body$
DECLARE
    s     pg_catalog.record;
    top   bigint;
    moved boolean := false;
BEGIN
    FOR s IN SELECT format('\0025I.\0025I', 'postrider', v.name) AS source, v.number,
            format('\0025I.\0025I', 'postrider', v.sequence)::regclass AS sequence
        FROM (VALUES ('dead_letter', 'number', 'dead_letter_number_seq'),
            ('document', 'number', 'document_number_seq'),
            ('document', 'version', 'document_version')) AS v (name, number, sequence)
    LOOP
        -- Versions have no index. They were left behind only together with the numbers.
        CONTINUE WHEN s.number = 'version' AND NOT moved
            AND pg_sequence_last_value(s.sequence) IS NOT NULL;
        EXECUTE format('SELECT max(o.\0025s) FROM \0025s AS o', s.number, s.source) INTO top;
        IF top > coalesce(pg_sequence_last_value(s.sequence), 0) THEN
            EXECUTE format('LOCK TABLE \0025s IN SHARE MODE', s.source);
            PERFORM setval(s.sequence, greatest(top, pg_sequence_last_value(s.sequence)));
            moved := true;
        END IF;
    END LOOP;
    RETURN moved;
END
$body$;

-- Comes before the first tick in a copy. A restore creates the indexes after it has loaded the
-- rows, and a tick before that would pass over those that are still to come.
CREATE OR REPLACE FUNCTION "postrider".prepare_copy(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    n pg_catalog.record := "postrider".find_numbering(outbox);
BEGIN
    IF NOT EXISTS (SELECT FROM pg_index AS i WHERE i.indrelid = n.source AND i.indisvalid) THEN
        RAISE EXCEPTION 'outbox "\0025" has no index yet; wait until the restore has finished', outbox
            USING ERRCODE = 'PR007';
    END IF;
    IF n.xid = 'xid' THEN
        PERFORM "postrider".resume_sequences(outbox);
    END IF;
END
$body$;

-- Keeps event ids unique where an adopted table's id is an integer from a sequence.
--
-- Such an event's id is a hash of the outbox's identity and the number. A copy of the database,
-- from a dump, a standby or a template, draws the numbers that the original and other copies draw
-- too. So each copy begins an epoch: numbers above the last one that it came with are hashed with a
-- new salt. `memberships` lists the epochs, newest first. A sequence that is set back in place
-- stops the outbox until `init` renews the identity.
--
-- Invariant: no row is handed out before id_mark covers it, so an epoch changes no id that this
-- history has delivered. A mark's horizon is at or after every transaction whose row it covers.

-- Returns the quoted columns of the id and the number, and the id's sequence; NULL without one.
CREATE OR REPLACE FUNCTION "postrider".find_id_numbering(
    outbox text, OUT source regclass, OUT id text, OUT seq text, OUT sequence regclass
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a "postrider".adopted\0025ROWTYPE;
    m pg_catalog.jsonb;
BEGIN
    -- Spares each tick of a table with other ids the look at its columns.
    IF (strpos("postrider".read_row_header(outbox)->>'fields', 'md5(') > 0) IS NOT TRUE THEN
        RETURN;
    END IF;
    SELECT * INTO STRICT a FROM "postrider".adopted AS k WHERE k.outbox = find_id_numbering.outbox;
    source := ("postrider".find_adopted(outbox)).source;
    m := "postrider".translate_mapping(a);
    seq := quote_ident(CASE WHEN a.columns THEN 'postrider_seq'
        ELSE coalesce(m->>'number', 'id') END);
    SELECT quote_ident(c.attname), "postrider".sequence_of(source, c.attname) INTO id, sequence
    FROM pg_attribute AS c WHERE c.attrelid = source AND c.attname = coalesce(m->>'id', 'id')::name
        AND c.atttypid IN ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype);
    IF NOT has_sequence_privilege(sequence, 'SELECT, USAGE') THEN
        sequence := NULL;
    END IF;
END
$body$;

-- Puts the epochs into the SQL of an event's fields. The log's reader does the same in Rust.
CREATE OR REPLACE FUNCTION "postrider".salt_event_ids(outbox text, fields text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN coalesce((SELECT replace(fields, format('\0025L::text', f.identity || '/'), (
            SELECT 'CASE ' || string_agg(format('WHEN o.\0025I::bigint > \0025L::bigint THEN \0025L::text',
                    coalesce(a.mapping->>'id', 'id'), e.epoch->>0,
                    format('\0025s/\0025s/', f.identity, e.epoch->>1)), ' ' ORDER BY e.n)
                || format(' ELSE \0025L::text END', f.identity || '/')
            -- Halfway through an upgrade from version 12, the column is missing.
            FROM jsonb_array_elements(to_jsonb(a) #> '{memberships,id_epochs}')
                WITH ORDINALITY AS e (epoch, n)))
        FROM "postrider".adopted AS a JOIN "postrider".feed AS f ON f.outbox = a.outbox
        WHERE a.outbox = salt_event_ids.outbox), fields);
END
$body$;

-- Whether the sequence is below an id that was used. With `by_rows`, also whether a row shows that
-- it was, and has caught up. Ids that are drawn in advance and inserted late show nothing.
CREATE OR REPLACE FUNCTION "postrider".has_reused_ids(
    outbox text, source regclass, id text, sequence regclass, by_rows boolean
) RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    m     pg_catalog.record;
    proof pg_catalog.text;
    shown boolean := false;
BEGIN
    SELECT k.*, k.xmin = k.own::xid AS is_own, a.columns INTO m FROM "postrider".id_mark AS k
        JOIN "postrider".adopted AS a ON a.outbox = k.outbox
        WHERE k.outbox = has_reused_ids.outbox AND k.used > 0 ORDER BY k.used DESC LIMIT 1;
    IF NOT FOUND OR sequence IS NULL THEN
        RETURN false;
    END IF;
    IF coalesce(pg_sequence_last_value(sequence), 0) < m.used THEN
        RETURN true;
    END IF;
    proof := CASE WHEN pg_relation_filenode(sequence) <> m.sequence_file
            AND "postrider".hash_sequence(sequence) = m.sequence_hash THEN 'o.\00252$s <= $1'
        WHEN m.columns AND m.horizon IS NOT NULL THEN 'o.\00252$s = $1'
        -- Version 20 kept no horizon, so the row may only have raced with the tick. New ids are
        -- the safe answer where no older row is left whose id they would change.
        WHEN m.columns THEN 'o.\00252$s = $1'
            ' AND NOT EXISTS (SELECT FROM \00251$s AS e WHERE e.postrider_xid <= $2)' END
        -- An update gives a row a newer version too, but it keeps the id of its insert.
        || CASE WHEN m.columns THEN ' AND o.postrider_xid > $2' ELSE '' END;
    IF by_rows AND m.is_own AND proof IS NOT NULL AND NOT row_security_active(source) THEN
        EXECUTE format('SELECT EXISTS (SELECT FROM \00251$s AS o WHERE ' || proof
            || ' AND \00253$I.is_newer_version(o.xmin, $2))', source, id, 'postrider')
            INTO shown USING m.used, coalesce(m.horizon, m.own);
    END IF;
    RETURN shown;
END
$body$;

CREATE OR REPLACE FUNCTION "postrider".describe_reused_ids(source text) RETURNS text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT format('the numbers of \0025s were restarted, so new rows would repeat earlier event ids;'
        ' run `postrider init` as the outbox''s owner', source)
$body$;

-- Says so, with the remedy, if ids were drawn twice or will be; otherwise NULL.
CREATE OR REPLACE FUNCTION "postrider".find_reused_ids(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT "postrider".describe_reused_ids(n.source::text)
        FROM "postrider".find_id_numbering(outbox) AS n
        WHERE "postrider".has_reused_ids(outbox, n.source, n.id, n.sequence, true));
END
$body$;

-- Returns the highest id that came with a dump. A restore builds our index after it has loaded the
-- rows. Where the index is older, only the rows up to number `head` are known to be old.
CREATE OR REPLACE FUNCTION "postrider".find_last_loaded_id(outbox text, head bigint) RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    n    pg_catalog.record := "postrider".find_id_numbering(outbox);
    last bigint;
BEGIN
    EXECUTE format('SELECT max(l.id) FROM (SELECT o.\00252$s FROM \00251$s AS o WHERE o.\00253$s <= $1'
        ' OR NOT \00254$I.is_newer_version(o.xmin, $2) ORDER BY o.\00253$s DESC LIMIT 1000) AS l (id)',
        n.source, n.id, n.seq, 'postrider') INTO last
        USING head, (SELECT min("postrider".widen_xid(i.xmin)) FROM pg_index AS i
            WHERE i.indrelid = format('\0025I.\0025I', 'postrider', outbox || '_tick')::regclass);
    RETURN last;
END
$body$;

-- Gives the numbers above `last` new event ids. It waits up to 500 ms for the feed's readers, whose
-- plans have the old ids. No writer uses the table that it locks. `mark` is the ctid of the mark
-- that the caller has read.
CREATE OR REPLACE FUNCTION "postrider".begin_id_epoch(outbox text, last bigint, mark text)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp
SET lock_timeout = '500ms' AS $body$
DECLARE
    header pg_catalog.jsonb;
BEGIN
    EXECUTE format('LOCK TABLE \0025I.\0025I', 'postrider', outbox || '_tick');
    -- Another session was first, and may have handed out the ids of its epoch.
    IF mark IS DISTINCT FROM (SELECT k.ctid::text FROM "postrider".id_mark AS k
        WHERE k.outbox = begin_id_epoch.outbox ORDER BY k.xmin = k.own::xid LIMIT 1)
    THEN
        RETURN;
    END IF;
    UPDATE "postrider".adopted AS a SET memberships = a.memberships || jsonb_build_object('id_epochs',
            jsonb_build_array(jsonb_build_array(last, gen_random_uuid()))
            || jsonb_path_query_array(a.memberships, 'strict $.id_epochs[*] \003F (@[0] < $last)',
                jsonb_build_object('last', last), true))
        WHERE a.outbox = begin_id_epoch.outbox;
    header := "postrider".read_row_header(outbox);
    PERFORM "postrider".write_row_function(outbox, header->>'fields',
            jsonb_agg(c.noted || jsonb_build_object('number', c.number)))
        FROM "postrider".locate_columns(("postrider".find_adopted(outbox)).source, header) AS c
        HAVING bool_and(c.number IS NOT NULL);
END
$body$;

-- Returns the last number of the newest earlier tick if that tick came with a dump; else NULL.
CREATE OR REPLACE FUNCTION "postrider".find_copied_head(outbox text) RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    head bigint;
BEGIN
    EXECUTE format('SELECT CASE WHEN t.xmin <> t.own::xid THEN t.seq_hi END FROM \0025I.\0025I AS t'
        ' WHERE t.own IS DISTINCT FROM pg_current_xact_id_if_assigned()'
        ' ORDER BY t.stamp DESC LIMIT 1', 'postrider', outbox || '_tick') INTO head;
    RETURN head;
END
$body$;

-- Stores a mark. `before` is the sequence's value in the mark that the caller has read, if any.
CREATE OR REPLACE FUNCTION "postrider".write_id_mark(fresh "postrider".id_mark, before bigint)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    wrote pg_catalog.xid;
BEGIN
    -- A tick has its own id before it reads the rows, so later transactions may be among them. The
    -- lock comes first, because the horizon must also cover what another session has just marked.
    PERFORM FROM "postrider".id_mark AS k WHERE k.outbox = fresh.outbox FOR UPDATE;
    fresh.own := pg_current_xact_id();
    fresh.horizon := greatest(fresh.own,
        (pg_snapshot_xmax(pg_current_snapshot())::text::bigint - 1)::text::xid8);
    fresh.used_ms := ceil(extract(epoch FROM clock_timestamp()) * 1000);
    INSERT INTO "postrider".id_mark SELECT (fresh).* WHERE before IS NULL;
    -- After a savepoint the row gets a later id than the transaction's, and a second round.
    LOOP
        WITH done AS (UPDATE "postrider".id_mark AS k SET used = greatest(k.used, fresh.used),
                used_ms = CASE WHEN fresh.used > k.used THEN fresh.used_ms ELSE k.used_ms END,
                drawn = greatest(nullif(k.drawn, before), fresh.drawn), own = fresh.own,
                sequence_file = fresh.sequence_file, sequence_hash = fresh.sequence_hash,
                timeline = fresh.timeline, horizon = fresh.horizon
            WHERE k.outbox = fresh.outbox RETURNING k.xmin)
        SELECT d.xmin INTO wrote FROM done AS d LIMIT 1;
        EXIT WHEN wrote IS NULL OR wrote = fresh.own::xid;
        fresh.own := "postrider".widen_xid(wrote);
    END LOOP;
END
$body$;

-- Records which database makes the outbox's ids, and returns whether that has changed. Only with
-- `from_other` does it replace another database. Of two concurrent callers, the second waits for
-- the first and gets false.
CREATE OR REPLACE FUNCTION "postrider".claim_event_ids(outbox text, from_other boolean)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    here pg_catalog.jsonb := (SELECT jsonb_build_object('id_database',
            "postrider".read_system_id() || '/' || d.oid)
        FROM pg_database AS d WHERE d.datname = current_database());
    -- Halfway through an upgrade from version 12, the column is missing.
    known pg_catalog.jsonb := (SELECT to_jsonb(a)->'memberships' FROM "postrider".adopted AS a
        WHERE a.outbox = claim_event_ids.outbox);
BEGIN
    IF known IS NULL OR known @> here OR known \003F 'id_database' AND NOT from_other THEN
        RETURN false;
    END IF;
    UPDATE "postrider".adopted AS a SET memberships = a.memberships || here
        WHERE a.outbox = claim_event_ids.outbox AND NOT a.memberships @> here;
    RETURN FOUND AND known \003F 'id_database';
END
$body$;

-- Call it before rows are handed out; returns why they must wait, or NULL. `seen` is their highest
-- id: 0 before the log's first row, and NULL for the table's rows. `is_repeated` says that the log
-- has two rows with one id. It locks only the mark's row, except in a copy.
CREATE OR REPLACE FUNCTION "postrider".mark_event_ids(outbox text, seen bigint, is_repeated boolean)
RETURNS text LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    n     pg_catalog.record := "postrider".find_id_numbering(outbox);
    m     pg_catalog.record;
    fresh "postrider".id_mark\0025ROWTYPE;
    head  bigint;
    is_copy boolean := CASE WHEN n.id IS NOT NULL THEN "postrider".claim_event_ids(outbox, true) END;
BEGIN
    IF n.sequence IS NULL THEN
        -- The mapping may have had such ids before.
        DELETE FROM "postrider".id_mark AS k WHERE k.outbox = mark_event_ids.outbox;
        IF is_copy THEN
            -- The application chooses the numbers, so only the earlier ticks show which are old.
            EXECUTE format('SELECT max(t.seq_hi) FROM \0025I.\0025I AS t WHERE t.own IS DISTINCT FROM'
                ' pg_current_xact_id()', 'postrider', outbox || '_tick') INTO head;
            PERFORM "postrider".begin_id_epoch(outbox,
                coalesce("postrider".find_last_loaded_id(outbox, head), 0), NULL);
        END IF;
        RETURN NULL;
    END IF;
    SELECT k.*, k.ctid::text AS place, k.xmin = k.own::xid AS is_own INTO m
        FROM "postrider".id_mark AS k
        WHERE k.outbox = mark_event_ids.outbox ORDER BY k.xmin = k.own::xid LIMIT 1;
    -- The log also shows a row again when an update moves it to another partition.
    IF is_repeated AND (SELECT c.relkind = 'r' FROM pg_class AS c WHERE c.oid = n.source)
        OR "postrider".has_reused_ids(outbox, n.source, n.id, n.sequence, coalesce(seen, 0) = 0)
    THEN
        -- The log keeps the repeated rows, so the problem must stay when the sequence moves on.
        IF m.is_own AND m.used < 9223372036854775807 THEN
            PERFORM "postrider".write_id_mark(ROW(outbox, 9223372036854775807, m.drawn,
                m.sequence_file, m.sequence_hash, m.timeline, NULL, NULL, NULL), m.drawn);
        END IF;
        RETURN "postrider".describe_reused_ids(n.source::text);
    END IF;
    IF seen IS NULL THEN
        EXECUTE format('SELECT max(l.id) FROM (SELECT o.\00252$s FROM \00251$s AS o'
            ' ORDER BY o.\00253$s DESC LIMIT 100) AS l (id)', n.source, n.id, n.seq) INTO seen;
    END IF;
    fresh := ROW(outbox, 0, coalesce(pg_sequence_last_value(n.sequence), 0),
        pg_relation_filenode(n.sequence), "postrider".hash_sequence(n.sequence),
        -- Without a timeline, each start of the server may be that of a copy.
        coalesce("postrider".read_timeline(), extract(epoch FROM pg_postmaster_start_time())::text),
        NULL, NULL, NULL);
    -- An id above the sequence was set by hand.
    fresh.used := greatest(m.used, CASE WHEN seen <= fresh.drawn THEN seen END, 0);
    head := CASE WHEN m.is_own IS NOT TRUE THEN "postrider".find_copied_head(outbox) END;
    IF is_copy OR NOT m.is_own OR head IS NOT NULL THEN
        PERFORM "postrider".begin_id_epoch(outbox, least(fresh.drawn, greatest(m.drawn, 0,
            CASE WHEN NOT row_security_active(n.source)
                THEN "postrider".find_last_loaded_id(outbox, coalesce(head, 0)) END)), m.place);
    ELSIF m.timeline <> fresh.timeline THEN
        PERFORM "postrider".begin_id_epoch(outbox, least(fresh.drawn, m.drawn), m.place);
    ELSIF (m.used, m.drawn, m.sequence_file) = (fresh.used, fresh.drawn, fresh.sequence_file)
        AND m.horizon IS NOT NULL
    THEN
        RETURN NULL;
    END IF;
    PERFORM "postrider".write_id_mark(fresh, m.drawn);
    RETURN NULL;
END
$body$;

-- Delivers the pending events whose key has changed.
--
-- A reader computes an event's partition from its key. A new key can move the event to a partition
-- that has passed it. So the consumer's partitions all go back to its slowest one, and repeat some
-- events. An outbox notices the change by a trigger. An adopted table gets no trigger: each tick
-- keeps a digest of its keys, and each read that finishes the tick compares it.
--
-- Invariant: a rewind is stored before a checkpoint can pass the end of the changed row's tick.

-- Asks to rewind the consumers that have not reached position `finish`, at least to `start`. NULL
-- means all consumers, and their slowest partition. It only inserts, so it waits for no relay.
CREATE OR REPLACE FUNCTION "postrider".request_rewind(outbox text, start bytea, finish bytea)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    INSERT INTO "postrider".rewind (outbox, consumer, position)
    SELECT request_rewind.outbox, k.consumer, least(slowest.position, start)
    FROM (SELECT DISTINCT c.consumer FROM "postrider".checkpoint AS c
        WHERE c.outbox = request_rewind.outbox AND c.partition <> 'wal') AS k
    CROSS JOIN LATERAL (SELECT coalesce(c.position, int8send(0) || int8send(0)) AS position
        FROM "postrider".generation AS g CROSS JOIN LATERAL generate_series(0, g.partitions - 1) AS i
        LEFT JOIN "postrider".checkpoint AS c ON c.outbox = g.outbox AND c.consumer = k.consumer
            AND c.partition = i || '/' || g.partitions
        WHERE g.outbox = request_rewind.outbox AND c.ended IS NOT TRUE
            AND (g.number = 0 OR c.position IS NOT NULL)
        ORDER BY 1 LIMIT 1) AS slowest
    WHERE finish IS NULL OR slowest.position < finish;
END
$body$;

-- Carries out the rewinds that are due, and returns whether it wrote. A rewind waits five seconds,
-- because relays cache rows with the old keys for up to four. Takes the tick lock.
CREATE OR REPLACE FUNCTION "postrider".apply_rewinds(outbox text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET lock_timeout = '500ms' AS $body$
DECLARE
    r      pg_catalog.record;
    oldest pg_catalog.bytea;
BEGIN
    IF NOT EXISTS (SELECT FROM "postrider".rewind AS w WHERE w.outbox = apply_rewinds.outbox
            AND (w.due_at > clock_timestamp()) IS NOT TRUE)
        OR NOT "postrider".try_lock(outbox || '_tick_lock')
    THEN
        RETURN false;
    END IF;
    UPDATE "postrider".rewind AS w SET due_at = clock_timestamp() + interval '5 seconds'
        WHERE w.outbox = apply_rewinds.outbox AND w.due_at IS NULL;
    EXECUTE format('SELECT int8send(t.stamp) || int8send(t.seq_hi) FROM \0025I.\0025I AS t'
        ' ORDER BY t.stamp LIMIT 1', 'postrider', outbox || '_tick') INTO oldest;
    FOR r IN DELETE FROM "postrider".rewind AS w
        WHERE w.outbox = apply_rewinds.outbox AND w.due_at <= clock_timestamp() RETURNING w.*
    LOOP
        -- First, so that a running relay can write no checkpoint before it has read them again.
        UPDATE "postrider".lease AS l SET released = true
            WHERE l.outbox = r.outbox AND l.partition <> 'wal' AND NOT l.released;
        UPDATE "postrider".checkpoint AS c SET ended = false, position = CASE
                WHEN r.position <= oldest THEN int8send(0) || int8send(0) ELSE r.position END
            WHERE c.outbox = r.outbox AND c.consumer = r.consumer AND c.partition <> 'wal'
                AND CASE WHEN c.ended THEN EXISTS (SELECT FROM "postrider".generation AS g
                        JOIN "postrider".generation AS n
                            ON n.outbox = g.outbox AND n.number = g.number + 1
                        WHERE g.outbox = c.outbox AND c.partition LIKE '\0025/' || g.partitions
                            AND int8send(n.after_stamp) >= substring(r.position FOR 8))
                    ELSE c.position > r.position END;
    END LOOP;
    RETURN true;
END
$body$;

-- The trigger of an outbox. It ignores rows that all consumers have passed.
CREATE OR REPLACE FUNCTION "postrider".note_moved_keys() RETURNS trigger
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    is_pending boolean;
BEGIN
    EXECUTE format('SELECT EXISTS (SELECT FROM old_rows AS o JOIN new_rows AS n USING (seq),'
        ' \00251$I.\00252$I AS t WHERE t.stamp = (SELECT \00251$I.\00253$I()) AND n.key <> o.key'
        ' AND n.seq > t.floor AND (n.seq > t.seq_hi OR NOT pg_visible_in_snapshot(n.xid, t.snap)))',
        'postrider', TG_TABLE_NAME || '_tick', TG_TABLE_NAME || '_passed') INTO is_pending;
    IF is_pending THEN
        PERFORM "postrider".request_rewind(TG_TABLE_NAME, NULL, NULL);
    END IF;
    RETURN NULL;
END
$body$;

-- Gives an outbox that trigger. Locks the outbox.
CREATE OR REPLACE FUNCTION "postrider".watch_keys(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    EXECUTE format('CREATE OR REPLACE TRIGGER note_moved_keys AFTER UPDATE ON \00251$I.\00252$I'
        ' REFERENCING OLD TABLE AS old_rows NEW TABLE AS new_rows'
        ' EXECUTE FUNCTION \00251$I.note_moved_keys()', 'postrider', outbox);
END
$body$;

-- A copy of the schema's setup in the catalogue: its outboxes, adopted tables and feeds.
--
-- A dump of the schema alone and TRUNCATE both lose the rows that hold the setup, but keep
-- functions. Invariant: whatever changes those rows calls save_setup, except a removal. So an entry
-- counts only while its objects exist. The copy has no identity and no grants, which differ between
-- databases.

-- saved_setup() returns the copy as a constant. An upgrade keeps it.
DO $do$
BEGIN
    EXECUTE format('CREATE OR REPLACE FUNCTION \0025s.saved_setup() RETURNS jsonb LANGUAGE sql STABLE'
        ' SET search_path = pg_catalog, pg_temp AS \0025L', '"postrider"',
        coalesce((SELECT p.prosrc FROM pg_proc AS p
            WHERE p.oid = to_regprocedure('"postrider"' || '.saved_setup()')
                AND pg_get_userbyid(p.proowner) = current_user), 'SELECT NULL::jsonb'));
END
$do$;

CREATE OR REPLACE FUNCTION "postrider".describe_setup() RETURNS jsonb
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN jsonb_build_object(
        'version', (SELECT max(m.version) FROM "postrider".migration AS m WHERE m.part = ''),
        'compatibility', ARRAY(SELECT c FROM "postrider".compatibility AS c ORDER BY c.version),
        'partitions', (SELECT jsonb_object_agg(g.outbox, g.partitions ORDER BY g.number)
            FROM "postrider".generation AS g),
        'adopted', ARRAY(SELECT to_jsonb(a) || '{"memberships": {}}' FROM "postrider".adopted AS a
            ORDER BY a.outbox),
        'table_feeds', ARRAY(SELECT t FROM "postrider".table_feed AS t
            JOIN pg_class AS c ON c.oid = t.source ORDER BY t.source::text),
        'allowances', ARRAY(SELECT a FROM "postrider".allowance AS a WHERE a.outbox IS NOT NULL
            ORDER BY a.outbox, a.what),
        'session_text', ARRAY(SELECT a.source FROM "postrider".allowance AS a
            JOIN pg_class AS c ON c.oid = a.source ORDER BY a.source::text),
        'serialised', (SELECT jsonb_object_agg(s.feed, s.partitions)
            FROM "postrider".serialised_feeds() AS s));
END
$body$;

-- Whether the rows of the setup are gone.
CREATE OR REPLACE FUNCTION "postrider".is_emptied() RETURNS boolean
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT NOT EXISTS (SELECT FROM "postrider".feed) OR NOT EXISTS (SELECT FROM "postrider".migration)
$body$;

-- Brings the copy up to date. Two callers take turns; appends and relays do not wait.
CREATE OR REPLACE FUNCTION "postrider".save_setup() RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    -- Halfway through an upgrade from version 12, or through a removal.
    IF to_regclass('"postrider"' || '.compatibility') IS NULL
        OR to_regclass('"postrider"' || '.allowance') IS NULL
    THEN
        RETURN;
    END IF;
    IF "postrider".is_emptied() OR "postrider".describe_setup() = "postrider".saved_setup() THEN
        RETURN;
    END IF;
    LOCK TABLE "postrider".migration IN SHARE UPDATE EXCLUSIVE MODE;
    EXECUTE format('CREATE OR REPLACE FUNCTION \0025s.saved_setup() RETURNS jsonb LANGUAGE sql STABLE'
        ' SET search_path = pg_catalog, pg_temp AS \0025L', '"postrider"',
        format('SELECT \0025L::jsonb', "postrider".describe_setup()));
END
$body$;

-- The saved feeds of the tables that exist. A table that was renamed since is found by its trigger,
-- if only one table with such a primary key is left over.
CREATE OR REPLACE FUNCTION "postrider".list_saved_feeds() RETURNS SETOF "postrider".table_feed
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    WITH named AS (SELECT (SELECT c.oid FROM pg_class AS c, parse_ident(f->>'source') AS n
                WHERE c.relname = n[2]::name AND c.relnamespace = to_regnamespace(quote_ident(n[1]))
            ) AS source, f
        FROM jsonb_array_elements("postrider".saved_setup()->'table_feeds') AS f
    ), found AS (SELECT n.f, coalesce(n.source, (SELECT min(i.indrelid) FROM pg_index AS i
            WHERE i.indisprimary AND NOT EXISTS (SELECT FROM named WHERE source = i.indrelid)
                AND i.indrelid IN (SELECT g.tgrelid FROM pg_trigger AS g
                    JOIN pg_proc AS p ON p.oid = g.tgfoid AND g.tgparentid = 0
                    WHERE p.pronamespace = to_regnamespace('"postrider"')
                        AND p.proname IN ('append_changes', 'append_changes_in_session'))
                AND n.f->'primary_key' = (SELECT jsonb_agg(a.attname ORDER BY k.n)
                    FROM unnest(i.indkey) WITH ORDINALITY AS k (attnum, n)
                    JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = k.attnum)
            HAVING count(*) = 1)) AS source
        FROM named AS n)
    SELECT t.* FROM found AS n, jsonb_populate_record(NULL::"postrider".table_feed,
        n.f || jsonb_build_object('source', n.source)) AS t
    WHERE (SELECT count(*) FROM found AS o WHERE o.source = n.source) = 1
$body$;

-- The feed of a table or of the table that it is a partition of, while the setup's rows are gone.
CREATE OR REPLACE FUNCTION "postrider".find_saved_feed(source regclass)
RETURNS SETOF "postrider".table_feed LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp
SET jit = off AS $body$
    SELECT t.* FROM "postrider".list_saved_feeds() AS t WHERE "postrider".is_emptied()
        AND (t.source = $1 OR t.source IN (SELECT a.relid FROM pg_partition_ancestors($1) AS a))
$body$;

-- Whether `allow` has turned off this protection of an outbox.
CREATE OR REPLACE FUNCTION "postrider".is_allowed(outbox text, what text) RETURNS boolean
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF "postrider".is_emptied() THEN
        RETURN ("postrider".saved_setup()->'allowances'
            @> jsonb_build_array(jsonb_build_object('outbox', outbox, 'what', what))) IS TRUE;
    END IF;
    RETURN EXISTS (SELECT FROM "postrider".allowance AS a
        WHERE a.outbox = is_allowed.outbox AND a.what = is_allowed.what);
END
$body$;

-- What `postrider init` repairs in a copy of a database, and after TRUNCATE: see src/repair.rs.
--
-- Invariant: a repair deletes no event. Where it cannot tell what was delivered, the feed delivers
-- it again. With nothing to repair, it changes no row and takes no lock that a writer would meet.

-- Lists the outboxes that the catalogue has. `payload` is NULL for an adopted table.
CREATE OR REPLACE FUNCTION "postrider".list_built_outboxes() RETURNS TABLE (outbox text, payload text)
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT n.name, (SELECT substr(y.typname, length('event_') + 1) FROM pg_class AS c
            JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attname = 'payload'
            JOIN pg_type AS y ON y.oid = a.atttypid AND y.typname IN ('event_bytea', 'event_json')
            WHERE c.relnamespace = t.relnamespace AND c.relname = n.name AND c.relkind = 'p')
    FROM pg_class AS t, substring(t.relname::text FROM '^(.*)_tick_lock$') AS n (name)
    WHERE t.relnamespace = to_regnamespace('"postrider"') AND n.name IS NOT NULL
        AND "postrider".is_trusted_role(t.relowner, '{}')
$body$;

-- Writes the rows of the setup again. `partitions` is for outboxes without a saved number. Each
-- outbox gets a new identity, because its numbers may repeat those of another database.
CREATE OR REPLACE FUNCTION "postrider".refill_setup(partitions integer) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    saved pg_catalog.jsonb := "postrider".saved_setup();
BEGIN
    INSERT INTO "postrider".compatibility
        SELECT * FROM jsonb_populate_recordset(NULL::"postrider".compatibility, saved->'compatibility')
        ON CONFLICT DO NOTHING;
    INSERT INTO "postrider".feed (outbox, payload)
        SELECT b.outbox, b.payload FROM "postrider".list_built_outboxes() AS b
        WHERE b.payload IS NOT NULL ON CONFLICT DO NOTHING;
    WITH adopted AS (
        SELECT a.* FROM jsonb_populate_recordset(NULL::"postrider".adopted, saved->'adopted') AS a
        WHERE to_regclass(format('\0025I.\0025I', 'postrider', a.outbox || '_tick')) IS NOT NULL
            AND a.outbox NOT IN (SELECT f.outbox FROM "postrider".feed AS f WHERE f.outbox IN (
                SELECT b.outbox FROM "postrider".list_built_outboxes() AS b WHERE b.payload <> ''))
    ), registered AS (
        INSERT INTO "postrider".feed (outbox, payload) SELECT a.outbox, 'bytea' FROM adopted AS a
        ON CONFLICT DO NOTHING)
    INSERT INTO "postrider".adopted SELECT * FROM adopted ON CONFLICT DO NOTHING;
    INSERT INTO "postrider".generation (outbox, number, partitions, after_stamp)
        SELECT f.outbox, 0,
            coalesce((saved->'partitions'->f.outbox)::integer, refill_setup.partitions), 0
        FROM "postrider".feed AS f ON CONFLICT DO NOTHING;
    INSERT INTO "postrider".table_feed SELECT t.* FROM "postrider".list_saved_feeds() AS t
        JOIN "postrider".feed AS f ON f.outbox = t.outbox ON CONFLICT DO NOTHING;
    INSERT INTO "postrider".allowance
        SELECT a.* FROM jsonb_populate_recordset(NULL::"postrider".allowance, saved->'allowances') AS a
        JOIN "postrider".feed AS f ON f.outbox = a.outbox
        UNION ALL
        SELECT 'session_text', NULL, t.source FROM "postrider".table_feed AS t
        WHERE saved->'session_text' \003F t.source::text
        ON CONFLICT DO NOTHING;
    INSERT INTO "postrider".serialised (feed, partition)
        SELECT s.key, generate_series(0, s.value::integer - 1)
        FROM jsonb_each(nullif(saved->'serialised', 'null')) AS s ON CONFLICT DO NOTHING;
END
$body$;

-- Records as ours the routines that this upgrade has replaced, and the grants that roles have.
CREATE OR REPLACE FUNCTION "postrider".refill_records() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    INSERT INTO "postrider".routine SELECT p.oid::regprocedure::text FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace('"postrider"') AND (age(p.xmin) <= 0
                    AND p.ctid <> ALL (current_setting('postrider.rows_before')::tid[])
                -- An upgrade keeps the function behind an adopted table's view.
                OR p.oid IN (SELECT to_regprocedure(format('\0025I.\0025I(anyelement)', 'postrider',
                    a.outbox || '_row')) FROM "postrider".adopted AS a))
            AND ("postrider".is_trusted_role(p.proowner, '{}') OR p.proowner IN (
                SELECT c.relowner FROM "postrider".adopted AS a JOIN pg_class AS c
                    ON c.oid = format('\0025I.\0025I', 'postrider', a.outbox || '_tick')::regclass))
        ON CONFLICT DO NOTHING;
    PERFORM "postrider".record_held_parts(
        '{writer,inserter,emitter,reader,relay,documents,inbox}');
END
$body$;

-- Records the parts whose privileges a role has in full. So it gains only future objects.
CREATE OR REPLACE FUNCTION "postrider".record_held_parts(parts text[]) RETURNS void
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp SET jit = off AS $body$
    WITH needed AS MATERIALIZED (
        SELECT n.part, m[2] AS kind, split_part(m[1], ' (', 1) AS privileges, o.acls
        FROM unnest(parts) AS n (part), "postrider".privileges_of(n.part) AS p,
            regexp_match(p, '^([A-Za-z_,() ]+\003F) ON (FUNCTION|TABLE|SEQUENCE) (.*)$') AS m,
            -- What is new does not count: nobody has privileges on it yet.
            LATERAL (SELECT f.proacl FROM pg_proc AS f WHERE f.proacl IS NOT NULL
                    AND f.oid = CASE m[2] WHEN 'FUNCTION' THEN to_regprocedure(m[3]) END
                UNION ALL
                SELECT c.relacl || ARRAY(SELECT unnest(a.attacl) FROM pg_attribute AS a
                    WHERE a.attrelid = c.oid AND n.part = 'inserter')
                FROM pg_class AS c WHERE (c.relacl IS NOT NULL OR age(c.xmin) > 0)
                    AND c.oid = CASE WHEN m[2] <> 'FUNCTION' THEN to_regclass(m[3]) END
            ) AS o (acls)
    ), held AS (
        SELECT r.rolname::text AS role, n.part FROM pg_namespace AS s, aclexplode(s.nspacl) AS a,
            pg_roles AS r, needed AS n, string_to_table(n.privileges, ', ') AS privilege
        WHERE s.oid = to_regnamespace('"postrider"') AND r.oid = a.grantee
            AND NOT "postrider".is_trusted_role(r.oid, '{}')
        GROUP BY 1, 2
        HAVING (n.part <> 'inserter' OR bool_or(n.kind = 'TABLE')) AND bool_and(EXISTS (
            SELECT FROM unnest(n.acls) AS o (acl), aclexplode(ARRAY[o.acl]) AS e
            WHERE e.grantee = r.oid AND e.privilege_type = privilege)))
    INSERT INTO "postrider".role_grant (role, part, let_in) SELECT h.role, h.part, false FROM held AS h
    WHERE h.part <> 'reader' OR (h.role, 'relay') NOT IN (SELECT * FROM held)
    ON CONFLICT DO NOTHING
$body$;

-- Whether the privileges are PostgreSQL's defaults again, as after a restore with --no-acl.
CREATE OR REPLACE FUNCTION "postrider".has_lost_privileges() RETURNS boolean
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT has_function_privilege('public', '"postrider"' || '.apply_grants()', 'EXECUTE')
        OR EXISTS (SELECT FROM pg_namespace AS n, "postrider".role_grant AS g
            JOIN pg_roles AS r ON r.rolname = g.role
            WHERE n.oid = to_regnamespace('"postrider"') AND n.nspacl IS NULL)
$body$;

-- The grants whose role has no privilege here, because it was dropped or renamed.
CREATE OR REPLACE FUNCTION "postrider".list_orphaned_grants() RETURNS SETOF "postrider".role_grant
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT r.* FROM "postrider".role_grant AS r WHERE r.role NOT IN (
        SELECT pg_get_userbyid(a.grantee) FROM (
            SELECT p.pronamespace, p.proacl FROM pg_proc AS p
            UNION ALL SELECT c.relnamespace, c.relacl FROM pg_class AS c
        ) AS o (namespace, acl), aclexplode(o.acl) AS a
        WHERE o.namespace = to_regnamespace('"postrider"'))
$body$;

-- Starts a feed at the table's first row. The tick belongs to no cluster, so an anchor follows it.
CREATE OR REPLACE FUNCTION "postrider".restart_feed(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    ticks pg_catalog.text := format('\0025I.\0025I', 'postrider', outbox || '_tick');
BEGIN
    EXECUTE format('LOCK TABLE \0025I.\0025I, \00251$I.\00253$I IN SHARE UPDATE EXCLUSIVE MODE', 'postrider',
        outbox || '_tick_lock', outbox || '_prune_lock');
    EXECUTE format('WITH old AS (DELETE FROM \00251$s RETURNING stamp) INSERT INTO \00251$s'
        ' (stamp, seq_lo, seq_hi, floor, system, own, timeline, generation, anchor, snap)'
        ' SELECT greatest(max(stamp) + 1, $1), 0, 0, 0, 0, pg_current_xact_id(), 0, 0, false,'
        ' pg_current_snapshot() FROM old', ticks)
        USING (extract(epoch FROM clock_timestamp()) * 1000)::bigint << 16;
    IF ("postrider".find_numbering(outbox)).xid IS NULL THEN
        EXECUTE format('DELETE FROM \0025I.\0025I', 'postrider', outbox || '_candidate');
    END IF;
    UPDATE "postrider".checkpoint AS c SET position = decode(repeat('00', 16), 'hex')
        WHERE c.outbox = restart_feed.outbox AND c.partition <> 'wal' AND NOT c.ended;
    -- A relay that is still running must read its checkpoints again.
    UPDATE "postrider".lease AS l SET released = true WHERE l.outbox = restart_feed.outbox;
END
$body$;

-- Gives all events of an adopted table new ids, if their ids are made from numbers. Call it when
-- those numbers have started again, because receivers would drop the new events as duplicates.
-- Unlike adopt_table, it does not approve a trigger that was added to the table.
CREATE OR REPLACE FUNCTION "postrider".renew_event_ids(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    a      "postrider".adopted\0025ROWTYPE;
    target pg_catalog.regclass := ("postrider".find_adopted(outbox)).source;
BEGIN
    SELECT k.* INTO a FROM "postrider".adopted AS k JOIN pg_attribute AS c ON c.attrelid = target
        AND c.attname = coalesce("postrider".translate_mapping(k)->>'id', 'id')::name
        AND c.atttypid IN ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype)
    WHERE k.outbox = renew_event_ids.outbox AND to_regclass(k.source) = c.attrelid;
    IF FOUND THEN
        DELETE FROM "postrider".id_mark AS m WHERE m.outbox = a.outbox;
        -- The view has the identity in its text.
        UPDATE "postrider".feed AS f SET identity = DEFAULT WHERE f.outbox = a.outbox;
        PERFORM "postrider".adopt_table(target, "postrider".translate_mapping(a), a.columns, a.outbox);
        -- The log's reader must know which rows are older: their numbers may repeat.
        UPDATE "postrider".adopted AS k SET hooks = a.hooks, memberships = k.memberships
                || jsonb_build_object('id_sequence', "postrider".describe_id_sequence(a.outbox),
                    'ids_renewed_ms', (extract(epoch FROM clock_timestamp()) * 1000)::bigint)
            WHERE k.outbox = a.outbox;
    END IF;
END
$body$;

-- Repairs an adopted table without transaction ids whose sequence is behind. Returns what it did.
-- NULL if old rows stand beside new ones behind the head: a person must choose to repeat them.
CREATE OR REPLACE FUNCTION "postrider".repair_plain_numbers(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    n       pg_catalog.record := "postrider".find_numbering(outbox);
    p       pg_catalog.record;
    top     bigint;
    has_old boolean;
    is_used boolean;
BEGIN
    EXECUTE format('LOCK TABLE \0025I.\0025I, \0025s IN SHARE ROW EXCLUSIVE MODE', 'postrider',
        outbox || '_tick_lock', n.source);
    EXECUTE format('SELECT t.seq_hi, t.own, t.xmin = t.own::xid AS is_own FROM \0025I.\0025I AS t'
        ' ORDER BY t.stamp DESC LIMIT 1', 'postrider', outbox || '_tick') INTO STRICT p;
    EXECUTE format('SELECT (SELECT max(o.\00252$s) FROM \00251$s AS o), EXISTS (SELECT FROM \00251$s AS o'
        ' WHERE NOT \00253$I.is_newer_version(o.xmin, $1))', n.source, n.seq, 'postrider')
        INTO top, has_old USING p.own;
    is_used := pg_sequence_last_value(n.sequence) IS NOT NULL;
    IF is_used AND p.is_own AND has_old THEN
        RETURN NULL;
    END IF;
    PERFORM setval(n.sequence, greatest(top, pg_sequence_last_value(n.sequence),
        CASE WHEN NOT is_used THEN p.seq_hi END, 1));
    IF NOT is_used AND "postrider".find_problem(outbox) IS NULL THEN
        RETURN format('moved sequence \0025s past the numbers that were used', n.sequence);
    END IF;
    PERFORM "postrider".restart_feed(outbox);
    PERFORM "postrider".renew_event_ids(outbox);
    RETURN format('numbers of \0025s were used twice, so all its rows will be delivered', n.source);
END
$body$;

CREATE OR REPLACE FUNCTION "postrider".find_problem(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    problem pg_catalog.text;
BEGIN
    EXECUTE format('SELECT \0025I.\0025I()', 'postrider', outbox || '_problem') INTO problem;
    RETURN problem;
END
$body$;

-- Repairs the numbers of an outbox, and returns what it did. Writers wait meanwhile, and for at
-- most 500 ms before. It leaves alone a table that is unsafe to use, which status reports.
CREATE OR REPLACE FUNCTION "postrider".repair_numbers(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    n       pg_catalog.record;
    problem pg_catalog.text;
    moved   bigint;
    is_used boolean;
BEGIN
    n := "postrider".find_numbering(outbox);
    IF n.xid = 'xid' AND (pg_sequence_last_value(n.sequence) IS NULL OR pg_sequence_last_value(
        to_regclass(format('\0025I.\0025I', 'postrider', outbox || '_segment'))) IS NULL)
    THEN
        PERFORM "postrider".resume_sequences(outbox);
    END IF;
    problem := "postrider".find_problem(outbox);
    IF (problem ~ 'was reset' OR problem ~ 'reads no further'
        AND pg_sequence_last_value(n.sequence) IS NULL) IS NOT TRUE
    THEN
        RETURN NULL;
    END IF;
    PERFORM set_config('lock_timeout', '500ms', true);
    PERFORM "postrider".check_table_trust(n.source, ARRAY[a.trusted_owner], false)
        FROM "postrider".adopted AS a WHERE a.outbox = repair_numbers.outbox;
    IF n.xid IS NULL THEN
        RETURN "postrider".repair_plain_numbers(outbox);
    END IF;
    moved := "postrider".renumber(outbox);
    EXECUTE format('SELECT EXISTS (SELECT FROM \0025s)', n.source) INTO is_used;
    IF moved > 0 OR NOT is_used THEN
        PERFORM "postrider".renew_event_ids(outbox);
    END IF;
    RETURN format('moved sequence \0025s past the numbers that were used; events with new numbers: \0025s',
        n.sequence, moved);
EXCEPTION WHEN SQLSTATE 'PR010' OR insufficient_privilege OR undefined_table OR invalid_schema_name
THEN
    RETURN NULL;
END
$body$;

-- Whether an adopted table's ids were set back. Leaves alone a table that is unsafe to use.
CREATE OR REPLACE FUNCTION "postrider".needs_new_ids(outbox text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM "postrider".check_table_trust(("postrider".find_adopted(a.outbox)).source,
            ARRAY[a.trusted_owner], false)
        FROM "postrider".adopted AS a WHERE a.outbox = needs_new_ids.outbox;
    RETURN "postrider".find_reused_ids(outbox) IS NOT NULL;
EXCEPTION WHEN insufficient_privilege THEN
    RETURN false;
END
$body$;

-- Starts the feeds that have no tick, and returns their names.
CREATE OR REPLACE FUNCTION "postrider".restart_emptied_feeds() RETURNS SETOF text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    name      pg_catalog.text;
    has_ticks boolean;
BEGIN
    FOR name IN SELECT f.outbox FROM "postrider".feed AS f JOIN pg_class AS c
            ON c.oid = to_regclass(format('\0025I.\0025I', 'postrider', f.outbox || '_tick'))
        WHERE has_table_privilege(c.oid, 'INSERT') ORDER BY 1
    LOOP
        EXECUTE format('SELECT EXISTS (SELECT FROM \0025I.\0025I)', 'postrider', name || '_tick')
            INTO has_ticks;
        CONTINUE WHEN has_ticks;
        PERFORM "postrider".restart_feed(name);
        PERFORM "postrider".renew_event_ids(name);
        RETURN NEXT name;
    END LOOP;
END
$body$;

-- Repairs what copies and TRUNCATE break, once the setup has its rows. Returns a sentence for each
-- repair.
CREATE OR REPLACE FUNCTION "postrider".repair(outbox text) RETURNS SETOF text
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    done pg_catalog.text;
BEGIN
    done := CASE WHEN "postrider".has_lost_privileges()
        THEN 'took Postrider''s functions from PUBLIC, and gave the roles their privileges again'
        WHEN EXISTS (SELECT FROM "postrider".list_orphaned_grants())
        THEN 'updated the grants of roles that were renamed or dropped' END;
    IF done IS NOT NULL THEN
        LOCK TABLE "postrider".migration IN SHARE UPDATE EXCLUSIVE MODE;
        PERFORM "postrider".apply_grants();
        RETURN NEXT done;
    END IF;
    RETURN QUERY SELECT format('started the feed of outbox "\0025s" at its first event', name)
        FROM "postrider".restart_emptied_feeds() AS name;
    RETURN QUERY SELECT r FROM "postrider".repair_numbers(outbox) AS r WHERE r IS NOT NULL;
    IF "postrider".find_id_problem(outbox) IS NOT NULL OR "postrider".needs_new_ids(outbox) THEN
        PERFORM "postrider".renew_event_ids(outbox);
        RETURN NEXT format('gave the events of outbox "\0025s" new ids', outbox);
    END IF;
    IF "postrider".resume_shared_sequences() THEN
        RETURN NEXT 'moved the sequences of dead letters and documents past their rows';
    END IF;
    PERFORM "postrider".save_setup();
END
$body$;

-- Gives the outboxes of earlier versions their default segment and their trigger. It tries each for
-- 25 ms, so that no writer waits for longer; a relay or the next init tries again.
CREATE OR REPLACE FUNCTION "postrider".renew_default_segments() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET lock_timeout = '25ms' AS $body$
DECLARE
    name pg_catalog.text;
BEGIN
    FOR name IN SELECT f.outbox FROM "postrider".feed AS f
        JOIN pg_class AS c ON c.oid = to_regclass(format('\0025I.\0025I', 'postrider', f.outbox))
        JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attname = 'segment'
        JOIN pg_attrdef AS d ON d.adrelid = c.oid AND d.adnum = a.attnum
        WHERE c.relkind = 'p' AND pg_has_role(c.relowner, 'USAGE')
            AND d.adbin::text NOT LIKE '\0025COALESCE\0025'
    LOOP
        BEGIN
            PERFORM "postrider".set_default_segment(name);
            PERFORM "postrider".watch_keys(name);
        EXCEPTION WHEN lock_not_available THEN
            NULL;
        END;
    END LOOP;
END
$body$;

-- Lets a relay do that after a migration tool's upgrade. In the tool's transaction, the lock would
-- stop all appends until the commit.
CREATE OR REPLACE FUNCTION "postrider".finish_upgrade() RETURNS void
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT "postrider".limit_idle_time(interval '5 seconds');
    SELECT "postrider".renew_default_segments()
$body$;

-- The inbox for applications in any language. src/inbox.rs writes the same rows.
--
-- These functions run with the caller's rights, so policies on the table apply.

-- Records that `consumer` handles the event, and returns whether this is the first time. Call it in
-- the handler's transaction. It waits for another open transaction that has recorded the same id.
--
-- Errors: invalid_parameter_value (22023) without an id, or unless `consumer` has 1 to 255 bytes.
CREATE OR REPLACE FUNCTION "postrider".first_time(consumer text, id uuid) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF id IS NULL OR (octet_length(consumer) BETWEEN 1 AND 255) IS NOT TRUE THEN
        RAISE EXCEPTION 'pass a consumer of 1 to 255 bytes, and the event''s id as a UUID'
            ' [inbox.invalid]' USING ERRCODE = 'invalid_parameter_value';
    END IF;
    INSERT INTO "postrider".inbox (consumer, id) VALUES (consumer, id) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END
$body$;

-- The same for an id as text.
CREATE OR REPLACE FUNCTION "postrider".first_time(consumer text, id text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN "postrider".first_time(consumer,
        substring(id COLLATE "C" FROM '^[0-9A-Fa-f]{4}(\003F\003A-\003F[0-9A-Fa-f]{4}){7}$')::uuid);
END
$body$;

-- Deletes up to `max` of a consumer's ids that are older than `older_than`, and returns how many.
-- An event that arrives again after that is handled again.
--
-- Errors: invalid_parameter_value (22023) for a NULL, a negative age, or a `max` below 1.
CREATE OR REPLACE FUNCTION "postrider".prune_inbox(
    consumer text, older_than interval DEFAULT '14 days', max bigint DEFAULT 10000
) RETURNS bigint LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    before  pg_catalog.timestamptz := clock_timestamp() - older_than;
    deleted bigint;
BEGIN
    IF (consumer <> '' AND older_than >= interval '0' AND max > 0) IS NOT TRUE THEN
        RAISE EXCEPTION 'pass a consumer, an age that is not negative, and a limit of at least 1'
            ' [inbox.invalid]' USING ERRCODE = 'invalid_parameter_value';
    END IF;
    DELETE FROM "postrider".inbox AS i WHERE (i.consumer, i.id) IN (
        SELECT o.consumer, o.id FROM "postrider".inbox AS o
        WHERE o.consumer = prune_inbox.consumer AND o.seen_at < before
        ORDER BY o.seen_at LIMIT max);
    GET DIAGNOSTICS deleted = ROW_COUNT;
    RETURN deleted;
END
$body$;

-- Returns the cursor that `consumer` has saved for the HTTP feed, or an empty text.
CREATE OR REPLACE FUNCTION "postrider".read_inbox_cursor(consumer text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN coalesce((SELECT c.feed_cursor FROM "postrider".inbox_cursor AS c
        WHERE c.consumer = read_inbox_cursor.consumer), '');
END
$body$;

-- Saves the cursor of `consumer`, unless another reader has moved it from `previous`. Returns
-- whether it did. Call it first in the handler's transaction, so that other readers wait for that.
CREATE OR REPLACE FUNCTION "postrider".save_inbox_cursor(consumer text, next text, previous text)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    INSERT INTO "postrider".inbox_cursor AS c VALUES (consumer, save_inbox_cursor.next)
        ON CONFLICT ON CONSTRAINT inbox_cursor_of_a_consumer
        DO UPDATE SET feed_cursor = excluded.feed_cursor WHERE c.feed_cursor = previous;
    RETURN FOUND;
END
$body$;

-- What a fleet asks of a sleeping member, in one statement.
--
-- Invariant: it writes nothing, and where it cannot tell, there is work.

-- Whether tick has anything to do. Asking tick itself covers late commits, copies and adopted
-- tables. It runs read-only, and with this interval it stops before it would wait for a writer.
CREATE OR REPLACE FUNCTION "postrider".needs_tick(name text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    needed boolean;
BEGIN
    PERFORM set_config('transaction_read_only', 'on', true);
    EXECUTE format('SELECT outcome <> ''quiet'' OR wait_ms > 0 FROM \0025I.\0025I(2147483647)',
        'postrider', name || '_tick') INTO needed;
    RETURN needed;
EXCEPTION WHEN read_only_sql_transaction THEN
    RETURN true;
END
$body$;

-- Whether retention could delete anything. The cheap checks spare an idle outbox the dear ones.
CREATE OR REPLACE FUNCTION "postrider".can_prune(name text, keep_ms bigint) RETURNS boolean
LANGUAGE plpgsql VOLATILE STRICT SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    oldest pg_catalog.record;
    can    boolean := false;
BEGIN
    EXECUTE format('SELECT stamp, seq_hi, lead(stamp) OVER (ORDER BY stamp) AS next'
        ' FROM \0025I.\0025I ORDER BY stamp LIMIT 1', 'postrider', name || '_tick') INTO oldest;
    IF oldest.next >> 16 <= extract(epoch FROM clock_timestamp()) * 1000 - keep_ms THEN
        EXECUTE format('SELECT stamp > $2 FROM \0025I.\0025I($1)', 'postrider', name || '_forgettable')
            INTO can USING keep_ms, oldest.stamp;
    END IF;
    IF NOT can AND oldest.seq_hi > 0 THEN
        EXECUTE format('SELECT events > 0 FROM \0025I.\0025I($1)', 'postrider', name || '_prunable')
            INTO can USING keep_ms;
    END IF;
    RETURN can OR "postrider".has_expired_documents();
END
$body$;

-- The work for a relay with these sinks. `consumers` and `partitions` are pairs. A checkpoint must
-- equal the head: relays move those of quiet partitions too, and one beyond it needs a relay.
CREATE OR REPLACE FUNCTION "postrider".find_work(
    name text, sinks text[], keep_ms bigint, OUT consumers text[], OUT partitions text[],
    OUT due_ms bigint, OUT can_prune boolean, OUT parked bigint, OUT history bigint, OUT entry text
) LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off
SET jit = off SET lock_timeout = '2s' AS $body$
DECLARE
    head pg_catalog.bytea;
    gen  integer;
BEGIN
    IF pg_is_in_recovery() THEN
        RETURN;
    END IF;
    SELECT g.number INTO STRICT gen FROM "postrider".generation AS g
        WHERE g.outbox = name ORDER BY g.number DESC LIMIT 1;
    -- In the order in which an event moves, so that none slips between two of the reads.
    IF NOT EXISTS (SELECT FROM "postrider".adopted AS a WHERE a.outbox = name) THEN
        EXECUTE format('SELECT ceil(extract(epoch FROM min(not_before) - clock_timestamp()) * 1000)'
            ' FROM \0025I.\0025I', 'postrider', "postrider".find_own_relation(name || '_later'))
            INTO due_ms;
    END IF;
    IF NOT "postrider".needs_tick(name) THEN
        EXECUTE format('SELECT int8send(stamp) || int8send(seq_hi) FROM \0025I.\0025I'
            ' ORDER BY stamp DESC LIMIT 1', 'postrider', name || '_tick') INTO head;
    END IF;
    SELECT coalesce(array_agg(w.sink), '{}'), coalesce(array_agg(w.partition), '{}')
    INTO consumers, partitions FROM (
        SELECT s.sink, i || '/' || g.partitions AS partition
        FROM unnest(sinks) AS s (sink) CROSS JOIN "postrider".generation AS g
        CROSS JOIN LATERAL generate_series(0, g.partitions - 1) AS i
        LEFT JOIN "postrider".checkpoint AS c ON c.outbox = name AND c.consumer = s.sink
            AND c.partition = i || '/' || g.partitions
        WHERE g.outbox = name AND c.ended IS NOT TRUE AND (g.number = 0 OR c.position IS NOT NULL)
            AND (g.number = gen AND c.position = head) IS NOT TRUE
        UNION
        SELECT d.consumer, d.partition FROM "postrider".dead_letter AS d
        WHERE d.outbox = name AND d.consumer = ANY (sinks) AND d.state <> 'skipped'
        GROUP BY d.consumer, d.partition, d.key
        -- A key's letters are released up to its first parked one.
        HAVING min(d.number) FILTER (WHERE d.state <> 'parked' AND d.malformed IS NULL)
            < coalesce(min(d.number) FILTER (WHERE d.state = 'parked'), 9223372036854775807)) AS w;
    can_prune := "postrider".can_prune(name, keep_ms) IS TRUE;
    SELECT count(*) INTO parked FROM (SELECT FROM "postrider".dead_letter AS d
        WHERE d.outbox = name AND d.consumer = ANY (sinks) AND d.state IN ('parked', 'waiting')
        LIMIT 10000) AS d;
    SELECT h.number, h.entry INTO history, entry FROM "postrider".history AS h
        WHERE h.outbox = name ORDER BY h.number DESC LIMIT 1;
END
$body$;

-- Emptying a test database.
--
-- Invariant: only the database's name permits it. An argument would follow the tests to the wrong
-- server, and a stored mark would follow a dump there.

-- Deletes the schema's events, given ids, dead letters and inbox entries, and returns the number of
-- events. Adopted tables keep their rows. Call it as the schema's owner. Relays may keep running.
--
-- Errors: object_not_in_prerequisite_state (55000) unless the database's name has the word test,
-- tests, testing or testdb.
CREATE OR REPLACE FUNCTION "postrider".reset_for_tests() RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    name    pg_catalog.text;
    deleted bigint;
    total   bigint := 0;
BEGIN
    IF current_database() !~* '(^|[-_. 0-9])test(s|ing|db)\003F([-_. 0-9]|$)' THEN
        RAISE EXCEPTION 'nothing was deleted, because "\0025" is not named as a test database; run the'
            ' tests on one with a name such as shop_test [reset.refused]', current_database()
            USING ERRCODE = 'object_not_in_prerequisite_state';
    END IF;
    -- Unlike TRUNCATE, this waits for no reader. Sequences and ticks go on, so checkpoints hold.
    FOR name IN SELECT o.outbox FROM "postrider".list_built_outboxes() AS o
        WHERE o.payload IS NOT NULL ORDER BY 1
    LOOP
        -- First, so that a move under way leaves no event behind.
        EXECUTE format('DELETE FROM \0025I.\0025I', 'postrider',
            "postrider".find_own_relation(name || '_later'));
        GET DIAGNOSTICS deleted = ROW_COUNT;
        total := total + deleted;
        EXECUTE format('DELETE FROM \0025I.\0025I', 'postrider', name);
        GET DIAGNOSTICS deleted = ROW_COUNT;
        total := total + deleted;
        EXECUTE format('DELETE FROM \0025I.\0025I', 'postrider', name || '_given');
    END LOOP;
    DELETE FROM "postrider".dead_letter;
    DELETE FROM "postrider".inbox;
    DELETE FROM "postrider".inbox_cursor;
    -- A running relay loses its leases, and with them the events that it has read.
    UPDATE "postrider".lease SET epoch = epoch + 1;
    RETURN total;
END
$body$;

DO $do$ BEGIN PERFORM set_config('role', current_setting('postrider.role'), true); END $do$;
INSERT INTO "postrider".migration (part, version) VALUES ('', 22);
DO $do$ BEGIN PERFORM "postrider".renew_adopted(); END $do$;

$postrider_step$, pg_catalog.chr(13), ''));
END IF;
EXECUTE pg_catalog.unistr(pg_catalog.replace($postrider_step$
SELECT NOT EXISTS (
    SELECT FROM "postrider".migration WHERE part = 'outbox' AND version >= 22
    UNION ALL SELECT FROM "postrider".adopted WHERE outbox = 'outbox')
$postrider_step$, pg_catalog.chr(13), '')) INTO is_due;
IF is_due THEN
EXECUTE pg_catalog.unistr(pg_catalog.replace($postrider_step$
DO $do$ BEGIN
    PERFORM set_config('role', pg_get_userbyid(c.relowner), true) FROM pg_class AS c
    WHERE c.relnamespace = to_regnamespace('"postrider"') AND c.relname = 'outbox';
END $do$;
-- The feed of one outbox: making ticks and reading between them. Placeholders are those of
-- migrations/0001_outbox.sql. Adopted tables use this file as a template.
--
-- With row_security off, the server raises an error where a policy would hide rows. An adopted
-- table may have a policy that shows all rows, so its functions have it on and call NAME_check.

-- Cuts the feed where it stands now, if anything may have come since the newest tick.
--
-- Takes the tick lock (one tick at a time) and nothing that a writer would wait for. It must not
-- have a transaction id before its last statement: each number below is read in a statement of its
-- own, in this order, and `own` is drawn after all of them, so that every transaction that had
-- drawn a seq up to seq_hi has a smaller id than `own`.
--
-- outcome: 'made' a tick; 'quiet', nothing may have come; 'early', something may have, and the next
-- tick is due in wait_ms; 'busy', another session makes one at this moment.
CREATE OR REPLACE FUNCTION "postrider"."outbox_tick"(
    min_interval_ms integer DEFAULT 20,
    OUT newest bigint, OUT outcome text, OUT wait_ms integer
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
DECLARE
    p        "postrider"."outbox_tick"\0025ROWTYPE;
    seq_lo   bigint;
    seq_hi   bigint;
    snap     pg_catalog.pg_snapshot;
    system   bigint;
    timeline integer;
    now_ms   bigint;
    gen      integer;
    settled  boolean := false;
    idle     boolean;
    copied   boolean;
    written  pg_catalog.xid;
    writers  pg_catalog.text[];
    holder   integer;
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE EXCEPTION 'tick cannot run on a standby'
            USING ERRCODE = 'read_only_sql_transaction', HINT = 'Call tick on the primary.';
    END IF;
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'tick needs a READ COMMITTED transaction, but this one is \0025',
            upper(current_setting('transaction_isolation'))
            USING ERRCODE = 'invalid_transaction_state', HINT = 'Call tick in a separate'
                ' transaction.';
    END IF;
    IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
        RAISE EXCEPTION 'tick was called after a write in the same transaction'
            USING ERRCODE = 'invalid_transaction_state', HINT = 'Call tick in a separate'
                ' transaction.';
    END IF;
    -- Adopted tables prepare a tick here.
    -- Adopted tables check their name here.
    wait_ms := 0;
    IF EXISTS (SELECT FROM "postrider".rewind AS w WHERE w.outbox = 'outbox') THEN
        IF "postrider".apply_rewinds('outbox') THEN
            -- After a write, this transaction can't make a tick.
            SELECT 'busy', max(t.stamp) INTO outcome, newest FROM "postrider"."outbox_tick" AS t;
            RETURN;
        END IF;
    END IF;
    SELECT * INTO STRICT p FROM "postrider"."outbox_tick" ORDER BY stamp DESC LIMIT 1;
    newest := p.stamp;
    IF coalesce(pg_sequence_last_value('"postrider"."outbox_seq"'::regclass), 0) < p.seq_hi
        AND NOT "postrider"."outbox_copied"(p, false)
    THEN
        PERFORM "postrider"."outbox_audit"(p);
    END IF;
    IF NOT "postrider"."outbox_due"(p) AND NOT "postrider"."outbox_copied"(p, false) THEN
        -- Adopted tables follow their columns here.
        outcome := 'quiet';
        RETURN;
    END IF;
    IF NOT "postrider".try_lock('outbox' || '_tick_lock') THEN
        outcome := 'busy';
        RETURN;
    END IF;
    -- Whoever held the lock has committed a tick since.
    SELECT * INTO STRICT p FROM "postrider"."outbox_tick" ORDER BY stamp DESC LIMIT 1;
    newest := p.stamp;
    now_ms := floor(extract(epoch FROM clock_timestamp()) * 1000);
    IF now_ms >= p.stamp >> 16 AND now_ms < (p.stamp >> 16) + min_interval_ms THEN
        outcome := 'early';
        wait_ms := (p.stamp >> 16) + min_interval_ms - now_ms;
        RETURN;
    END IF;
    -- A busy outbox skips the look at all segments. No sequence gives 1,000 numbers a millisecond,
    -- so one that was restarted this recently is still below the tick.
    idle := now_ms - (p.stamp >> 16) NOT BETWEEN 0 AND least(1000, p.seq_hi / 1000 - 1);
    copied := "postrider"."outbox_copied"(p, idle);
    IF copied THEN
        PERFORM "postrider".prepare_copy('outbox');
    END IF;
    IF idle OR copied THEN
        PERFORM "postrider"."outbox_audit"(p);
    END IF;
    IF current_setting('synchronous_commit') = 'off' THEN
        -- A record must not be handed out at a position that a crash takes back.
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    SELECT max(number) INTO gen FROM "postrider".generation WHERE outbox = 'outbox';
    system := "postrider".read_system_id();
    timeline := concat('x', "postrider".read_timeline())::bit(32)::integer;
    IF copied OR system <> p.system THEN
        -- A copy or another cluster: the ids of the rows mean nothing here. Once no writer is
        -- open, all of them are settled, and the new tick takes in whatever the last one had not.
        -- New writers queue behind a request for the lock. So first wait without one, for about
        -- 500 ms, until those that are open now have ended. They hold a lock on the sequence, and
        -- have an id. This only spares the others a wait; the cut relies on the lock alone.
        FOR attempt IN REVERSE 20..0 LOOP
            SELECT array_agg(w.name), min(w.pid) INTO writers, holder FROM (
                SELECT l.virtualtransaction AS name, min(l.pid) AS pid FROM pg_locks AS l
                LEFT JOIN pg_database AS d ON d.oid = l.database
                WHERE l.granted AND (writers IS NULL OR l.virtualtransaction = ANY (writers))
                GROUP BY l.virtualtransaction
                HAVING bool_or(l.locktype = 'transactionid') AND bool_or(
                    d.datname = current_database() AND l.relation = '"postrider"."outbox_seq"'::regclass
                        AND l.mode = 'RowExclusiveLock')) AS w;
            EXIT WHEN writers IS NULL;
            IF attempt = 0 THEN
                RAISE EXCEPTION 'the first tick after a restore is blocked by an open'
                    ' transaction: \0025',
                    "postrider".describe_holder(holder) USING ERRCODE = 'lock_not_available';
            END IF;
            PERFORM pg_sleep(0.025);
        END LOOP;
        -- SHARE waits for open writers and draws no transaction id.
        PERFORM set_config('lock_timeout', '500ms', true);
        LOCK TABLE "postrider"."outbox" IN SHARE MODE;
        PERFORM "postrider"."outbox_audit"(p);
        settled := true;
    END IF;
    seq_lo := coalesce(pg_sequence_last_value('"postrider"."outbox_seq"'::regclass), 0);
    snap := pg_current_snapshot();
    seq_hi := coalesce(pg_sequence_last_value('"postrider"."outbox_seq"'::regclass), 0);
    IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
        RAISE EXCEPTION 'internal error: tick got a transaction id before its snapshot'
            USING ERRCODE = 'internal_error';
    END IF;
    -- Never behind the tick before; the number within a millisecond overflows into the next one.
    newest := greatest(p.stamp + 1, now_ms << 16);
    INSERT INTO "postrider"."outbox_tick" AS t
        (stamp, seq_lo, seq_hi, floor, system, timeline, generation, anchor, snap, own)
    VALUES (newest, seq_lo, seq_hi, CASE WHEN settled THEN seq_hi ELSE p.floor END, system,
        timeline, gen, settled, snap, pg_current_xact_id())
    RETURNING t.xmin INTO written;
    IF written <> pg_current_xact_id()::xid THEN
        -- After a savepoint the row has a later id, which serves as well.
        UPDATE "postrider"."outbox_tick" AS t SET own = "postrider".widen_xid(written)
            WHERE t.stamp = newest;
    END IF;
    -- Adopted tables follow their columns here.
    -- Adopted tables note their rows here.
    outcome := 'made';
END
$body$;

-- Whether ids of another history may follow tick p: see routines/copies.sql. That is so if p was
-- copied, or if p is the first tick of a new outbox into which older ticks were loaded. `by_rows`
-- also finds rows that were loaded without ticks, by an id that no new row can have.
CREATE OR REPLACE FUNCTION "postrider"."outbox_copied"(p "postrider"."outbox_tick", by_rows boolean)
RETURNS boolean LANGUAGE plpgsql VOLATILE SET jit = off SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_sort = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    t     pg_catalog.record;
    later pg_catalog.xid;
    drawn bigint;
BEGIN
    FOR t IN SELECT n.xmin AS version, n.own FROM "postrider"."outbox_tick" AS n
        WHERE n.stamp <= p.stamp ORDER BY n.stamp DESC LIMIT 2
    LOOP
        IF t.version <> t.own::xid AND (later IS NULL OR later = t.version OR NOT p.anchor) THEN
            RETURN true;
        END IF;
        later := t.version;
    END LOOP;
    IF NOT by_rows THEN
        RETURN false;
    END IF;
    drawn := pg_sequence_last_value('"postrider"."outbox_seq"'::regclass);
    RETURN EXISTS (SELECT FROM (
            (SELECT l.xid FROM "postrider"."outbox" AS l
                WHERE l.seq > p.seq_hi AND l.seq <= drawn ORDER BY l.seq LIMIT 1000)
            UNION ALL
            (SELECT l.xid FROM "postrider"."outbox" AS l
                WHERE l.seq > p.seq_hi AND l.seq <= drawn ORDER BY l.seq DESC LIMIT 1)) AS l
        WHERE pg_visible_in_snapshot(l.xid, p.snap)
            OR NOT pg_visible_in_snapshot(l.xid, pg_current_snapshot()));
END
$body$;

-- Raises PR006 if numbers up to tick p are drawn a second time, as after RESTART IDENTITY. Either
-- the sequence is still below the tick, or the last row up to the tick has a later transaction.
-- Up to the floor a row's id may be of another cluster, so there its version must be later, too.
CREATE OR REPLACE FUNCTION "postrider"."outbox_audit"(p "postrider"."outbox_tick") RETURNS void
LANGUAGE plpgsql VOLATILE SET jit = off SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_sort = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    top   pg_catalog.record;
    since pg_catalog.xid := (SELECT t.xmin FROM "postrider"."outbox_tick" AS t
        WHERE t.stamp = p.stamp);
BEGIN
    IF since <> p.own::xid THEN
        IF "postrider".is_copy_misnumbered('outbox', p.seq_hi, since) THEN
            RAISE EXCEPTION USING ERRCODE = 'PR006', MESSAGE = format('the sequence of outbox'
                ' "\0025s" was reset below its rows when the database was copied, so the feed would'
                ' skip new rows; run `postrider init` as the outbox''s owner, then restart the'
                ' relay', 'outbox');
        END IF;
        RETURN;
    END IF;
    SELECT l.seq, l.xid INTO top FROM "postrider"."outbox" AS l
        WHERE l.seq <= p.seq_hi ORDER BY l.seq DESC LIMIT 1;
    IF coalesce(pg_sequence_last_value('"postrider"."outbox_seq"'::regclass), 0) < p.seq_hi
        OR FOUND AND top.xid > p.own AND NOT pg_visible_in_snapshot(top.xid, p.snap)
            AND (top.seq > p.floor OR pg_visible_in_snapshot(top.xid, pg_current_snapshot())
                AND "postrider".is_written_after('outbox', top.seq, p.system, p.own))
    THEN
        RAISE EXCEPTION USING ERRCODE = 'PR006', MESSAGE = format('the sequence of outbox "\00251$s"'
            ' was reset below \00252$s, so the feed would skip new rows; as its owner, run `postrider'
            ' init`, then restart the relay.'
            ' Without the program, run SELECT \00253$I.renumber(\00251$L)',
            'outbox', p.seq_hi, 'postrider');
    END IF;
END
$body$;

-- Says why the feed cannot read all rows, with the remedy; NULL if it finds nothing. For status.
CREATE OR REPLACE FUNCTION "postrider"."outbox_problem"() RETURNS text
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
DECLARE
    p     "postrider"."outbox_tick"\0025ROWTYPE;
    top   bigint;
    drawn bigint;
BEGIN
    BEGIN
        -- Adopted tables check row security here.
    EXCEPTION WHEN SQLSTATE 'PR010' OR undefined_table THEN
        -- Other checks report these, and the rows must not be read.
        RETURN NULL;
    END;
    -- Adopted tables check their name here.
    SELECT * INTO STRICT p FROM "postrider"."outbox_tick" AS t ORDER BY t.stamp DESC LIMIT 1;
    PERFORM "postrider"."outbox_audit"(p);
    IF "postrider".is_log_only('outbox') THEN
        RETURN coalesce("postrider".find_id_problem('outbox'),
            "postrider".find_reused_ids('outbox'));
    END IF;
    -- The rows first, so that a writer in between raises no alarm.
    SELECT max(l.seq) INTO top FROM "postrider"."outbox" AS l;
    drawn := coalesce(pg_sequence_last_value('"postrider"."outbox_seq"'::regclass), 0);
    IF top > drawn THEN
        RETURN format('outbox "\0025s" has rows up to number \0025s, but its sequence is at \0025s, and the'
            ' feed reads no further; ', 'outbox', top, drawn)
            || CASE WHEN ("postrider".find_numbering('outbox')).xid IS NULL
                THEN format('stop the writers and run SELECT setval(\0025L, \0025s)', '"postrider"."outbox_seq"',
                    top)
                ELSE format('run SELECT \0025I.renumber(\0025L)', 'postrider', 'outbox') END;
    END IF;
    RETURN "postrider".find_reused_ids('outbox');
EXCEPTION WHEN SQLSTATE 'PR006' OR SQLSTATE 'PR010' THEN
    RETURN SQLERRM;
END
$body$;

-- Estimates how many rows cannot be read until a person acts; 0 while no check finds anything.
-- Hidden rows are counted by the sequence, and those of a swapped table by the server's statistics:
-- reading that table could run a stranger's code.
CREATE OR REPLACE FUNCTION "postrider"."outbox_unaccounted"() RETURNS bigint
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
DECLARE
    p     "postrider"."outbox_tick"\0025ROWTYPE;
    drawn bigint;
BEGIN
    BEGIN
        -- Adopted tables check their name here.
    EXCEPTION WHEN SQLSTATE 'PR010' THEN
        RETURN (SELECT coalesce(pg_stat_get_live_tuples(to_regclass(a.source)), 0)
            FROM "postrider".adopted AS a WHERE a.outbox = 'outbox');
    END;
    SELECT * INTO STRICT p FROM "postrider"."outbox_tick" AS t ORDER BY t.stamp DESC LIMIT 1;
    drawn := coalesce(pg_sequence_last_value('"postrider"."outbox_seq"'::regclass), 0);
    BEGIN
        -- Adopted tables check row security here.
    EXCEPTION WHEN SQLSTATE 'PR010' THEN
        RETURN CASE WHEN "postrider".is_log_only('outbox') THEN 0
            ELSE greatest(drawn - p.seq_hi, 0) END;
    END;
    RETURN CASE WHEN "postrider"."outbox_problem"() IS NULL THEN 0
        ELSE "postrider".count_misnumbered('outbox', p.seq_hi, drawn, p.own) END;
END
$body$;

-- The transactions that were open when tick p was cut and had ended at the cut `later`: those in
-- its snapshot's list, and those that had an id already but lay beyond its end. (xmax is "latest
-- completed id + 1", not the next id to be drawn: leaving the second half out loses events.) Each
-- costs one look-up afterwards, and those still open cost nothing, however much they have written.
CREATE OR REPLACE FUNCTION "postrider"."outbox_ended"(p "postrider"."outbox_tick", later pg_snapshot)
RETURNS xid8[]
LANGUAGE plpgsql STABLE SET plan_cache_mode = force_generic_plan
SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT array_agg(e.x) FROM (
        SELECT x FROM pg_snapshot_xip(p.snap) AS x
        UNION ALL
        SELECT x::text::xid8 FROM generate_series(pg_snapshot_xmax(p.snap)::text::bigint,
            p.own::text::bigint - 1) AS x
    ) AS e (x) WHERE pg_visible_in_snapshot(e.x, later));
END
$body$;

-- Whether there may be something after tick p: the sequence has moved on, the partitions were
-- raised, the cluster is another one, or a transaction that was open at p has ended and has rows.
-- Open transactions cost nothing here: only ended ones are looked up, as pairs (xid, seq), which no
-- other index has: after a bulk load the planner believes that every row is of the transaction that
-- it looks for, and would find it by reading all of them.
CREATE OR REPLACE FUNCTION "postrider"."outbox_due"(p "postrider"."outbox_tick") RETURNS boolean
LANGUAGE plpgsql VOLATILE SET jit = off SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    ended pg_catalog.xid8[];
BEGIN
    -- Where events come all the time this is all that is asked.
    IF coalesce(pg_sequence_last_value('"postrider"."outbox_seq"'::regclass), 0) > p.seq_hi THEN
        RETURN true;
    END IF;
    IF (SELECT max(number) FROM "postrider".generation WHERE outbox = 'outbox') > p.generation
        OR "postrider".read_system_id() <> p.system
    THEN
        RETURN true;
    END IF;
    ended := "postrider"."outbox_ended"(p, pg_current_snapshot());
    -- The query below opens every segment, even if it has nothing to look up.
    IF ended IS NULL THEN
        RETURN false;
    END IF;
    -- The sub-select hides the array's length, for which the server would plan each call anew.
    RETURN EXISTS (SELECT FROM unnest((SELECT ended)) AS e (x)
        JOIN LATERAL (SELECT FROM "postrider"."outbox" o
            WHERE (o.xid, o.seq) > (e.x, p.floor) AND (o.xid, o.seq) <= (e.x, 9223372036854775807)
            ORDER BY o.xid, o.seq LIMIT 1) AS o ON true);
END
$body$;

-- The feed after a place, over as many ticks as fit. Takes no lock that a writer or another reader
-- would meet: every cut is a fixed snapshot, so nothing can appear behind the reader.
--
-- after_stamp and after_seq are the two halves of a position: (0, 0) is the start, (T << 16, 0) a
-- time. A row with an id is a record. A row without one, with a generation, opens a tick; its seq
-- is where the tick ends. The last row has neither, and is the place up to which this call has
-- read: where it equals where the tick ends, the tick is done.
--
-- Retention deletes ticks, oldest first, before it empties a segment of their records. So while the
-- tick that reading began at is still there at the end, nothing was missing in between. That look
-- must not be made in an older snapshot: TRUNCATE shows through those.
--
-- One call reads up to 1,000 ticks: thousands in a row can have no record at all, after a long
-- transaction that kept inserting, and each costs two queries.
--
-- Each row passes through one variable of the returned type, as a whole: column by column it cost
-- half as much again. The casts make the columns' types those of the variable; without them each
-- row would be converted.
--
-- Its queries are planned once in a session: left to itself the server plans them anew in each
-- call, for all segments, which costs as much as reading a tick. One plan must then fit segments of
-- any size, also those that were empty when it was made, so it may only go by the indexes.
CREATE OR REPLACE FUNCTION "postrider"."outbox_read"(
    after_stamp bigint, after_seq bigint, max_rows integer, max_bytes bigint
) RETURNS SETOF "postrider".feed_row LANGUAGE plpgsql VOLATILE SET jit = off
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off
 SET datestyle=ISO SET intervalstyle=postgres SET timezone=UTC SET extra_float_digits=1 SET bytea_output=hex
SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    r     "postrider".feed_row;
    p     "postrider"."outbox_tick"\0025ROWTYPE;
    t     "postrider"."outbox_tick"\0025ROWTYPE;
    ended pg_catalog.xid8[];
    ticks integer := 0;
    rows  integer := 0;
    bytes bigint := 0;
    place bigint;
    base  bigint;
    stamp bigint;
    seq   bigint;
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'reading the feed needs a READ COMMITTED transaction, but this one is \0025',
            upper(current_setting('transaction_isolation'))
            USING ERRCODE = 'invalid_transaction_state',
                HINT = 'Use READ COMMITTED. The feed does not need a stricter isolation level.';
    END IF;
    -- Adopted tables check row security here.
    IF row_security_active(format('\0025I.\0025I', 'postrider', 'outbox')) THEN
        RAISE EXCEPTION USING ERRCODE = 'PR010', MESSAGE = format('row security on one of'
            ' Postrider''s tables can hide rows from role \00251$I; give that role BYPASSRLS, or run'
            ' ALTER TABLE \00252$I.\00253$I DISABLE ROW LEVEL SECURITY', current_user, 'postrider',
            'outbox');
    END IF;
    p := "postrider"."outbox_place"(after_stamp, after_seq);
    base := p.stamp;
    place := after_seq;
    IF after_seq = 0 OR after_seq >= p.seq_hi AND after_stamp = p.stamp THEN
        -- At the end of a tick: the next one begins.
        place := 0;
    END IF;
    LOOP
        SELECT * INTO t FROM "postrider"."outbox_tick" AS n
            WHERE n.stamp > p.stamp ORDER BY n.stamp LIMIT 1;
        EXIT WHEN NOT FOUND;
        stamp := t.stamp;
        seq := t.seq_hi;
        r := ROW(stamp, seq, t.generation, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL);
        RETURN NEXT r;
        -- Late ones first: all of them have a smaller seq than the others.
        -- At an anchor all have ended, and their ids are those of p's cluster.
        ended := "postrider"."outbox_ended"(p, CASE WHEN t.anchor
            THEN '9223372036854775807\003A9223372036854775807\003A' ELSE t.snap END);
        IF ended IS NOT NULL THEN
            FOR r IN
                SELECT t.stamp, l.seq, NULL::integer,
                    (date_part('epoch', l.created_at) * 1000000)::bigint / 1000, l.id, l.key::text,
                    l.topic::text, l.type::text, l.content_type::text, l.headers::text,
                    l.payload::bytea
                FROM unnest(ended) AS e (x)
                CROSS JOIN LATERAL (SELECT * FROM "postrider"."outbox" o
                    WHERE (o.xid, o.seq) > (e.x, greatest(place,
                            CASE WHEN t.anchor THEN p.floor ELSE t.floor END))
                        AND (o.xid, o.seq) <= (e.x, p.seq_lo)
                    ORDER BY o.xid, o.seq LIMIT max_rows - rows) AS l
                ORDER BY l.seq LIMIT max_rows - rows
            LOOP
                RETURN NEXT r;
                rows := rows + 1;
                bytes := bytes + 256 + coalesce(octet_length(r.payload), 0)
                    + coalesce(octet_length(r.headers), 0);
                EXIT WHEN bytes >= max_bytes;
            END LOOP;
            IF FOUND THEN seq := r.seq; END IF;
        END IF;
        IF rows >= max_rows OR bytes >= max_bytes THEN EXIT; END IF;
        FOR r IN
            SELECT t.stamp, l.seq, NULL::integer,
                (date_part('epoch', l.created_at) * 1000000)::bigint / 1000, l.id, l.key::text,
                l.topic::text, l.type::text, l.content_type::text, l.headers::text,
                l.payload::bytea
            FROM "postrider"."outbox" AS l
            WHERE l.seq > greatest(place, p.seq_lo) AND l.seq <= t.seq_hi
                AND CASE WHEN t.anchor
                    THEN l.seq > p.seq_hi OR NOT pg_visible_in_snapshot(l.xid, p.snap)
                    ELSE pg_visible_in_snapshot(l.xid, t.snap)
                        AND NOT pg_visible_in_snapshot(l.xid, p.snap) END
            ORDER BY l.seq LIMIT max_rows - rows
        LOOP
            RETURN NEXT r;
            rows := rows + 1;
            bytes := bytes + 256 + coalesce(octet_length(r.payload), 0)
                + coalesce(octet_length(r.headers), 0);
            EXIT WHEN bytes >= max_bytes;
        END LOOP;
        IF FOUND THEN seq := r.seq; END IF;
        IF rows >= max_rows OR bytes >= max_bytes THEN EXIT; END IF;
        -- All of tick t was read.
        seq := t.seq_hi;
        place := 0;
        p := t;
        ticks := ticks + 1;
        EXIT WHEN ticks >= 1000;
    END LOOP;
    IF NOT EXISTS (SELECT FROM "postrider"."outbox_tick" AS b WHERE b.stamp = base) THEN
        -- The start means the oldest that is kept, so there it is only to be read again.
        RAISE EXCEPTION 'position \0025 is now below the retention horizon: its events were deleted'
            ' during the read',
            "postrider".position_text(after_stamp, after_seq)
            USING ERRCODE = CASE WHEN after_stamp = 0 AND after_seq = 0
                THEN 'serialization_failure' ELSE 'PR003' END;
    END IF;
    -- Adopted tables compare their keys here.
    IF stamp IS NULL THEN
        stamp := p.stamp;
        seq := p.seq_hi;
    END IF;
    r := ROW(stamp, seq, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL);
    RETURN NEXT r;
END
$body$;

-- The payload of one row, with the same text as in a read. For payloads that are sent in pieces.
CREATE OR REPLACE FUNCTION "postrider"."outbox_payload"(seq bigint, id uuid) RETURNS bytea
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp  SET datestyle=ISO SET intervalstyle=postgres SET timezone=UTC SET extra_float_digits=1 SET bytea_output=hex
SET row_security = off AS $body$
    SELECT l.payload::bytea FROM "postrider"."outbox" AS l
    WHERE l.seq = $1 AND l.id IS NOT DISTINCT FROM $2
$body$;

-- The tick after which a place reads on, once the place is known to be one: the tick before the one
-- it lies within, or the one it ends. Refuses a place beyond the head (PR001), one that names no
-- tick and is no time (PR002), and one below the retention horizon (PR003).
CREATE OR REPLACE FUNCTION "postrider"."outbox_place"(after_stamp bigint, after_seq bigint)
RETURNS "postrider"."outbox_tick" LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    named  "postrider"."outbox_tick"\0025ROWTYPE;
    oldest "postrider"."outbox_tick"\0025ROWTYPE;
    newest "postrider"."outbox_tick"\0025ROWTYPE;
    now_ms bigint := floor(extract(epoch FROM clock_timestamp()) * 1000);
BEGIN
    IF after_seq <> 0 THEN
        SELECT * INTO named FROM "postrider"."outbox_tick" AS t WHERE t.stamp = after_stamp;
        IF FOUND AND after_seq = named.seq_hi THEN
            RETURN named;
        END IF;
        IF FOUND AND after_seq < named.seq_hi THEN
            SELECT * INTO oldest FROM "postrider"."outbox_tick" AS t
                WHERE t.stamp < after_stamp ORDER BY t.stamp DESC LIMIT 1;
            IF FOUND THEN
                RETURN oldest;
            END IF;
        END IF;
    END IF;
    SELECT * INTO STRICT oldest FROM "postrider"."outbox_tick" AS t ORDER BY t.stamp LIMIT 1;
    IF after_stamp = 0 AND after_seq = 0 THEN
        RETURN oldest;
    END IF;
    SELECT * INTO STRICT newest FROM "postrider"."outbox_tick" AS t ORDER BY t.stamp DESC LIMIT 1;
    IF after_stamp > (CASE WHEN after_seq = 0 THEN greatest(newest.stamp, now_ms << 16)
            ELSE newest.stamp END)
    THEN
        RAISE EXCEPTION 'position \0025 is beyond the head of the feed, which is at \0025',
            "postrider".position_text(after_stamp, after_seq),
            "postrider".position_text(newest.stamp, newest.seq_hi)
            USING ERRCODE = 'PR001', HINT = 'The position comes from another database, or this'
                ' database was restored to an earlier state.';
    END IF;
    -- A time that equals the oldest tick's would be before its records.
    IF after_stamp <= oldest.stamp THEN
        IF after_seq = 0 AND oldest.seq_hi = 0 THEN
            -- Before the outbox was made, and nothing was ever deleted.
            RETURN oldest;
        END IF;
        RAISE EXCEPTION 'position \0025 lies below the retention horizon \0025',
            "postrider".position_text(after_stamp, after_seq),
            "postrider".position_text(oldest.stamp, oldest.seq_hi)
            USING ERRCODE = 'PR003', HINT = 'The events at this position were deleted. Start at'
                ' the oldest event.';
    END IF;
    IF after_seq <> 0 AND (named.stamp IS NULL OR after_seq > named.seq_hi) THEN
        RAISE EXCEPTION 'position \0025 does not match an event of this outbox, and is not a time',
            "postrider".position_text(after_stamp, after_seq)
            USING ERRCODE = 'PR002', HINT = 'Pass a position that was read from this outbox, or a'
                ' time.';
    END IF;
    SELECT * INTO named FROM "postrider"."outbox_tick" AS t
        WHERE t.stamp < after_stamp ORDER BY t.stamp DESC LIMIT 1;
    IF NOT FOUND THEN
        RETURN oldest;
    END IF;
    RETURN named;
END
$body$;

-- Raises the number of partitions to a multiple of the present one, from the next tick on: ticks
-- made so far keep theirs. No writer is involved, because the reader computes a key's partition.
-- Waits for a tick under way, and holds the next one back until it has committed.
CREATE OR REPLACE FUNCTION "postrider"."outbox_raise"(count integer) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    old "postrider".generation\0025ROWTYPE;
BEGIN
    LOCK TABLE "postrider"."outbox_tick_lock" IN SHARE UPDATE EXCLUSIVE MODE;
    SELECT * INTO STRICT old FROM "postrider".generation AS g
        WHERE g.outbox = 'outbox' ORDER BY g.number DESC LIMIT 1;
    IF count <= old.partitions OR count \0025 old.partitions <> 0 OR count > 65536 THEN
        RAISE EXCEPTION 'cannot change the number of partitions from \0025 to \0025; use a larger'
            ' multiple of \0025, at most 65536', old.partitions, count, old.partitions
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    INSERT INTO "postrider".generation (outbox, number, partitions, after_stamp)
    SELECT old.outbox, old.number + 1, count, max(t.stamp) FROM "postrider"."outbox_tick" AS t;
    PERFORM "postrider".save_setup();
END
$body$;

-- Appending to one outbox inside the caller's own transaction.
--
-- Every way of appending locks the keys until the transaction ends, in a statement of its own, and
-- then inserts, which draws the transaction id and, after it, a seq. So a key's order by seq is the
-- order in which its transactions commit, and a row's transaction id is older than its seq.
-- A bare INSERT would skip the key locks and the check of given ids. So only inserters have a right
-- on the table, and these functions run as its owner.
--
-- One event costs little more than its INSERT only while a function evaluates few expressions: each
-- is made ready again in each transaction.
--
-- A pinned search path costs 2 to 3\0025 more instructions than qualified names. But without it, a
-- trigger on the outbox would run as the owner under a path that the writer chooses.

-- Locks the whole outbox against all other writers until this transaction ends. Readers are not
-- blocked. The server ends a transaction that holds this lock and stays idle for 20 s.
--
-- It tries for 30 s, in attempts of 25 ms; other writers wait during each attempt.
--
-- Errors: lock_not_available (55P03) if other transactions keep writing for 30 s. A deadlock with
-- another writer also ends with this error.
CREATE OR REPLACE FUNCTION "postrider"."outbox_lock_all"() RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET lock_timeout = '25ms' AS $body$
DECLARE
    until pg_catalog.timestamptz := clock_timestamp() + interval '30 seconds';
BEGIN
    LOOP
        BEGIN
            -- This mode blocks INSERT but not readers. ONLY keeps autovacuum on the segments free.
            LOCK TABLE ONLY "postrider"."outbox" IN SHARE ROW EXCLUSIVE MODE;
            EXIT;
        EXCEPTION WHEN lock_not_available THEN
            IF clock_timestamp() > until THEN
                RAISE EXCEPTION 'could not lock outbox "\0025": other transactions kept writing to it'
                    ' for 30 s [append.locked]', 'outbox'
                    USING ERRCODE = 'lock_not_available', HINT = 'Append without this call, or look'
                        ' for a transaction that stays open.';
            END IF;
        END;
        PERFORM pg_sleep(0.025 + random() * 0.05);
    END LOOP;
    PERFORM "postrider".limit_idle_time(interval '20 seconds')
        WHERE NOT "postrider".is_allowed('outbox', 'idle_writers');
    PERFORM set_config("postrider".name_lock_setting('locks', 1594044588),
        'the whole outbox is locked', true);
    PERFORM "postrider".use_up_key_share();
    -- Status finds the age of another role's transaction by its id.
    PERFORM pg_current_xact_id();
END
$body$;

-- Locks the given keys until this transaction ends. If a transaction appends in several calls, call
-- this first with all its keys. It locks them in a fixed order, which prevents deadlocks.
--
-- A transaction may lock any number of keys, in any number of calls.
--
-- Errors: lock_not_available (55P03) if a key stays locked for lock_timeout (30 s if that is not
-- set).
CREATE OR REPLACE FUNCTION "postrider"."outbox_lock_keys"(keys text[]) RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    sorted  pg_catalog.text[] := ARRAY(
        SELECT DISTINCT ON (hashtextextended(k.key COLLATE "C", 1594044588)) k.key
        FROM (SELECT unnest(keys)) AS k (key) WHERE k.key IS NOT NULL
        ORDER BY hashtextextended(k.key COLLATE "C", 1594044588));
    counted pg_catalog.text := "postrider".name_lock_setting('keys', 0);
    setting pg_catalog.text := "postrider".name_lock_setting('locks', 1594044588);
    state   pg_catalog.text := coalesce(current_setting(setting, true), '');
    hashes  bigint[];
    key     pg_catalog.text;
BEGIN
    IF state = '' AND cardinality(sorted) > 100 THEN
        PERFORM "postrider".spill_key_locks(1594044588);
        state := current_setting(setting, true);
    ELSIF cardinality(sorted) BETWEEN 17 AND 100
        AND coalesce(current_setting(counted, true), '') = ''
    THEN
        -- This does the work of try_lock_key, but counts all keys at once.
        PERFORM FROM unnest(sorted) AS k
            WHERE CASE WHEN pg_try_advisory_xact_lock(1594044588, hashtext(k COLLATE "C"))
                THEN NOT "postrider".is_spill_flag_down(1594044588) ELSE true END LIMIT 1;
        IF NOT FOUND THEN
            PERFORM set_config(counted,
                string_agg(to_hex(hashtext(k COLLATE "C") # (1594044588)), ''), true)
            FROM unnest(sorted) AS k;
            RETURN;
        END IF;
    END IF;
    -- The usual case of many keys: nobody held one of them, so one statement locks them all.
    IF starts_with(state, 'spilled;') AND cardinality(sorted) > 16 THEN
        PERFORM FROM unnest(sorted) AS k WHERE state <> 'spilled; others hold '
            AND to_hex(hashtext(k COLLATE "C")) IN (SELECT string_to_table(state, ' ')) LIMIT 1;
        IF NOT FOUND THEN
            hashes := ARRAY(SELECT k.hash
                FROM (SELECT hashtextextended(unnest(sorted) COLLATE "C", 1594044588)) AS k (hash)
                WHERE NOT "postrider".has_key_hash(k.hash));
            PERFORM "postrider".lock_key_hashes(hashes);
            PERFORM "postrider".note_key_hashes("postrider".name_key_list(h),
                string_agg("postrider".format_key_hash(h), ''))
            FROM unnest(hashes) AS h GROUP BY "postrider".name_key_list(h);
            RETURN;
        END IF;
    END IF;
    FOREACH key IN ARRAY sorted LOOP
        IF NOT "postrider".try_lock_key(1594044588, key) THEN
            PERFORM "postrider".lock_key(1594044588, key, true);
        END IF;
    END LOOP;
END
$body$;

-- Remembers ids that the caller gave, and returns those that are new. Waits for an open transaction
-- that has claimed one of them; in ascending order, so that two calls don't wait in a circle.
-- Refuses an id that another role gave: ignoring it would let that role suppress this event.
CREATE OR REPLACE FUNCTION "postrider"."outbox_claim"(ids uuid[]) RETURNS uuid[]
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    caller pg_catalog.text := "postrider".calling_role();
    fresh  pg_catalog.uuid[];
    taken  pg_catalog.uuid;
BEGIN
    WITH claimed AS (
        INSERT INTO "postrider"."outbox_given" AS g (id, writer)
        SELECT DISTINCT i, caller FROM unnest(ids) AS i ORDER BY i
        ON CONFLICT DO NOTHING
        RETURNING g.id
    )
    SELECT array_agg(c.id) INTO fresh FROM claimed AS c;
    IF cardinality(fresh) = cardinality(ids) THEN
        RETURN fresh;
    END IF;
    -- A name that no role has any more may be the caller's former one.
    SELECT g.id INTO taken FROM "postrider"."outbox_given" AS g
        WHERE g.id = ANY (ids) AND g.writer <> caller
            AND to_regrole(quote_ident(g.writer)) IS NOT NULL
            AND NOT "postrider".is_allowed('outbox', 'shared_ids');
    IF FOUND THEN
        RAISE EXCEPTION 'event \0025 was appended before by another role; give each event its own id'
            ' [append.duplicate]', taken USING ERRCODE = 'unique_violation';
    END IF;
    RETURN coalesce(fresh, '{}');
END
$body$;

-- Whether an id that the caller gave is new, and the event is to be inserted.
CREATE OR REPLACE FUNCTION "postrider"."outbox_claim_one"(id uuid, on_duplicate text) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF on_duplicate IS NULL OR on_duplicate NOT IN ('fail', 'ignore') THEN
        RAISE EXCEPTION 'on_duplicate is "\0025"; use "fail" or "ignore" [append.invalid]', on_duplicate
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    -- Nearly every id is new, and one plain row costs much less than the general case.
    INSERT INTO "postrider"."outbox_given" (id, writer) VALUES (id, "postrider".calling_role())
        ON CONFLICT DO NOTHING;
    IF FOUND THEN
        RETURN true;
    END IF;
    IF "postrider"."outbox_claim"(ARRAY[id]) <> '{}' THEN
        RETURN true;
    END IF;
    IF on_duplicate = 'fail' THEN
        RAISE EXCEPTION 'event \0025 was appended before; give each event its own id'
            ' [append.duplicate]', id USING ERRCODE = 'unique_violation';
    END IF;
    RETURN false;
END
$body$;

-- Appends one event for the client library. With `given`, the id is checked for duplicates. An id
-- that the library generated (version 7) can't repeat and skips that check. Any other id counts as
-- given, because another writer may derive the same id from its data.
CREATE OR REPLACE FUNCTION "postrider"."outbox_append_one"(
    id uuid, given boolean, key text, topic text, type text, content_type text, headers json,
    payload bytea, on_duplicate text
) RETURNS uuid LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF NOT "postrider".try_lock_key(1594044588, key)
        OR pg_sequence_last_value('"postrider"."outbox_seq"'::regclass) IS NULL
    THEN
        PERFORM "postrider".lock_key(1594044588, key, true);
        IF pg_sequence_last_value('"postrider"."outbox_seq"'::regclass) IS NULL THEN
            PERFORM "postrider".resume_sequences('outbox');
        END IF;
    END IF;
    IF given OR NOT "postrider".is_uuid7(id) THEN
        IF NOT "postrider"."outbox_claim_one"(id, on_duplicate) THEN
            RETURN id;
        END IF;
    END IF;
    INSERT INTO "postrider"."outbox" (id, key, topic, type, content_type, headers, payload)
    VALUES (id, key, topic, type, content_type, headers, payload);
    RETURN id;
END
$body$;

-- Appends up to 100,000 events in the caller's transaction, and returns their ids in the same
-- order. Each array has one element per event.
--
-- - `ids`: the event ids. A NULL element, or a NULL array, gets a new id.
-- - `given`: which ids the caller chose, so that they are checked for duplicates. NULL means all
--   ids that are not NULL.
-- - `keys`, `topics`, `types`, `content_types`, `headers`, `payloads`: as in `append`. Headers are
--   JSON text.
-- - `on_duplicate`: 'fail', or 'ignore' to keep only the first event with an id.
--
-- Errors: those of `append`; invalid_parameter_value (22023) for more than 100,000 events.
CREATE OR REPLACE FUNCTION "postrider"."outbox_append_all"(
    ids uuid[], given boolean[], keys text[], topics text[], types text[], content_types text[],
    headers text[], payloads bytea[], on_duplicate text DEFAULT 'fail'
) RETURNS uuid[] LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    keep  boolean[];
    twice pg_catalog.uuid;
BEGIN
    IF on_duplicate IS NULL OR on_duplicate NOT IN ('fail', 'ignore') THEN
        RAISE EXCEPTION 'on_duplicate is "\0025"; use "fail" or "ignore" [append.invalid]', on_duplicate
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF cardinality(keys) > 100000 THEN
        RAISE EXCEPTION 'cannot append \0025 events in one call; the limit is 100000, so append them'
            ' in several calls [append.invalid]',
            cardinality(keys) USING ERRCODE = 'invalid_parameter_value';
    END IF;
    PERFORM pg_current_xact_id();
    PERFORM "postrider"."outbox_lock_keys"(keys);
    -- The first two cases are short cuts: no ids, and only ids that a library has generated.
    IF num_nonnulls(VARIADIC coalesce(ids, '{}')) = 0 THEN
        given := NULL;
        ids := "postrider".uuid7_array(greatest(cardinality(ids), cardinality(keys)));
    ELSIF given = array_fill(false, ARRAY[cardinality(ids)]) AND array_dims(ids) = array_dims(given)
        AND cardinality(ids) = cardinality(keys) AND NOT EXISTS (
            SELECT FROM (SELECT unnest(ids)) AS e (id)
            WHERE get_byte(uuid_send(e.id), 6) >> 4 IS DISTINCT FROM 7)
    THEN
        given := NULL;
    ELSE
        given := ARRAY(
            SELECT e.id IS NOT NULL AND (e.given IS NOT false OR NOT "postrider".is_uuid7(e.id))
            FROM unnest(ids, given, keys) AS e (id, given, key));
        ids := ARRAY(SELECT coalesce(e.id, "postrider".uuid7()) FROM unnest(ids, keys) AS e (id, key));
    END IF;
    IF true = ANY (given) THEN
        -- An event stays where its id is fresh, or is new and comes here first.
        WITH claimed AS (
            SELECT c.id FROM unnest("postrider"."outbox_claim"(ARRAY(
                SELECT e.id FROM unnest(ids, given) AS e (id, given) WHERE e.given))) AS c (id)
        ), numbered AS (
            SELECT e.id, e.given, e.n,
                row_number() OVER (PARTITION BY e.id, e.given ORDER BY e.n) AS nth
            FROM unnest(ids, given) WITH ORDINALITY AS e (id, given, n)
        )
        SELECT array_agg(NOT e.given OR c.id IS NOT NULL AND e.nth = 1 ORDER BY e.n) INTO keep
        FROM numbered AS e LEFT JOIN claimed AS c ON c.id = e.id;
        IF on_duplicate = 'fail' AND false = ANY (keep) THEN
            twice := ids[array_position(keep, false)];
            RAISE EXCEPTION 'event \0025 was appended before; give each event its own id'
                ' [append.duplicate]', twice USING ERRCODE = 'unique_violation';
        END IF;
    END IF;
    IF pg_sequence_last_value('"postrider"."outbox_seq"'::regclass) IS NULL THEN
        PERFORM "postrider".resume_sequences('outbox');
    END IF;
    -- A value that has its column's type is not checked again. So whatever an event shares with the
    -- first one is checked once.
    DECLARE
        n           integer := array_position(coalesce(keep, ARRAY[true]), true);
        one_topic   "postrider".event_topic := coalesce(topics[n], '-');
        one_type    "postrider".event_type := coalesce(types[n], '-');
        one_content "postrider".event_content_type := coalesce(content_types[n], 'application/octet-stream');
        one_headers "postrider".event_headers := headers[n]::json;
        one_text    pg_catalog.text := headers[n];
    BEGIN
        -- In a select list, unnest yields the arrays' own order and copies nothing.
        INSERT INTO "postrider"."outbox" (id, key, topic, type, content_type, headers, payload)
        SELECT e.id, e.key,
            CASE e.topic COLLATE "C" WHEN one_topic THEN one_topic
                ELSE e.topic::"postrider".event_topic COLLATE "C" END,
            CASE e.type COLLATE "C" WHEN one_type THEN one_type
                ELSE e.type::"postrider".event_type COLLATE "C" END,
            CASE coalesce(e.content_type, 'application/octet-stream') COLLATE "C"
                WHEN one_content THEN one_content
                ELSE coalesce(e.content_type, 'application/octet-stream')
                    ::"postrider".event_content_type COLLATE "C" END,
            CASE e.headers COLLATE "C" WHEN one_text THEN one_headers
                ELSE e.headers::json::"postrider".event_headers END,
            e.payload
        FROM (SELECT unnest(ids), unnest(keys), unnest(topics), unnest(types),
                unnest(content_types), unnest(headers), unnest(payloads), unnest(keep))
            AS e (id, key, topic, type, content_type, headers, payload, keep)
        WHERE e.keep IS NOT false;
    END;
    RETURN ids;
END
$body$;

-- append(key, topic, type, payload, content_type, headers, id, on_duplicate) RETURNS uuid
--
-- Appends one event in the caller's transaction, and returns its id. The key stays locked until the
-- transaction ends, so events of one key are delivered in commit order. Each outbox has this
-- function as `NAME_append`; the outbox named "outbox" also has it as `append`.
--
-- - `key`: what the event is about; text of 1 to 1,024 bytes, an integer or a UUID.
-- - `topic`, `type`: where the event goes and what happened; 1 to 255 bytes each.
-- - `payload`: text, bytea, json or jsonb, up to 16 MiB. An untyped literal is text.
-- - `content_type`: the default depends on the payload's type.
-- - `headers`: a json or jsonb object of up to 64 strings, or NULL (the default).
-- - `id`: your own event id. By default the event gets a new UUID of version 7.
-- - `on_duplicate`: what to do if `id` was appended before: 'fail' (the default) or 'ignore'.
--
-- Errors: check_violation (23514) for a value outside these limits; unique_violation (23505) for a
-- duplicate id, even with 'ignore' if another role appended it; lock_not_available (55P03) if the
-- key stays locked for lock_timeout (30 s if that is not set).
DO $do$
DECLARE
    name    pg_catalog.text;
    variant pg_catalog.record;
BEGIN
    -- Each variant is a complete function: calling another one would cost half as much again.
    FOREACH name IN ARRAY ARRAY['outbox' || '_append']
        || CASE WHEN 'outbox' = 'outbox' THEN ARRAY['append'] ELSE '{}' END
    LOOP
        FOR variant IN
            SELECT v.type, v.content_type,
                CASE 'bytea' WHEN 'json' THEN v.to_json ELSE v.to_bytea END
                    AS expression
            FROM (VALUES
                ('bytea', 'payload', 'convert_from(payload, ''UTF8'')::json',
                    'application/octet-stream'),
                ('text', 'convert_to(payload, ''UTF8'')', 'payload::json',
                    CASE 'bytea' WHEN 'json' THEN 'application/json'
                        ELSE 'text/plain; charset=utf-8' END),
                ('json', 'convert_to(payload::text, ''UTF8'')', 'payload',
                    'application/json'),
                ('jsonb', 'convert_to(payload::text, ''UTF8'')',
                    'payload::json', 'application/json')
            ) AS v (type, to_bytea, to_json, content_type)
        LOOP
            -- Joined, not formatted: the outbox's own name may hold a percent sign.
            EXECUTE 'CREATE OR REPLACE FUNCTION ' || '"postrider"' || '.' || quote_ident(name)
                || '(key text, topic text, type text, payload ' || variant.type
                || ', content_type text DEFAULT ' || quote_literal(variant.content_type) || $text$,
                    headers json DEFAULT NULL, id uuid DEFAULT NULL,
                    on_duplicate text DEFAULT 'fail'
                ) RETURNS uuid LANGUAGE plpgsql VOLATILE SECURITY DEFINER
                SET search_path = pg_catalog, pg_temp AS $body$
                BEGIN
                    IF NOT "postrider".try_lock_key(1594044588, key)
                        OR pg_sequence_last_value('"postrider"."outbox_seq"'::regclass) IS NULL
                    THEN
                        PERFORM "postrider".lock_key(1594044588, key, true);
                        IF pg_sequence_last_value('"postrider"."outbox_seq"'::regclass) IS NULL THEN
                            PERFORM "postrider".resume_sequences('outbox');
                        END IF;
                    END IF;
                    IF id IS NULL THEN
                        id := "postrider".uuid7();
                    ELSIF NOT "postrider"."outbox_claim_one"(id, on_duplicate) THEN
                        RETURN id;
                    END IF;
                    INSERT INTO "postrider"."outbox"
                        (id, key, topic, type, content_type, headers, payload)
                    VALUES (id, key, topic, type, content_type, headers,
                        $text$ || variant.expression || $text$);
                    RETURN id;
                END
                $body$
                $text$;
        END LOOP;
    END LOOP;
    IF 'bytea' = 'json' THEN
        -- The library hands over bytes, whatever the outbox stores.
        EXECUTE $text$
            CREATE OR REPLACE FUNCTION "postrider"."outbox_append_one"(id uuid, given boolean,
                key text, topic text, type text, content_type text, headers json, payload bytea,
                on_duplicate text
            ) RETURNS uuid LANGUAGE sql VOLATILE
            RETURN "postrider"."outbox_append_one"(id, given, key, topic, type, content_type, headers,
                convert_from(payload, 'UTF8')::json, on_duplicate)
            $text$;
    END IF;
END
$do$;

-- Appending and cancelling events for later. due.sql moves them into the outbox.
--
-- Invariant: a waiting event's id is claimed in NAME_given with an infinite time, so retention
-- keeps the claim. A move or a cancel locks the event's row before that claim.

-- Moves the sequence of waiting events past the rows that a copy has brought. It keeps no lock.
CREATE OR REPLACE FUNCTION "postrider"."outbox_resume_later"() RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    top bigint := (SELECT max(l.number) FROM "postrider"."outbox_later" AS l);
BEGIN
    IF top IS NOT NULL THEN
        -- Of two writers, the second must not set the sequence back.
        LOCK TABLE "postrider"."outbox_later_lock" IN SHARE UPDATE EXCLUSIVE MODE;
        PERFORM setval('"postrider"."outbox_later_seq"'::regclass, top)
            WHERE pg_sequence_last_value('"postrider"."outbox_later_seq"'::regclass) IS NULL;
    END IF;
    -- The rollback frees the lock, and leaves the sequence as it is.
    RAISE SQLSTATE 'PR000';
EXCEPTION WHEN SQLSTATE 'PR000' THEN
    NULL;
END
$body$;

-- Stores one event for later. It locks no key: the event gets its place when it is moved.
CREATE OR REPLACE FUNCTION "postrider"."outbox_append_later"(
    not_before timestamptz, id uuid, key text, topic text, type text, content_type text,
    headers json, bytes bytea, on_duplicate text
) RETURNS uuid LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    own pg_catalog.uuid := coalesce(id, "postrider".uuid7());
BEGIN
    IF (not_before BETWEEN '1970-01-01 00\003A00Z' AND '9999-12-31 23\003A59\003A59.999Z') IS NOT TRUE THEN
        RAISE EXCEPTION 'not_before is \0025; pass a time in the years 1970 to 9999 [append.invalid]',
            coalesce(not_before::text, 'NULL') USING ERRCODE = 'invalid_parameter_value';
    END IF;
    INSERT INTO "postrider"."outbox_given" (id, writer, created_at)
        SELECT own, "postrider".calling_role(), 'infinity' WHERE on_duplicate IN ('fail', 'ignore')
        ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        IF NOT "postrider"."outbox_claim_one"(own, on_duplicate) THEN
            RETURN own;
        END IF;
        -- The id was freed in between.
        UPDATE "postrider"."outbox_given" AS g SET created_at = 'infinity' WHERE g.id = own;
    END IF;
    IF pg_sequence_last_value('"postrider"."outbox_later_seq"'::regclass) IS NULL THEN
        PERFORM "postrider"."outbox_resume_later"();
    END IF;
    INSERT INTO "postrider"."outbox_later"
        (not_before, id, key, topic, type, content_type, headers, payload)
    SELECT not_before, own, key, topic, type, content_type, headers, e.payload
    FROM (SELECT bytes) AS e (payload);
    RETURN own;
END
$body$;

-- NAME_append_all with a time for each event. An event whose time is NULL is appended now.
CREATE OR REPLACE FUNCTION "postrider"."outbox_append_all_at"(
    ids uuid[], given boolean[], keys text[], topics text[], types text[], content_types text[],
    headers text[], payloads bytea[], on_duplicate text, times timestamptz[]
) RETURNS uuid[] LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    IF cardinality(keys) > 100000 THEN
        RAISE EXCEPTION 'cannot append \0025 events in one call; the limit is 100000, so append them'
            ' in several calls [append.invalid]',
            cardinality(keys) USING ERRCODE = 'invalid_parameter_value';
    END IF;
    PERFORM "postrider"."outbox_lock_keys"(
        ARRAY(SELECT e.key FROM unnest(keys, times) AS e (key, due) WHERE e.due IS NULL));
    -- A scan of unnest, with nothing beside it, yields the arrays' own order.
    RETURN ARRAY(SELECT CASE WHEN e.due IS NULL
            THEN "postrider"."outbox_append_one"(coalesce(e.id, "postrider".uuid7()),
                coalesce(e.given, e.id IS NOT NULL), e.key, e.topic, e.type, e.content_type,
                e.headers::json, e.payload, on_duplicate)
            ELSE "postrider"."outbox_append_later"(e.due, e.id, e.key, e.topic, e.type,
                e.content_type, e.headers::json, e.payload, on_duplicate) END
        FROM unnest(ids, given, keys, topics, types, content_types, headers, payloads, times)
            AS e (id, given, key, topic, type, content_type, headers, payload, due));
END
$body$;

-- cancel(id) RETURNS boolean
--
-- Removes a waiting event in the caller's transaction, and frees its id. `id` is a UUID or its
-- text. Returns false if no such event waits. Each outbox has it as `NAME_cancel`.
--
-- Errors: PR007 for another role's event; invalid_parameter_value (22023) if `id` is no UUID.
DO $do$
DECLARE
    form pg_catalog.record;
BEGIN
    FOR form IN SELECT n.name, type FROM unnest(ARRAY['uuid', 'text']) AS type,
        (SELECT 'outbox' || '_cancel' UNION ALL SELECT 'cancel' WHERE 'outbox' = 'outbox')
            AS n (name)
    LOOP
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || '"postrider"' || '.'
            || quote_ident(form.name) || '(id ' || form.type || $text$) RETURNS boolean
            LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
            SET enable_seqscan = off SET jit = off SET row_security = off AS $body$
            DECLARE
                own    pg_catalog.uuid;
                author pg_catalog.regrole;
            BEGIN
                IF (id::text COLLATE "C" ~* '^([0-9a-f]{4}-\003F){7}[0-9a-f]{4}$') IS NOT TRUE THEN
                    RAISE EXCEPTION 'cannot cancel: the id is not a UUID; pass the one that the'
                        ' append returned [append.invalid]'
                        USING ERRCODE = 'invalid_parameter_value';
                END IF;
                own := id::uuid;
                DELETE FROM "postrider"."outbox_later" AS l WHERE l.id = own;
                IF NOT FOUND THEN
                    RETURN false;
                END IF;
                DELETE FROM "postrider"."outbox_given" AS g WHERE g.id = own
                    RETURNING to_regrole(quote_ident(g.writer)) INTO author;
                -- False would tell the caller that the event no longer waits.
                IF NOT (pg_has_role("postrider".calling_role(), author::oid, 'USAGE')
                    OR pg_has_role("postrider".calling_role(), current_user, 'USAGE')
                    OR "postrider".is_allowed('outbox', 'shared_ids'))
                THEN
                    RAISE EXCEPTION USING ERRCODE = 'PR007', MESSAGE = format(
                        'cannot cancel event \0025s: another role appended it; cancel it as that role,'
                        ' or as the owner run SELECT \0025I.allow(\0025L, ''shared_ids'') [append.invalid]',
                        own, 'postrider', 'outbox');
                END IF;
                RETURN true;
            END
            $body$
            $text$;
    END LOOP;
END
$do$;

-- Moves the events of later.sql into the outbox when they are due.
--
-- Invariant: one statement deletes and appends, under the locks of the keys. Once an event is
-- passed over, so is the rest of its key. A move never waits while it holds a key, so no writer
-- can be the victim of a deadlock with it.

-- Locks up to `most` due events and their keys. Returns their ids, and one key that writers have
-- kept from it for a second.
CREATE OR REPLACE FUNCTION "postrider"."outbox_lock_due"(
    most integer, only_key text, OUT ids uuid[], OUT busy_key text
) LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
SET enable_sort = off SET jit = off SET plan_cache_mode = force_generic_plan AS $body$
DECLARE
    began  pg_catalog.timestamptz := clock_timestamp();
    until  pg_catalog.timestamptz;
    -- A hash set of the keys that were passed over. No key has a line break.
    passed pg_catalog.text[] := array_fill(chr(10), ARRAY[4096], ARRAY[0]);
    seen   bigint := 0;
    busy   integer := 0;
    bytes  bigint := 0;
    e      pg_catalog.record;
BEGIN
    ids := '{}';
    FOR e IN SELECT l.ctid AS place, l.id, l.key, l.not_before, hashtext(l.key) & 4095 AS slot,
            pg_column_size(l.payload) + coalesce(pg_column_size(l.headers), 0) AS bytes
        FROM "postrider"."outbox_later" AS l
        WHERE l.not_before <= began AND (only_key IS NULL OR l.key = only_key COLLATE "C")
        ORDER BY l.not_before, l.number
    LOOP
        -- Writers wait for the keys that are locked, so a move stays short.
        EXIT WHEN cardinality(ids) >= most OR bytes >= 8388608
            OR seen > 100 AND clock_timestamp() > until;
        seen := seen + 1;
        CONTINUE WHEN strpos(passed[e.slot], chr(10) || e.key || chr(10)) > 0;
        -- By its place: after a cancel, the id may belong to an event with a later time.
        PERFORM FROM "postrider"."outbox_later" AS l WHERE l.ctid = e.place FOR UPDATE SKIP LOCKED;
        IF FOUND THEN
            IF "postrider".lock_key_within(1594044588, e.key, 0) THEN
                ids := array_append(ids, e.id);
                bytes := bytes + e.bytes;
                until := coalesce(until, clock_timestamp() + interval '250 milliseconds');
                CONTINUE;
            ELSIF e.not_before < began - interval '1 second' THEN
                -- Each has the same chance, so a key that is stuck does not hide the others.
                busy := busy + 1;
                busy_key := CASE WHEN random() * busy < 1 THEN e.key ELSE busy_key END;
            END IF;
        END IF;
        passed[e.slot] := passed[e.slot] || e.key || chr(10);
        -- Each key of a transaction that has spilled its locks costs a millisecond.
        EXIT WHEN clock_timestamp() > began + interval '5 seconds';
    END LOOP;
END
$body$;

-- Moves up to `most` due events into the outbox. Relays and feed servers call it. Without those,
-- call it regularly in a transaction of its own. `wait_ms` tells when the next event is due. Pass a
-- returned `busy_key` to the next call, which queues 250 ms for that key and moves only its events.
--
-- Errors: invalid_transaction_state (25000) outside READ COMMITTED.
CREATE OR REPLACE FUNCTION "postrider"."outbox_move_due"(
    most integer DEFAULT 1000, INOUT busy_key text DEFAULT NULL,
    OUT moved integer, OUT wait_ms bigint
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off SET enable_seqscan = off SET enable_sort = off SET jit = off AS $body$
DECLARE
    awaited pg_catalog.text := busy_key;
    due     pg_catalog.uuid[];
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'moving due events needs a READ COMMITTED transaction'
            USING ERRCODE = 'invalid_transaction_state';
    END IF;
    moved := 0;
    busy_key := NULL;
    SELECT ceil(extract(epoch FROM l.not_before - clock_timestamp()) * 1000)
        INTO wait_ms FROM "postrider"."outbox_later" AS l ORDER BY l.not_before LIMIT 1;
    -- A restore creates the index after it has loaded all rows and set the sequences.
    IF wait_ms IS NULL OR wait_ms > 0 OR to_regclass('"postrider"."outbox_later_by_time"') IS NULL
        OR pg_is_in_recovery()
    THEN
        RETURN;
    END IF;
    IF pg_sequence_last_value('"postrider"."outbox_seq"'::regclass) IS NULL THEN
        PERFORM "postrider".resume_sequences('outbox');
    END IF;
    -- A key that its writers hand to each other is never free. Only a place in their queue helps.
    PERFORM "postrider".lock_key_within(1594044588, awaited, 250) WHERE awaited IS NOT NULL;
    BEGIN
        LOCK TABLE ONLY "postrider"."outbox" IN ROW EXCLUSIVE MODE NOWAIT;
    EXCEPTION WHEN lock_not_available THEN
        RETURN;
    END;
    IF NOT "postrider".try_lock("postrider".find_own_relation('outbox' || '_later_lock')) THEN
        RETURN;
    END IF;
    -- Each key takes an entry of the server's lock table, for a quarter of a second.
    SELECT d.* INTO due, busy_key FROM "postrider"."outbox_lock_due"(least(most, 1000), awaited) AS d;
    WITH gone AS (
        DELETE FROM "postrider"."outbox_later" AS l WHERE l.id = ANY (due) RETURNING l.*
    ), claimed AS (
        UPDATE "postrider"."outbox_given" AS g SET created_at = clock_timestamp()
        WHERE g.id = ANY (due))
    INSERT INTO "postrider"."outbox" (id, key, topic, type, content_type, headers, payload)
    SELECT l.id, l.key, l.topic, l.type, l.content_type, l.headers, l.payload
    FROM gone AS l ORDER BY l.not_before, l.number;
    GET DIAGNOSTICS moved = ROW_COUNT;
    SELECT ceil(extract(epoch FROM l.not_before - clock_timestamp()) * 1000)
        INTO wait_ms FROM "postrider"."outbox_later" AS l ORDER BY l.not_before LIMIT 1;
END
$body$;

-- The forms of `append` that take what drivers and ORMs send. Each ends in a function of
-- append.sql or later.sql.
--
-- Invariant: a call that fits a function of append.sql resolves to it, and to nothing here.
-- PostgreSQL prefers a parameter of type text to a domain over text, whatever the argument is. So
-- each further family of overloads has one more domain, and is chosen only if no earlier one fits.

-- append_json(key, topic, type, payload, headers, id, on_duplicate), append_at(not_before, \2026),
-- append_json_at(not_before, \2026) RETURNS uuid
--
-- `append_json` is like `append`, but the payload is JSON without a cast. `payload` and `headers`
-- may be text, json or jsonb. Text is checked, and stored unchanged.
--
-- The forms with `_at` take a `timestamptz` first, and the event waits until then. Each outbox has
-- all three with the prefix `NAME_`.
--
-- Errors: those of `append`; invalid_text_representation (22P02) for text that is not JSON.
DO $do$
DECLARE
    form pg_catalog.record;
BEGIN
    FOR form IN
        SELECT n.name, t.first, f.parameters, f.arguments, f.later_arguments
        FROM (VALUES ('', ''), ('_at', 'not_before timestamptz, ')) AS t (suffix, first), (
            SELECT '_append', format('topic \0025s, type \0025s.event_type, payload \0025s,'
                    ' content_type text DEFAULT \0025L, headers \0025s DEFAULT NULL',
                    h.topic, '"postrider"', p.type, CASE 'bytea' WHEN 'json'
                        THEN 'application/json' ELSE p.content_type END, h.type),
                'payload, content_type', 'content_type, headers::json, ' || CASE p.type
                    WHEN 'bytea' THEN 'payload' ELSE 'convert_to(payload::text, ''UTF8'')' END
            FROM (VALUES ('bytea', 'application/octet-stream'), ('json', 'application/json'),
                    ('jsonb', 'application/json'), ('text', 'text/plain; charset=utf-8'))
                    AS p (type, content_type),
                (VALUES ('json', 'text'), ('jsonb', '"postrider"' || '.event_topic'))
                    AS h (type, topic)
            UNION ALL
            SELECT '_append_json', format('topic text, type text, payload \0025s, headers \0025s', p, h),
                'payload::json, ''application/json''',
                '''application/json'', headers::json, convert_to(payload::json::text, ''UTF8'')'
            FROM unnest(ARRAY['text', 'json', 'jsonb']) AS p,
                unnest(ARRAY['text DEFAULT NULL', 'json', 'jsonb']) AS h
        ) AS f (name, parameters, arguments, later_arguments),
        -- The short names are spelt out, so that each can get a substitute.
        LATERAL (SELECT 'outbox' || f.name || t.suffix UNION ALL
            SELECT CASE f.name || t.suffix WHEN '_append' THEN 'append'
                WHEN '_append_at' THEN 'append_at' WHEN '_append_json' THEN 'append_json'
                ELSE 'append_json_at' END WHERE 'outbox' = 'outbox') AS n (name)
    LOOP
        -- With the caller's rights, because the key's type may have a cast that the caller wrote.
        -- Other types are refused: the text of a time or a fraction depends on the session.
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || '"postrider"' || '.'
            || quote_ident(form.name) || '(' || form.first || 'key anycompatible, '
            || form.parameters || $text$,
                id uuid DEFAULT NULL, on_duplicate text DEFAULT 'fail'
            ) RETURNS uuid LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
            BEGIN
                -- coalesce turns a domain into its base type.
                IF pg_typeof(coalesce(key, NULL))
                    <> ALL ('{text,varchar,bpchar,name,int2,int4,int8,uuid}'::regtype[])
                THEN
                    RAISE EXCEPTION 'the key has type \0025; pass text, an integer or a UUID'
                        ' [append.invalid]', pg_typeof(key) USING ERRCODE = 'datatype_mismatch';
                END IF;
            $text$ || CASE form.first WHEN '' THEN $text$
                RETURN "postrider"."outbox_append"(key::text, topic::text COLLATE "C",
                    type::text, $text$ || form.arguments || $text$,
                    headers::json, id, on_duplicate);
            $text$ ELSE $text$
                RETURN "postrider"."outbox_append_later"(not_before, id, key::text,
                    topic::text COLLATE "C", type::text, $text$ || form.later_arguments || $text$,
                    on_duplicate);
            $text$ END || $text$
            END
            $body$
            $text$;
    END LOOP;
END
$do$;

-- Appends up to 100,000 events, and returns their ids in the same order, joined by commas. It takes
-- and returns only text, so it works through every driver.
--
-- `events` is a JSON array of objects. Each has `key`, `topic`, `type` and the payload in `base64`,
-- and may have `content_type`, `headers`, `id` and `not_before` (RFC 3339), but nothing else.
--
-- Errors: those of `append`, with a code such as `[append.invalid]` in the message.
CREATE OR REPLACE FUNCTION "postrider"."outbox_append_many"(
    events text, on_duplicate text DEFAULT 'fail'
) RETURNS text LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    batch pg_catalog.record;
    rule  pg_catalog.text;
BEGIN
    -- This block must not write: it would use up a subtransaction's id in each call.
    BEGIN
        IF events IS NULL OR (on_duplicate IN ('fail', 'ignore')) IS NOT TRUE THEN
            RAISE EXCEPTION 'events must be a JSON array, and on_duplicate "fail" or "ignore"'
                USING ERRCODE = 'invalid_parameter_value';
        END IF;
        -- A scan of a function, with nothing beside it, yields the array's own order.
        -- The casts are checks. Whatever an event shares with the first one is checked once.
        SELECT b.*, (b.topics[\003A1] || array_remove(b.topics, b.topics[1]))::"postrider".event_topic[],
            (b.types[\003A1] || array_remove(b.types, b.types[1]))::"postrider".event_type[],
            (b.content_types[\003A1] || array_remove(b.content_types, b.content_types[1]))
                ::"postrider".event_content_type[],
            (b.headers[\003A1] || array_remove(b.headers, b.headers[1]))::"postrider".event_headers[]
        INTO batch
        FROM (SELECT count(*) AS events, array_agg(e.id) AS ids,
                array_agg(coalesce(e.key, '')::"postrider".event_key::text) AS keys,
                array_agg(coalesce(e.topic, '')) AS topics,
                array_agg(coalesce(e.type, '')) AS types,
                array_agg(coalesce(e.content_type, 'application/octet-stream')) AS content_types,
                array_agg(e.headers::text) AS headers,
                array_agg(e.payload) AS payloads, count(e.not_before) AS later,
                array_agg("postrider".parse_not_before(e.not_before)) AS times,
                sum(num_nonnulls(e.id, e.key, e.topic, e.type, e.content_type, e.headers, e.base64,
                    e.not_before)) AS members,
                string_agg(concat(e.key, e.topic, e.type, e.content_type, e.headers, e.not_before),
                    '') AS texts,
                count((e.payload)::"postrider".event_bytea) AS checked
            FROM (SELECT r.*, decode(r.base64, 'base64') AS payload
                FROM json_to_recordset(events::json) AS r (id uuid, key text, topic text, type text,
                    content_type text, headers json, base64 text, not_before text) OFFSET 0) AS e
            ) AS b;
        -- Parsing again is slow, and needless if the known members account for every colon.
        IF octet_length(events) - octet_length(replace(events, '\003A', '')) <> batch.members
            + octet_length(batch.texts) - octet_length(replace(batch.texts, '\003A', ''))
        THEN
            -- A misspelt not_before would send its event at once. Other extra members are ignored.
            -- A misspelling differs in case and separators, and in at most two adjacent letters.
            SELECT m.k INTO rule
            FROM (SELECT DISTINCT k, translate(lower(k COLLATE "C"), '_- ', '') AS name
                    FROM json_array_elements(events::json) AS e, json_object_keys(e) AS k
                    WHERE k <> ALL ('{content_type,headers,id,not_before}')) AS m,
                unnest('{contenttype,headers,notbefore}'::text[]) AS ours,
                generate_series(0, 9) AS i
            WHERE m.name = 'id' OR abs(length(m.name) - length(ours)) < 2
                AND m.name LIKE left(ours, i) || '\0025' || substr(ours, i + 3);
            IF FOUND THEN
                RAISE EXCEPTION 'an event has the unknown member \0025; correct or remove it',
                    to_json(left(rule, 32)) USING ERRCODE = 'invalid_parameter_value';
            END IF;
        END IF;
    EXCEPTION WHEN data_exception OR integrity_constraint_violation THEN
        -- A domain's check is named by what a refusal should say.
        GET STACKED DIAGNOSTICS rule = CONSTRAINT_NAME;
        RAISE EXCEPTION 'cannot append the events: \0025 [append.invalid]',
            CASE WHEN rule <> '' THEN rule
                WHEN SQLSTATE = '23502' THEN 'a payload is missing; give it as "base64"'
                WHEN SQLSTATE = '22P05' THEN 'a text has a NUL character; remove it'
                ELSE SQLERRM END USING ERRCODE = SQLSTATE;
    END;
    IF batch.later > 0 THEN
        RETURN array_to_string("postrider"."outbox_append_all_at"(batch.ids, NULL, batch.keys,
            batch.topics, batch.types, batch.content_types, batch.headers, batch.payloads,
            on_duplicate, batch.times), ',');
    ELSIF batch.events = 1 THEN
        RETURN "postrider"."outbox_append"(batch.keys[1], batch.topics[1], batch.types[1],
            batch.payloads[1], batch.content_types[1], batch.headers[1]::json, batch.ids[1],
            on_duplicate);
    END IF;
    RETURN array_to_string("postrider"."outbox_append_all"(batch.ids, NULL, batch.keys, batch.topics,
        batch.types, batch.content_types, batch.headers, batch.payloads, on_duplicate), ',');
END
$body$;

-- What an application's tests read of one outbox.
--
-- Invariant: a writer sees no event of another transaction, and no row of a table that it may not
-- read.

-- appended() RETURNS TABLE (id, key, topic, type, content_type, headers, payload bytea, not_before)
--
-- Lists the events that the current transaction has appended, in order, also through triggers and
-- functions. Events for later come last. Writers may call it. It leaves out the events of
-- `setup_feed` for a table that the caller may not read in full. Each outbox has it as
-- `NAME_appended`.
DO $do$
DECLARE
    name pg_catalog.text;
BEGIN
    FOR name IN SELECT 'outbox' || '_appended'
        UNION ALL SELECT 'appended' WHERE 'outbox' = 'outbox'
    LOOP
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || '"postrider"' || '.' || quote_ident(name)
            || $text$() RETURNS TABLE (id uuid, key text, topic text, type text, content_type text,
                headers json, payload bytea, not_before timestamptz)
            LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
            SET jit = off AS $body$
                SELECT l.id, l.key, l.topic, l.type, l.content_type, l.headers, l.payload,
                    l.not_before
                FROM (SELECT xmin, xid, seq, id, key, topic, type, content_type, headers, payload,
                        NULL::timestamptz AS not_before FROM "postrider"."outbox"
                    UNION ALL
                    SELECT xmin, xid, number, id, key, topic, type, content_type, headers, payload,
                        not_before FROM "postrider"."outbox_later") AS l
                -- A row from a dump may have the same number in xid, but its xmin is older.
                WHERE l.xid = pg_current_xact_id_if_assigned() AND age(l.xmin) <= 0
                    AND l.topic NOT IN (SELECT f.topic
                        FROM (TABLE "postrider".table_feed UNION ALL
                            SELECT * FROM "postrider".list_saved_feeds() WHERE "postrider".is_emptied()
                        ) AS f JOIN pg_class AS c ON c.oid = f.source
                        WHERE f.outbox = 'outbox'
                            AND NOT pg_has_role("postrider".calling_role(), c.relowner, 'USAGE')
                            AND (c.relrowsecurity OR NOT
                                has_table_privilege("postrider".calling_role(), c.oid, 'SELECT')))
                ORDER BY l.not_before IS NOT NULL, l.seq
            $body$
            $text$;
    END LOOP;
END
$do$;

-- Retention: what every consumer has read and is old enough is forgotten, whole segments at once.
--
-- Two steps that do not trust each other. First the horizon, which is the oldest tick, moves: never
-- beyond what every consumer has passed, never beyond what must be kept. From then on nobody can
-- read a row of that tick or of an older one. Then a segment may be emptied once every row that is
-- in it is such a row, under a lock that excludes the segment's writers.
--
-- A writer that chose its segment long ago and inserts only now, into a sealed or an emptied one,
-- loses nothing. Its row is simply in there. While its transaction is open, the lock is not to be
-- had; and once it has ended, its row is visible in no tick that was made before.

-- The newest tick that every consumer has passed to its end, or the oldest one; NULL without any
-- consumer. A place within a tick, or a time, counts as the tick before. A consumer that is known
-- but has not begun in a partition pins all that is kept; in a raised one it begins where its
-- predecessor ends, so that one pins, at most up to there.
--
-- A consumer of the log has had all that its base's snapshot sees. A tick's transaction that the
-- snapshot sees was committed before it, and the tick's own snapshot is older still: all up to that
-- tick was delivered. Without a base it pins all that is kept. So does a base from the future, as
-- one from a dump is after the cluster was set back: its ids are drawn a second time.
CREATE OR REPLACE FUNCTION "postrider"."outbox_passed"() RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    at_stamp bigint;
    at_seq   bigint;
    passed   bigint;
    by_log   bigint;
    oldest   bigint := (SELECT t.stamp FROM "postrider"."outbox_tick" AS t ORDER BY t.stamp LIMIT 1);
BEGIN
    IF EXISTS (SELECT FROM "postrider".rewind AS w WHERE w.outbox = 'outbox') THEN
        RETURN oldest;
    END IF;
    SELECT p.stamp, p.seq INTO at_stamp, at_seq
    FROM (SELECT DISTINCT consumer FROM "postrider".checkpoint
        WHERE outbox = 'outbox' AND partition <> 'wal') AS k
    CROSS JOIN (SELECT number, partitions,
            lag(partitions) OVER w AS before, lead(after_stamp) OVER w AS ends_at
        FROM "postrider".generation WHERE outbox = 'outbox' WINDOW w AS (ORDER BY number)) AS g
    CROSS JOIN LATERAL generate_series(0, g.partitions - 1) AS i
    LEFT JOIN "postrider".checkpoint AS c ON c.outbox = 'outbox' AND c.consumer = k.consumer
        AND c.partition = i || '/' || g.partitions
    LEFT JOIN "postrider".checkpoint AS b ON b.outbox = 'outbox' AND b.consumer = k.consumer
        AND b.partition = i \0025 g.before || '/' || g.before
    CROSS JOIN LATERAL (SELECT
        ('x' || encode(substring(c.position FROM 1 FOR 8), 'hex'))::bit(64)::bigint AS stamp,
        ('x' || encode(substring(c.position FROM 9 FOR 8), 'hex'))::bit(64)::bigint AS seq) AS at
    CROSS JOIN LATERAL (SELECT CASE WHEN at.stamp IS NULL THEN 0
            WHEN at.stamp > g.ends_at THEN g.ends_at + 1 ELSE at.stamp END AS stamp,
        CASE WHEN at.stamp IS NULL OR at.stamp > g.ends_at THEN 0 ELSE at.seq END AS seq) AS p
    WHERE NOT coalesce(c.ended, false)
        AND (c.position IS NOT NULL OR g.before IS NULL OR coalesce(b.ended, false))
    ORDER BY p.stamp, p.seq LIMIT 1;
    -- Not found: no consumer of the feed. One that has finished a partition has begun in its
    -- successors.
    IF FOUND THEN
        SELECT t.stamp INTO passed FROM "postrider"."outbox_tick" AS t
            WHERE t.stamp <= at_stamp AND (t.stamp < at_stamp OR at_seq > 0 AND t.seq_hi = at_seq)
            ORDER BY t.stamp DESC LIMIT 1;
        passed := coalesce(passed, oldest);
    END IF;
    SELECT min(coalesce(t.stamp, oldest)) INTO by_log
    FROM "postrider".checkpoint AS c
    LEFT JOIN "postrider".wal_base AS b ON b.outbox = c.outbox AND b.consumer = c.consumer
        AND pg_snapshot_xmax(b.snapshot) <= pg_snapshot_xmax(pg_current_snapshot())
    LEFT JOIN LATERAL (SELECT t.stamp FROM "postrider"."outbox_tick" AS t
        WHERE t.system = b.system AND t.own < pg_snapshot_xmax(b.snapshot)
            AND pg_visible_in_snapshot(t.own, b.snapshot)
        ORDER BY t.own DESC LIMIT 1) AS t ON true
    WHERE c.outbox = 'outbox' AND c.partition = 'wal';
    RETURN least(passed, by_log);
END
$body$;

-- Where the horizon may move to: a tick that every consumer has passed and that is as old as asked.
-- Records come before their tick, so all up to it are that old, too.
CREATE OR REPLACE FUNCTION "postrider"."outbox_forgettable"(keep_ms bigint)
RETURNS "postrider"."outbox_tick"
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET row_security = off AS $body$
DECLARE
    passed bigint := "postrider"."outbox_passed"();
    old_ms bigint := floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint - keep_ms;
    target "postrider"."outbox_tick"\0025ROWTYPE;
BEGIN
    SELECT * INTO target FROM "postrider"."outbox_tick" AS t
        WHERE t.stamp <= passed AND t.stamp < (greatest(old_ms, 0) + 1) << 16
        ORDER BY t.stamp DESC LIMIT 1;
    IF NOT FOUND THEN
        SELECT * INTO STRICT target FROM "postrider"."outbox_tick" AS t ORDER BY t.stamp LIMIT 1;
    END IF;
    RETURN target;
END
$body$;

-- The table that holds a segment, quoted.
CREATE OR REPLACE FUNCTION "postrider"."outbox_leaf"(segment integer) RETURNS text
LANGUAGE sql IMMUTABLE
RETURN format('\0025s.\0025I', '"postrider"'::text, 'outbox'::text || '_s' || segment);

-- Whether a segment has a row.
CREATE OR REPLACE FUNCTION "postrider"."outbox_occupied"(segment integer) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    occupied boolean;
BEGIN
    EXECUTE format('SELECT EXISTS (SELECT FROM ONLY \0025s)', "postrider"."outbox_leaf"(segment))
        INTO occupied;
    RETURN occupied;
END
$body$;

-- Whether every committed row of a segment was visible in tick t, so that it is a record of that
-- tick or of an older one. Exact under a lock that no writer of the segment holds: then none of its
-- rows belongs to an open transaction, and no row is missing from what this sees. Reads by index.
CREATE OR REPLACE FUNCTION "postrider"."outbox_settled"(segment integer, t "postrider"."outbox_tick")
RETURNS boolean LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $body$
DECLARE
    leaf    pg_catalog.text := "postrider"."outbox_leaf"(segment);
    lowest  bigint;
    highest bigint;
    newest  pg_catalog.xid8;
    settled boolean;
BEGIN
    EXECUTE format('SELECT min(seq), max(seq) FROM ONLY \0025s', leaf) INTO lowest, highest;
    IF highest IS NULL THEN
        RETURN true;
    END IF;
    IF highest > t.seq_hi THEN
        -- Drawn after that tick, which can't have seen it, whatever its snapshot says of the row's
        -- id: the tick may be of another cluster, or of a copy of this one whose ids were ahead.
        RETURN false;
    END IF;
    IF highest <= t.floor THEN
        RETURN true;
    END IF;
    IF lowest <= t.floor THEN
        -- Rows of another cluster among them; their ids mean nothing.
        EXECUTE format('SELECT NOT EXISTS (SELECT FROM ONLY \0025s WHERE seq > $1
            AND NOT pg_visible_in_snapshot(xid, $2))', leaf) INTO settled USING t.floor, t.snap;
        RETURN settled;
    END IF;
    -- All below the snapshot's end, and none of those that were open in it.
    EXECUTE format('SELECT xid FROM ONLY \0025s ORDER BY xid DESC, seq DESC LIMIT 1', leaf) INTO newest;
    IF newest >= pg_snapshot_xmax(t.snap) THEN
        RETURN false;
    END IF;
    EXECUTE format('SELECT NOT EXISTS (SELECT FROM pg_snapshot_xip($1) AS e (x)
        CROSS JOIN LATERAL (SELECT FROM ONLY \0025s AS l WHERE (l.xid, l.seq) > (e.x, 0)
            AND (l.xid, l.seq) <= (e.x, $2) ORDER BY l.xid, l.seq LIMIT 1) AS l)', leaf)
        INTO settled USING t.snap, highest;
    RETURN settled;
END
$body$;

-- How many events a segment holds: counted up to 100,000, beyond that estimated by the planner's
-- statistics, or by the numbers drawn where there are none.
CREATE OR REPLACE FUNCTION "postrider"."outbox_count"(segment integer) RETURNS bigint
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    leaf   pg_catalog.text := "postrider"."outbox_leaf"(segment);
    events bigint;
    drawn  bigint;
BEGIN
    EXECUTE format('SELECT count(*) FROM (SELECT FROM ONLY \0025s LIMIT 100001) AS l', leaf)
        INTO events;
    IF events <= 100000 THEN
        RETURN events;
    END IF;
    EXECUTE format('SELECT max(seq) - min(seq) + 1 FROM ONLY \0025s', leaf) INTO drawn;
    SELECT least(drawn, greatest(events, CASE WHEN c.reltuples > 0 AND c.relpages > 0
            THEN (c.reltuples / c.relpages * (pg_relation_size(c.oid)
                / current_setting('block_size')::integer))::bigint
            ELSE drawn END))
        INTO events FROM pg_class AS c WHERE c.oid = leaf::regclass;
    RETURN events;
END
$body$;

-- The segment to take into use next: the first empty one in the ring after the present one, once
-- that has rows and the oldest of them is old enough, or came with a dump. NULL while the present
-- one stays, also for want of an empty one: appends go on in it.
CREATE OR REPLACE FUNCTION "postrider"."outbox_next_segment"(keep_ms bigint) RETURNS integer
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    present integer := pg_sequence_last_value('"postrider"."outbox_segment"'::regclass);
    due     boolean;
BEGIN
    -- An eighth of the time: about eight segments are in use, and half the ring is free.
    EXECUTE format('SELECT created_at <= clock_timestamp() - $1 * interval ''1 millisecond''
            OR seq <= $2 FROM ONLY \0025s ORDER BY seq LIMIT 1', "postrider"."outbox_leaf"(present))
        INTO due USING least(keep_ms / 8, 1000000000000),
            (SELECT t.floor FROM "postrider"."outbox_tick" AS t ORDER BY t.stamp DESC LIMIT 1);
    IF NOT coalesce(due, false) THEN
        RETURN NULL;
    END IF;
    FOR i IN 1..15 LOOP
        IF NOT "postrider"."outbox_occupied"((present + i) \0025 16) THEN
            RETURN (present + i) \0025 16;
        END IF;
    END LOOP;
    RETURN NULL;
END
$body$;

-- Takes the next segment into use if it is time. Waits for nobody: writers under way go on in the
-- one that they chose.
CREATE OR REPLACE FUNCTION "postrider"."outbox_rotate"(keep_ms bigint) RETURNS boolean
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
DECLARE
    next  integer;
    drawn bigint;
BEGIN
    IF NOT "postrider".try_lock('outbox' || '_prune_lock') THEN
        RETURN false;
    END IF;
    next := "postrider"."outbox_next_segment"(keep_ms);
    IF next IS NULL THEN
        RETURN false;
    END IF;
    drawn := coalesce(pg_sequence_last_value('"postrider"."outbox_seq"'::regclass), 0);
    INSERT INTO "postrider"."outbox_ring" AS r (segment, after_seq, opened_at)
        VALUES (next, drawn, clock_timestamp())
        ON CONFLICT (segment) DO UPDATE
            SET after_seq = excluded.after_seq, opened_at = excluded.opened_at;
    PERFORM setval('"postrider"."outbox_segment"'::regclass, next, true);
    RETURN true;
END
$body$;

-- Takes the next segment into use if it is time, moves the horizon by at most so many ticks, and
-- forgets as many ids that callers gave, and as many rows that version 21 has left in key_lock.
-- Returns the horizon, whether there is more to do, and the segments that can be emptied, the one
-- taken into use longest ago first: a caller that empties one at a time would else empty those that
-- have just been filled again, and never come to the others.
CREATE OR REPLACE FUNCTION "postrider"."outbox_prune"(
    keep_ms bigint, most integer,
    OUT stamp bigint, OUT seq bigint, OUT more boolean, OUT segments integer[]
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
DECLARE
    target  "postrider"."outbox_tick"\0025ROWTYPE;
    horizon "postrider"."outbox_tick"\0025ROWTYPE;
    old     pg_catalog.timestamptz;
    ids     integer := 0;
BEGIN
    more := false;
    segments := '{}';
    IF "postrider".try_lock('outbox' || '_prune_lock') THEN
        PERFORM "postrider"."outbox_rotate"(keep_ms);
        target := "postrider"."outbox_forgettable"(keep_ms);
        -- The oldest first: what is left is a whole chain, whenever somebody looks.
        DELETE FROM "postrider"."outbox_tick" AS t WHERE t.stamp IN (
            SELECT n.stamp FROM "postrider"."outbox_tick" AS n
            WHERE n.stamp < target.stamp ORDER BY n.stamp LIMIT most);
        SELECT * INTO STRICT horizon FROM "postrider"."outbox_tick" AS t ORDER BY t.stamp LIMIT 1;
        more := horizon.stamp < target.stamp;
        -- An id is remembered for as long as its event, and at least as long as events are kept.
        old := to_timestamp((horizon.stamp >> 16) / 1000.0);
        IF horizon.seq_hi > 0 THEN
            DELETE FROM "postrider"."outbox_given" AS g WHERE g.id IN (
                SELECT n.id FROM "postrider"."outbox_given" AS n
                WHERE n.created_at < old ORDER BY n.created_at LIMIT most);
            GET DIAGNOSTICS ids = ROW_COUNT;
            more := more OR ids >= most;
        END IF;
        segments := ARRAY(SELECT i FROM generate_series(0, 15) AS i
            LEFT JOIN "postrider"."outbox_ring" AS r ON r.segment = i
            WHERE i <> pg_sequence_last_value('"postrider"."outbox_segment"'::regclass)
                AND "postrider"."outbox_occupied"(i) AND "postrider"."outbox_settled"(i, horizon)
            ORDER BY r.after_seq NULLS FIRST, i);
        -- Last, because a writer of such a key waits for the commit.
        DELETE FROM "postrider".key_lock AS k WHERE k.ctid = ANY (ARRAY(
            SELECT f.ctid FROM "postrider".key_lock AS f LIMIT most FOR UPDATE SKIP LOCKED));
        GET DIAGNOSTICS ids = ROW_COUNT;
        more := more OR ids >= most;
    ELSE
        SELECT * INTO STRICT horizon FROM "postrider"."outbox_tick" AS t ORDER BY t.stamp LIMIT 1;
    END IF;
    stamp := horizon.stamp;
    seq := horizon.seq_hi;
END
$body$;

-- Empties a segment all of whose rows lie at or below the horizon. Returns how many events that
-- were, 0 if it may not be emptied, NULL if somebody was at work in it.
--
-- ACCESS EXCLUSIVE on this one leaf, waited for briefly, so that nobody queues behind the wait for
-- longer. It means that no transaction which has written to the leaf, prepared ones among them, is
-- still open: the look at its rows under the lock is complete. The parent and the other leaves are
-- not locked, and writers do not choose this one.
CREATE OR REPLACE FUNCTION "postrider"."outbox_empty"(segment integer) RETURNS bigint
LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET lock_timeout = '25ms' SET row_security = off AS $body$
DECLARE
    leaf    pg_catalog.text := "postrider"."outbox_leaf"(segment);
    horizon "postrider"."outbox_tick"\0025ROWTYPE;
    events  bigint;
BEGIN
    IF NOT "postrider".try_lock('outbox' || '_prune_lock') THEN
        RETURN NULL;
    END IF;
    -- Writers would wait for the lock.
    IF segment = pg_sequence_last_value('"postrider"."outbox_segment"'::regclass) THEN
        RETURN 0;
    END IF;
    SELECT * INTO STRICT horizon FROM "postrider"."outbox_tick" AS t ORDER BY t.stamp LIMIT 1;
    IF NOT "postrider"."outbox_settled"(segment, horizon) THEN
        RETURN 0;
    END IF;
    -- A row that is committed from here on is not visible in that tick: the count stays right.
    events := "postrider"."outbox_count"(segment);
    BEGIN
        EXECUTE format('LOCK TABLE ONLY \0025s IN ACCESS EXCLUSIVE MODE', leaf);
    EXCEPTION WHEN lock_not_available THEN
        RETURN NULL;
    END;
    IF NOT "postrider"."outbox_settled"(segment, horizon) THEN
        RETURN 0;
    END IF;
    EXECUTE format('TRUNCATE ONLY \0025s', leaf);
    RETURN events;
END
$body$;

-- How many events the next calls would forget, and the present horizon.
CREATE OR REPLACE FUNCTION "postrider"."outbox_prunable"(
    keep_ms bigint, OUT events bigint, OUT stamp bigint, OUT seq bigint
) LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = off AS $body$
DECLARE
    target  "postrider"."outbox_tick"\0025ROWTYPE := "postrider"."outbox_forgettable"(keep_ms);
    present integer := pg_sequence_last_value('"postrider"."outbox_segment"'::regclass);
BEGIN
    events := 0;
    FOR i IN 0..15 LOOP
        IF (i <> present OR "postrider"."outbox_next_segment"(keep_ms) IS NOT NULL)
            AND "postrider"."outbox_settled"(i, target)
        THEN
            events := events + "postrider"."outbox_count"(i);
        END IF;
    END LOOP;
    SELECT t.stamp, t.seq_hi INTO STRICT stamp, seq
        FROM "postrider"."outbox_tick" AS t ORDER BY t.stamp LIMIT 1;
END
$body$;

DO $do$ BEGIN PERFORM set_config('role', current_setting('postrider.role'), true); END $do$;
INSERT INTO "postrider".migration (part, version) VALUES ('outbox', 22);

$postrider_step$, pg_catalog.chr(13), ''));
END IF;
EXECUTE pg_catalog.unistr(pg_catalog.replace($postrider_step$
-- Refuses an upgrade that has given one of the application's function names to a new function of
-- ours. An argument without a type could then reach ours instead. It runs before finish.sql.
--
-- A function of another schema is at risk only where both schemas are on one search_path. The
-- catalogue does not know the paths that sessions set, so the other functions get a warning.
DO $do$
DECLARE
    before oid[] := current_setting('postrider.routines_before');
    home   oid := to_regnamespace('"postrider"');
    paths  text[] := ARRAY(SELECT s.reset_val FROM pg_settings AS s WHERE s.name = 'search_path'
        UNION ALL SELECT c FROM pg_db_role_setting AS r, unnest(r.setconfig) AS c
        WHERE c LIKE 'search_path=\0025' AND r.setdatabase IN (0,
            (SELECT d.oid FROM pg_database AS d WHERE d.datname = current_database())));
    theirs record;
    risky  text[];
BEGIN
    FOR theirs IN SELECT p.oid::regprocedure AS name, p.pronamespace = home OR EXISTS (
            SELECT FROM unnest(paths) AS path
            WHERE strpos(path, 'postrider') > 0 AND strpos(path, s.nspname) > 0) AS is_reachable
        FROM pg_proc AS p JOIN pg_namespace AS s ON s.oid = p.pronamespace
        WHERE p.proname IN (SELECT n.proname FROM pg_proc AS n
                WHERE n.pronamespace = home AND n.oid <> ALL (before))
            AND p.proname NOT IN (SELECT o.name FROM "postrider".own_routines() AS o)
            AND (p.oid = ANY (before) OR p.pronamespace NOT IN (
                SELECT i.pronamespace FROM pg_proc AS i WHERE i.proname = 'own_routines'))
    LOOP
        IF theirs.is_reachable THEN
            RAISE EXCEPTION 'the upgrade would add a function with the name of your function \0025,'
                ' and could take over its calls; run `postrider init` instead of a script, and if'
                ' that fails too, rename your function', theirs.name USING ERRCODE = 'PR007';
        END IF;
        risky := risky || theirs.name::text;
    END LOOP;
    IF risky IS NOT NULL THEN
        -- `init` prints the setting, and a migration tool the warning.
        PERFORM set_config('postrider.overloads', format('schema "\00251$s" now has functions with the'
            ' names of yours: \00252$s; keep "\00251$s" off the search_path of sessions that call yours',
            'postrider', array_to_string(risky, ', ')), true);
        RAISE WARNING '\0025', current_setting('postrider.overloads');
    END IF;
END
$do$;

$postrider_step$, pg_catalog.chr(13), ''));
EXECUTE pg_catalog.unistr(pg_catalog.replace($postrider_step$
-- Ends an upgrade: records the new routines as ours, and extends all grants to the new objects.
DO $do$
DECLARE
    before   oid[] := current_setting('postrider.routines_before');
    replaced regprocedure;
BEGIN
    -- A replaced function keeps its owner, who could then change what our roles run.
    SELECT p.oid INTO replaced FROM pg_proc AS p
        WHERE p.oid = ANY (before) AND age(p.xmin) <= 0
            AND p.ctid <> ALL (current_setting('postrider.rows_before')::tid[])
            AND p.oid NOT IN (SELECT o.oid FROM "postrider".own_routines() AS o);
    IF FOUND THEN
        RAISE EXCEPTION 'function \0025 already exists', replaced USING ERRCODE = 'duplicate_function';
    END IF;
    PERFORM "postrider".note_routines(before);
    PERFORM "postrider".apply_grants();
END
$do$;
DO $do$ BEGIN PERFORM "postrider".save_setup(); END $do$;

$postrider_step$, pg_catalog.chr(13), ''));
PERFORM set_config(s.name, s.value, true) FROM unnest(names, before) AS s (name, value);
END
$postrider$;
