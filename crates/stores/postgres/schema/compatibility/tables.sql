-- Keeps applications and relays that were written for earlier releases working.

-- Each row keeps one behaviour of schema version 12, named by `what`, for an outbox or for a table
-- with feed triggers. version_12.sql describes these behaviours.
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

-- Programs built for schema version 17 expect every feature. All features are now installed, so
-- allow those programs to use this schema.
UPDATE {schema}.compatibility SET compatible_from = 17 WHERE version = {version};
