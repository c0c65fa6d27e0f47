-- Events for later, rates, and what applications in other languages use beside postrider_append.

ALTER TABLE postrider_checkpoint ADD COLUMN filtered INTEGER NOT NULL DEFAULT 0;

-- A JSON array of failed attempts. Like the payload, it may hold personal data.
ALTER TABLE postrider_dead_letter ADD COLUMN attempt_log TEXT;

CREATE TABLE postrider_rate (
    consumer TEXT    NOT NULL PRIMARY KEY,
    -- Until when its sending time is reserved, in microseconds since the boot named beside it.
    until_us INTEGER NOT NULL,
    boot_id  TEXT    NOT NULL
) STRICT, WITHOUT ROWID;

-- Events that wait for their time. Deleting a row cancels its event. Add rows only through the
-- views below, which check the limits of the outbox.
CREATE TABLE postrider_later (
    number        INTEGER PRIMARY KEY,
    not_before_ms INTEGER NOT NULL CHECK (not_before_ms BETWEEN 0 AND 253402300799999),
    id            BLOB    NOT NULL UNIQUE CHECK (length(id) = 16),
    key           TEXT    NOT NULL,
    topic         TEXT    NOT NULL,
    type          TEXT    NOT NULL,
    content_type  TEXT    NOT NULL,
    headers       TEXT,
    payload       BLOB    NOT NULL
) STRICT;

CREATE INDEX postrider_later_due ON postrider_later (not_before_ms);

-- A waiting event keeps its id from every append. Inserting its row again fails as any duplicate
-- does, unless the statement says OR IGNORE.
CREATE TRIGGER postrider_outbox_later_id BEFORE INSERT ON postrider_outbox
    WHEN EXISTS (SELECT 1 FROM postrider_later WHERE id = NEW.id)
BEGIN
    INSERT INTO postrider_later
        (not_before_ms, id, key, topic, type, content_type, headers, payload)
    SELECT not_before_ms, id, key, topic, type, content_type, headers, payload
    FROM postrider_later WHERE id = NEW.id;
    SELECT RAISE(IGNORE);
END;

-- Appends events in one statement: all or none. `events` is a JSON array of objects with key,
-- topic, type, content_type, headers, at and length. `bytes` has each event's id of 16 bytes at the
-- offset `at`, followed by its payload of `length` bytes. `on_duplicate` is fail or ignore. An
-- object with not_before is an event for later. Each refusal from here on ends in a code.
CREATE VIEW postrider_append_many (events, bytes, on_duplicate) AS SELECT NULL, NULL, NULL WHERE 0;

-- One event of such a statement.
CREATE VIEW postrider_append_one AS
    SELECT *, NULL AS on_duplicate, NULL AS not_before FROM postrider_append WHERE 0;

-- postrider_append for an event for later.
CREATE VIEW postrider_append_at AS
    SELECT NULL AS not_before, *, NULL AS on_duplicate FROM postrider_append WHERE 0;

CREATE TRIGGER postrider_complete_event INSTEAD OF INSERT ON postrider_append_at
BEGIN
    SELECT CASE
        WHEN ifnull(NEW.on_duplicate, 'fail') NOT IN ('fail', 'ignore')
            THEN RAISE(ABORT, 'on_duplicate must be fail or ignore [append.invalid]')
        WHEN NEW.id IS NOT NULL AND (typeof(NEW.id) <> 'blob' OR length(NEW.id) <> 16)
            THEN RAISE(ABORT, 'id must be a blob of 16 bytes, or be left out [append.invalid]')
        WHEN instr(CAST(NEW.key || NEW.topic || NEW.type || ifnull(NEW.content_type, '')
                || ifnull(NEW.headers, '') AS BLOB), x'00') > 0
            OR instr(replace(NEW.headers, '\\', ''), '\u0000') > 0
            THEN RAISE(ABORT, 'a text has a NUL character, which is not allowed [append.invalid]')
    END;
    INSERT INTO postrider_append_one
        (id, key, topic, type, content_type, headers, payload, on_duplicate, not_before)
    VALUES (
        ifnull(NEW.id, CAST(randomblob(6) || char(64 + abs(random() % 16)) || randomblob(1)
            || substr(x'8090a0b0', 1 + abs(random() % 4), 1) || randomblob(7) AS BLOB)),
        NEW.key, NEW.topic, NEW.type, ifnull(NEW.content_type, 'application/octet-stream'),
        NEW.headers, CAST(ifnull(NEW.payload, x'') AS BLOB), NEW.on_duplicate,
        -- What datetime() returns is in UTC. It returns NULL for a mistake, which is refused.
        ifnull(NEW.not_before, '')
            || iif(ltrim(substr(NEW.not_before, 11), ' 0123456789:.') = '', 'Z', ''));
