-- The state of the relays, the processes that deliver events. Appends never use these tables. A
-- consumer is a named destination of events. A partition here is a share of an outbox's event keys,
-- or 'wal' for a consumer that reads the WAL.
--
-- The tables lease and relay have a high ANALYZE threshold. Otherwise their regular renewals would
-- trigger ANALYZE every minute or two, which writes catalogue pages to the WAL.

-- Records which relay may deliver a partition, and until when. `epoch` rises with each new holder,
-- so that a former holder's writes can be refused. Released rows stay, so that no epoch repeats.
CREATE TABLE {schema}.lease (
    outbox      text    NOT NULL COLLATE "C",
    group_name  text    NOT NULL COLLATE "C",
    partition   text    NOT NULL COLLATE "C",
    holder      text    NOT NULL COLLATE "C",
    epoch       bigint  NOT NULL,
    released    boolean NOT NULL,
    expires_at  timestamptz NOT NULL,
    PRIMARY KEY (outbox, group_name, partition)
) WITH (fillfactor = 50, autovacuum_analyze_threshold = 50000);

-- Lists the running relays, so that they can divide the partitions among themselves.
CREATE TABLE {schema}.relay (
    outbox      text    NOT NULL COLLATE "C",
    group_name  text    NOT NULL COLLATE "C",
    relay       text    NOT NULL COLLATE "C",
    expires_at  timestamptz NOT NULL,
    -- The lifetime at the last renewal. If expires_at is further away, the clock was set back.
    ttl_ms      float8,
    PRIMARY KEY (outbox, group_name, relay)
) WITH (fillfactor = 50, autovacuum_analyze_threshold = 50000);

-- Records how far each consumer has got in each partition, and counts the events it has handled.
CREATE TABLE {schema}.checkpoint (
    outbox      text    NOT NULL COLLATE "C",
    consumer    text    NOT NULL COLLATE "C",
    partition   text    NOT NULL COLLATE "C",
    -- Delivery resumes after this position. It has 16 bytes if the consumer reads the table, and 22
    -- if it reads the WAL. It is NULL until the first position is stored.
    position    bytea   CHECK (octet_length(position) IN (16, 22)),
    published   bigint  NOT NULL DEFAULT 0,
    dropped     bigint  NOT NULL DEFAULT 0,
    ended       boolean NOT NULL DEFAULT false,
    -- The lease.group_name of the relay that last advanced this checkpoint.
    lease_group text    COLLATE "C",
    updated_at  timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- The events that the consumer's filter has left out.
    filtered    bigint  NOT NULL DEFAULT 0,
    PRIMARY KEY (outbox, consumer, partition)
) WITH (fillfactor = 50);

-- Holds copies of events that could not be delivered, and of later events that wait behind them.
CREATE TABLE {schema}.dead_letter (
    number       bigint  GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    outbox       text    NOT NULL COLLATE "C",
    consumer     text    NOT NULL COLLATE "C",
    partition    text    NOT NULL COLLATE "C",
    position     bytea   NOT NULL,
    state        text    NOT NULL CHECK (state IN ('parked', 'waiting', 'requeued', 'skipped')),
    reason       text    NOT NULL,
    attempts     integer NOT NULL,
    parked_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    updated_at   timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- When the event was appended, in milliseconds since 1970.
    appended_ms  bigint  NOT NULL,
    -- Says why the event could not be decoded, or is NULL. If set, `payload` has the raw bytes.
    malformed    text,
    id           uuid,
    key          text    COLLATE "C",
    topic        text    COLLATE "C",
    type         text    COLLATE "C",
    content_type text    COLLATE "C",
    -- A JSON object of strings, or NULL. The order of its members is preserved.
    headers      json,
    payload      bytea   NOT NULL,
    -- A log of the failed delivery attempts, with the receiver's responses.
    attempt_log  text,
    UNIQUE (outbox, consumer, partition, position)
);
-- Relays look for requeued dead letters at every heartbeat. This mostly empty index makes that
-- cheap.
CREATE INDEX dead_letter_requeued ON {schema}.dead_letter (outbox) WHERE state = 'requeued';
CREATE INDEX dead_letter_key ON {schema}.dead_letter (outbox, consumer, partition, key, number);
-- A WAL consumer can read the same event again at another position. This index finds the event's
-- dead letter by id, so that it is not stored twice.
CREATE INDEX dead_letter_event ON {schema}.dead_letter (outbox, consumer, id)
    WHERE partition = 'wal';

-- Holds small JSON texts: the sinks and the operators' controls, and what each relay reports. A
-- write names the version that it replaces, so that it cannot undo a concurrent one.
CREATE TABLE {schema}.relay_record (
    outbox     text   NOT NULL COLLATE "C",
    kind       text   NOT NULL COLLATE "C",
    name       text   NOT NULL COLLATE "C",
    version    bigint NOT NULL,
    content    text   NOT NULL,
    written_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (outbox, kind, name)
) WITH (fillfactor = 50, autovacuum_analyze_threshold = 50000);

-- Tells who did what.
CREATE TABLE {schema}.history (
    outbox text   NOT NULL COLLATE "C",
    number bigint NOT NULL CHECK (number > 0),
    at     timestamptz NOT NULL DEFAULT clock_timestamp(),
    entry  text   NOT NULL CHECK (octet_length(entry) <= 131072),
    PRIMARY KEY (outbox, number)
);

-- Lets several relays share one consumer's rate limit. At the time at_us, they had used up the
-- allowance for the next ahead_us. Both values are in microseconds.
CREATE TABLE {schema}.sink_rate (
    outbox   text   NOT NULL COLLATE "C",
    consumer text   NOT NULL COLLATE "C",
    at_us    bigint NOT NULL,
    ahead_us bigint NOT NULL,
    PRIMARY KEY (outbox, consumer)
) WITH (fillfactor = 50);

-- Holds requests to move a consumer's checkpoints back to `position`, because an undelivered
-- event's key was changed. apply_rewinds sets due_at when it first sees a request, and acts at that
-- time.
CREATE TABLE {schema}.rewind (
    outbox   text  NOT NULL COLLATE "C" REFERENCES {schema}.feed ON DELETE CASCADE,
    consumer text  NOT NULL COLLATE "C",
    position bytea NOT NULL,
    due_at   timestamptz
);
-- Without a replica identity, a publication FOR ALL TABLES would make updates and deletes fail.
ALTER TABLE {schema}.rewind REPLICA IDENTITY FULL;
