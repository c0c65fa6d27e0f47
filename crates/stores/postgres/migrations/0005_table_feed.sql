-- The tables whose changes are appended to an outbox.

CREATE TABLE {schema}.table_feed (
    -- The table itself, whatever it is called by now. A dump writes its name and finds it again.
    source      regclass NOT NULL PRIMARY KEY,
    outbox      text   NOT NULL COLLATE "C" REFERENCES {schema}.feed,
    topic       text   NOT NULL COLLATE "C",
    -- The columns whose values are the event's key.
    key_columns text[] NOT NULL,
    primary_key text[] NOT NULL,
    events      text[] NOT NULL,
    payload     text   NOT NULL CHECK (payload IN ('key', 'row'))
);