END;

CREATE TRIGGER postrider_split_events INSTEAD OF INSERT ON postrider_append_many
BEGIN
    SELECT CASE
        WHEN ifnull(NEW.on_duplicate, 'fail') NOT IN ('fail', 'ignore')
            THEN RAISE(ABORT, 'on_duplicate must be fail or ignore [append.invalid]')
        WHEN iif(json_valid(NEW.events), json_type(NEW.events), '') <> 'array'
            OR EXISTS (SELECT 1 FROM json_each(NEW.events) WHERE type <> 'object')
            THEN RAISE(ABORT, 'events must be a JSON array of objects [append.invalid]')
        -- Older versions of SQLite would cut the text there.
        WHEN instr(replace(NEW.events, '\\', ''), '\u0000') > 0
            THEN RAISE(ABORT, 'a text has a NUL character, which is not allowed [append.invalid]')
        WHEN EXISTS (SELECT 1 FROM json_each(NEW.events) WHERE (typeof(NEW.bytes) = 'blob'
            AND json_extract(value, '$.length') >= 0 AND json_extract(value, '$.at')
                BETWEEN 0 AND length(NEW.bytes) - 16 - json_extract(value, '$.length')) IS NOT 1)
            THEN RAISE(ABORT, 'at and length must lie within the blob bytes [append.invalid]')
    END;
    INSERT INTO postrider_append_one
        (id, key, topic, type, content_type, headers, payload, on_duplicate, not_before)
    SELECT substr(NEW.bytes, json_extract(value, '$.at') + 1, 16), json_extract(value, '$.key'),
        json_extract(value, '$.topic'), json_extract(value, '$.type'),
        ifnull(json_extract(value, '$.content_type'), 'application/octet-stream'),
        json_extract(value, '$.headers'),
        substr(NEW.bytes, json_extract(value, '$.at') + 17, json_extract(value, '$.length')),
        NEW.on_duplicate, json_extract(value, '$.not_before')
    FROM json_each(NEW.events);
END;

