-- Running relays use both tables, in either order. Giving up early prevents a deadlock with them.
DO $do$
DECLARE
    before text := current_setting('lock_timeout');
BEGIN
    PERFORM set_config('lock_timeout', '200ms', true);
    FOR attempt IN REVERSE 40..0 LOOP
        BEGIN
            LOCK TABLE {schema}.checkpoint, {schema}.dead_letter IN ACCESS EXCLUSIVE MODE;
            EXIT;
        EXCEPTION WHEN lock_not_available THEN
            IF attempt = 0 THEN
                RAISE EXCEPTION 'a dump or another open transaction blocks the upgrade; run it'
                    ' again when that has ended' USING ERRCODE = 'lock_not_available';
            END IF;
        END;
        PERFORM pg_sleep(0.2);
    END LOOP;
    PERFORM set_config('lock_timeout', before, true);
END
$do$;

-- The events that the consumer's filter has left out.
ALTER TABLE {schema}.checkpoint ADD COLUMN filtered bigint NOT NULL DEFAULT 0;

-- The failed attempts, with the receiver's answers.
ALTER TABLE {schema}.dead_letter ADD COLUMN attempt_log text;

-- At the time at_us, a consumer's relays had reserved ahead_us of its sending time.
CREATE TABLE {schema}.sink_rate (
    outbox   text   NOT NULL COLLATE "C",
    consumer text   NOT NULL COLLATE "C",
    at_us    bigint NOT NULL,
    ahead_us bigint NOT NULL,
    PRIMARY KEY (outbox, consumer)
) WITH (fillfactor = 50);
