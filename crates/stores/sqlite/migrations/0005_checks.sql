-- Version 1 had this check in the table, where it could keep an application from opening the file:
-- see src/header_check.rs.
CREATE TRIGGER postrider_outbox_header_object
BEFORE INSERT ON postrider_outbox WHEN json_type(NEW.headers) <> 'object'
BEGIN
    SELECT RAISE(ABORT, 'headers must be a JSON object');
END;

-- A misspelt not_before would otherwise send its event at once.
CREATE TRIGGER postrider_check_members INSTEAD OF INSERT ON postrider_append_many
    WHEN json_valid(NEW.events)
BEGIN
    SELECT RAISE(ABORT,
        'an event has an unknown member; check the spelling of each name [append.invalid]')
    FROM json_each(NEW.events) AS event, json_each(iif(event.type = 'object', event.value, '{}'))
        AS member
    WHERE member.key NOT IN
        ('key', 'topic', 'type', 'content_type', 'headers', 'at', 'length', 'not_before', 'id')
        -- The package for Go sends this one empty.
        AND NOT (member.key = 'base64' AND member.value = '');
END;

-- An expiry that lies further ahead than this shows that the clock was set back.
ALTER TABLE postrider_relay ADD COLUMN ttl_ms INTEGER;

-- Where each consumer is in the HTTP feed that it reads.
CREATE TABLE postrider_inbox_cursor (
    consumer    TEXT NOT NULL PRIMARY KEY,
    feed_cursor TEXT NOT NULL
) STRICT, WITHOUT ROWID;

-- If the view's other trigger refuses the reset, that undoes this one too.
CREATE TRIGGER postrider_delete_cursors INSTEAD OF INSERT ON postrider_reset_for_tests
BEGIN
    DELETE FROM postrider_inbox_cursor;
END;

INSERT INTO postrider_compatibility VALUES (5, 3);