-- The outbox refuses the same, but without a code. Only the duplicate is skipped here, because
-- INSERT OR IGNORE would also skip an event that breaks a limit.
CREATE TRIGGER postrider_check_event INSTEAD OF INSERT ON postrider_append_one
BEGIN
    SELECT CASE
        WHEN ifnull(length(CAST(NEW.key AS BLOB)), 0) NOT BETWEEN 1 AND 1024
            THEN RAISE(ABORT, 'key must have 1 to 1024 bytes [append.invalid]')
        WHEN ifnull(length(CAST(NEW.topic AS BLOB)), 0) NOT BETWEEN 1 AND 255
            THEN RAISE(ABORT, 'topic must have 1 to 255 bytes [append.invalid]')
        WHEN ifnull(length(CAST(NEW.type AS BLOB)), 0) NOT BETWEEN 1 AND 255
            THEN RAISE(ABORT, 'type must have 1 to 255 bytes [append.invalid]')
        WHEN length(CAST(NEW.content_type AS BLOB)) NOT BETWEEN 1 AND 255
            THEN RAISE(ABORT, 'content type must have 1 to 255 bytes [append.invalid]')
        WHEN NEW.key || NEW.topic || NEW.type || NEW.content_type
            GLOB '*[' || char(1, 45, 31, 127, 45, 159) || ']*'
            THEN RAISE(ABORT,
                'key, topic, type and content type must have no control character [append.invalid]')
        WHEN length(NEW.payload) > 16777216
            THEN RAISE(ABORT, 'payload must have at most 16777216 bytes [append.invalid]')
        WHEN NEW.headers IS NULL THEN NULL
        WHEN iif(json_valid(NEW.headers), json_type(NEW.headers), '') <> 'object'
            OR (SELECT count(*) > 64 OR max(type <> 'text') FROM json_each(NEW.headers))
            THEN RAISE(ABORT, 'headers must be an object of at most 64 strings [append.invalid]')
        WHEN (SELECT count(*) <> count(DISTINCT lower(key)) FROM json_each(NEW.headers))
            THEN RAISE(ABORT, 'header names must differ in more than case [append.invalid]')
        WHEN EXISTS (SELECT 1 FROM json_each(NEW.headers) WHERE length(key) NOT BETWEEN 1 AND 128
            OR key GLOB '*[^-!#$%&''*+.^_`|~0-9A-Za-z]*')
            THEN RAISE(ABORT,
                'a header name must be an HTTP token of 1 to 128 bytes [append.invalid]')
        WHEN EXISTS (SELECT 1 FROM json_each(NEW.headers) WHERE length(CAST(value AS BLOB)) > 8192
            OR value GLOB '*[' || char(1, 45, 8, 10, 45, 31, 127, 45, 159) || ']*')
            THEN RAISE(ABORT,
                'a header must have at most 8192 bytes and no control character [append.invalid]')
    END;
    -- GLOB reads half of a surrogate pair as U+FFFD, and so it does U+FFFE and U+FFFF.
    SELECT RAISE(ABORT, 'a text has half of a surrogate pair [append.invalid]')
    FROM (SELECT NEW.key || NEW.topic || NEW.type || NEW.content_type AS value
        UNION ALL SELECT value FROM json_each(NEW.headers))
    WHERE replace(replace(replace(value, char(65533), ''), char(65534), ''), char(65535), '')
        GLOB '*[' || char(65533) || ']*';
    SELECT RAISE(ABORT, 'an event with this id was appended before [append.duplicate]')
    WHERE NEW.on_duplicate IS NOT 'ignore' AND EXISTS (
        SELECT 1 FROM postrider_outbox WHERE id = NEW.id
        UNION ALL SELECT 1 FROM postrider_later WHERE id = NEW.id);
    SELECT RAISE(IGNORE) WHERE EXISTS (
        SELECT 1 FROM postrider_outbox WHERE id = NEW.id
        UNION ALL SELECT 1 FROM postrider_later WHERE id = NEW.id);
    INSERT INTO postrider_append (id, key, topic, type, content_type, headers, payload)
    SELECT NEW.id, NEW.key, NEW.topic, NEW.type, NEW.content_type, NEW.headers, NEW.payload
    WHERE NEW.not_before IS NULL;
    -- SQLite alone would take 30 February and a time without a zone, and round to the nearest.
    INSERT INTO postrider_later
        (id, key, topic, type, content_type, headers, payload, not_before_ms)
    SELECT NEW.id, NEW.key, NEW.topic, NEW.type, NEW.content_type, NEW.headers,
        ifnull(NEW.payload, x''),
        iif(ms BETWEEN 0 AND 253402300799999 AND datetime(clock, '+0 days') = clock
            AND (zone = 'Z' OR zone GLOB '[-+][0-9][0-9]:[0-9][0-9]')
            AND (fraction = '' OR fraction <> '.' AND rtrim(fraction, '0123456789') = '.'),
            ms, RAISE(ABORT,
            'not_before must be a time like 2027-01-31T09:00:00Z, 1970 to 9999 [append.invalid]'))
    FROM (SELECT *, strftime('%s', clock || zone) * 1000 + substr(fraction || '000', 2, 3)
            + (rtrim(substr(fraction, 5), '0') <> '') AS ms
        FROM (SELECT clock, ltrim(rest, '.0123456789') AS zone,
                substr(rest, 1, length(rest) - length(ltrim(rest, '.0123456789'))) AS fraction
            FROM (SELECT replace(upper(substr(NEW.not_before, 1, 19)), 'T', ' ') AS clock,
                upper(substr(NEW.not_before, 20)) AS rest)))
    WHERE NEW.not_before IS NOT NULL;
END;

-- For tests, all events as one JSON array. SQLite cannot tell which transaction wrote a row.
CREATE VIEW postrider_appended (result) AS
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

-- Empties a test database. The statement passes the path of the file, because a trigger may not
-- read it where trusted_schema is off. A database in memory has an empty path.
CREATE VIEW postrider_reset_for_tests (file) AS SELECT NULL WHERE 0;

CREATE TRIGGER postrider_delete_events INSTEAD OF INSERT ON postrider_reset_for_tests
BEGIN
    SELECT RAISE(ABORT,
        'nothing was deleted, because the file is not named like shop_test.db [reset.refused]')
    WHERE NEW.file IS NOT '' AND NOT EXISTS (
        SELECT 1 FROM (SELECT lower(replace(NEW.file, '\', '/')) AS place),
            json_each(json_array('test', 'tests', 'testing', 'testdb')) AS word
        -- rtrim leaves the folder.
        WHERE '.' || substr(place, length(rtrim(place, replace(place, '/', ''))) + 1) || '.'
            GLOB '*[-_. 0-9]' || word.value || '[-_. 0-9]*');
    DELETE FROM postrider_outbox;
    DELETE FROM postrider_later;
    DELETE FROM postrider_dead_letter;
    DELETE FROM postrider_inbox;
    -- The numbers start again, so no position holds. A running relay must read its checkpoints.
    UPDATE postrider_checkpoint SET position = zeroblob(16) WHERE position IS NOT NULL;
    UPDATE postrider_partition SET horizon_ms = NULL, horizon_seq = NULL;
    UPDATE postrider_partition SET ended_ms = 0, ended_seq = 0 WHERE ended_seq IS NOT NULL;
    UPDATE postrider_lease SET epoch = epoch + 1;
END;

INSERT INTO postrider_compatibility VALUES (4, 3);
