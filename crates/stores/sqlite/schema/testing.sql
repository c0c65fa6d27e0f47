-- Views with which an application's tests inspect and empty the outbox.

-- Returns all stored events as one JSON array, with the delayed events last. It cannot be limited
-- to the caller's events, because SQLite does not record which transaction wrote a row.
CREATE VIEW IF NOT EXISTS postrider_appended (result) AS
    SELECT json_group_array(json_object(
        'id', substr(digits, 1, 8) || '-' || substr(digits, 9, 4) || '-' || substr(digits, 13, 4)
            || '-' || substr(digits, 17, 4) || '-' || substr(digits, 21),
        'key', key, 'topic', topic, 'type', type, 'content_type', content_type,
        'headers', json(headers), 'hex', hex(payload),
        'not_before', strftime('%Y-%m-%dT%H:%M:%S', ms / 1000, 'unixepoch')
            || '.' || substr(1000 + ms % 1000, 2) || 'Z'))
    FROM (SELECT 0 AS part, seq, NULL AS ms, lower(hex(id)) AS digits,
            key, topic, type, content_type, headers, payload FROM postrider_outbox
        UNION ALL SELECT 1, number, not_before_ms, lower(hex(id)),
            key, topic, type, content_type, headers, payload FROM postrider_later
        ORDER BY part, seq);
--> statement-breakpoint

-- An insert into this view deletes all events, dead letters and inbox rows. To protect production
-- data, the database must be in memory (an empty path), or its file name must have a word such as
-- "test". The caller passes the path, because a trigger may not look it up if trusted_schema is
-- off.
CREATE VIEW IF NOT EXISTS postrider_reset_for_tests (file) AS SELECT NULL WHERE 0;
--> statement-breakpoint

CREATE TRIGGER postrider_delete_events INSTEAD OF INSERT ON postrider_reset_for_tests
BEGIN
    SELECT RAISE(ABORT,
        'nothing was deleted, because the file is not named like shop_test.db [reset.refused]')
    WHERE NEW.file IS NOT '' AND NOT EXISTS (
        SELECT 1 FROM (SELECT lower(replace(NEW.file, '\', '/')) AS file_path),
            json_each(json_array('test', 'tests', 'testing', 'testdb')) AS word
        -- Only the file's name counts, not its folder. The rtrim call returns the path up to its
        -- last slash, and substr takes the rest.
        WHERE '.' || substr(file_path,
                length(rtrim(file_path, replace(file_path, '/', ''))) + 1) || '.'
            GLOB '*[-_. 0-9]' || word.value || '[-_. 0-9]*');
    DELETE FROM postrider_outbox;
    DELETE FROM postrider_later;
    DELETE FROM postrider_dead_letter;
    DELETE FROM postrider_inbox;
    -- An empty outbox numbers its rows from 1 again, so every stored position must go back to the
    -- start.
    UPDATE postrider_checkpoint SET position = zeroblob(16) WHERE position IS NOT NULL;
    UPDATE postrider_partition SET horizon_ms = NULL, horizon_seq = NULL;
    UPDATE postrider_partition SET ended_ms = 0, ended_seq = 0 WHERE ended_seq IS NOT NULL;
    -- A new epoch takes the leases from running relays, which then read their checkpoints again.
    UPDATE postrider_lease SET epoch = epoch + 1;
END;
--> statement-breakpoint

-- This trigger need not check that the database is for tests. If postrider_delete_events refuses
-- the reset, SQLite undoes the whole statement, including this DELETE.
CREATE TRIGGER postrider_delete_cursors INSTEAD OF INSERT ON postrider_reset_for_tests
BEGIN
    DELETE FROM postrider_inbox_cursor;
END;
