-- Where each consumer is in the HTTP feed that it reads.
CREATE TABLE {schema}.inbox_cursor (
    consumer    text NOT NULL COLLATE "C",
    feed_cursor text NOT NULL COLLATE "C",
    -- This name shows that the inbox is Postrider's, also where nothing else is installed.
    CONSTRAINT inbox_cursor_of_a_consumer PRIMARY KEY (consumer)
);
