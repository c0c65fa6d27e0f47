-- What routines/event_ids.sql and routines/moved_keys.sql remember.
--
-- An upgrade from version 12 commits version 13 first, and ticks need the tables by then. So this
-- file is listed under both versions.
DO $do$
BEGIN
    IF EXISTS (SELECT FROM pg_class AS c JOIN pg_constraint AS k ON k.conrelid = c.oid
        WHERE c.relname = 'key_digest' AND c.relnamespace = to_regnamespace({schema_ident_text})
            AND pg_get_userbyid(c.relowner) = current_user AND k.conname = 'key_digest_of_a_tick')
    THEN
        RETURN;
    END IF;
    -- The integer ids of an adopted table, when its rows were last handed out. It has no key, for
    -- the same reasons as log_origin.
    CREATE TABLE {schema}.id_mark (
        outbox        text    NOT NULL COLLATE "C" REFERENCES {schema}.feed ON DELETE CASCADE,
        -- The highest id that was seen, and the sequence's value.
        used          bigint  NOT NULL,
        drawn         bigint  NOT NULL,
        sequence_file oid     NOT NULL,
        sequence_hash integer NOT NULL,
        timeline      text    NOT NULL,
        own           xid8    NOT NULL,
        -- When `used` was set, in milliseconds since 1970.
        used_ms       bigint  NOT NULL
    ) WITH (fillfactor = 50);
    -- The keys of a tick's rows up to number last_seq.
    CREATE TABLE {schema}.key_digest (
        outbox   text    NOT NULL COLLATE "C" REFERENCES {schema}.feed ON DELETE CASCADE,
        stamp    bigint  NOT NULL,
        last_seq bigint  NOT NULL,
        events   bigint  NOT NULL,
        digest   numeric NOT NULL,
        CONSTRAINT key_digest_of_a_tick PRIMARY KEY (outbox, stamp)
    );
    -- Consumers that must read again after a position. The first tick that sees a row sets due_at.
    CREATE TABLE {schema}.rewind (
        outbox   text  NOT NULL COLLATE "C" REFERENCES {schema}.feed ON DELETE CASCADE,
        consumer text  NOT NULL COLLATE "C",
        position bytea NOT NULL,
        due_at   timestamptz
    );
    -- A publication of all tables would refuse their updates otherwise.
    ALTER TABLE {schema}.id_mark REPLICA IDENTITY FULL;
    ALTER TABLE {schema}.rewind REPLICA IDENTITY FULL;
END
$do$;
