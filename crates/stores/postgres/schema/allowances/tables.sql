-- The exceptions to Postrider's usual behaviour.

-- Each row has one exception, named by `what`. allow.sql describes those of an outbox. A table with
-- feed triggers can have 'session_text': its keys keep the format of schema version 12, which
-- follows each writer's session settings.
CREATE TABLE {schema}.allowance (
    what   text NOT NULL,
    outbox text COLLATE "C" REFERENCES {schema}.feed ON DELETE CASCADE,
    source regclass REFERENCES {schema}.table_feed ON DELETE CASCADE,
    CONSTRAINT allowance_has_one_subject CHECK (num_nonnulls(outbox, source) = 1),
    UNIQUE (outbox, what),
    UNIQUE (source, what)
);
-- Without a replica identity, a publication FOR ALL TABLES would make updates and deletes fail.
ALTER TABLE {schema}.allowance REPLICA IDENTITY FULL;
