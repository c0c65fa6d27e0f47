-- Appends batches and delayed events. Postrider's packages for other languages use these views.
--
-- Each view has no rows, and acts as a procedure: its columns are the arguments, and its INSTEAD OF
-- triggers do the work. Every error message ends in a code in brackets, by which the packages
-- recognise the error.

-- An insert into this view appends all events of a batch, or none.
--
-- The column events is a JSON array of objects with the members key, topic, type, content_type,
-- headers, at, length and, for a delayed event, not_before. JSON cannot hold binary data, so the
-- blob in the column bytes has each event's 16-byte id at the offset `at`, followed by `length`
-- bytes of payload. The column on_duplicate says what to do if an id exists: 'fail' or 'ignore'.
CREATE VIEW IF NOT EXISTS postrider_append_many (events, bytes, on_duplicate) AS
    SELECT NULL, NULL, NULL WHERE 0;
--> statement-breakpoint

-- The triggers of postrider_append_many and postrider_append_at pass each event to this view, so
-- that both share one set of checks.
CREATE VIEW IF NOT EXISTS postrider_append_one AS
    SELECT *, NULL AS on_duplicate, NULL AS not_before FROM postrider_append WHERE 0;
--> statement-breakpoint

-- An insert into this view appends one event that is not delivered before the time not_before. The
-- other columns are those of postrider_append, and on_duplicate.
CREATE VIEW IF NOT EXISTS postrider_append_at AS
    SELECT NULL AS not_before, *, NULL AS on_duplicate FROM postrider_append WHERE 0;
--> statement-breakpoint

-- Fills in the defaults of a delayed event, such as a random UUID as its id.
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
        -- SQLite's datetime() returns UTC without naming the zone, so a time in that form gets a Z.
        -- For invalid input, datetime() returns NULL. NULL therefore becomes a text that is refused
        -- later, rather than an event that is delivered at once.
        ifnull(NEW.not_before, '')
            || iif(ltrim(substr(NEW.not_before, 11), ' 0123456789:.') = '', 'Z', ''));
END;
--> statement-breakpoint

CREATE TRIGGER postrider_split_events INSTEAD OF INSERT ON postrider_append_many
BEGIN
    SELECT CASE
        WHEN ifnull(NEW.on_duplicate, 'fail') NOT IN ('fail', 'ignore')
            THEN RAISE(ABORT, 'on_duplicate must be fail or ignore [append.invalid]')
        WHEN iif(json_valid(NEW.events), json_type(NEW.events), '') <> 'array'
            OR EXISTS (SELECT 1 FROM json_each(NEW.events) WHERE type <> 'object')
            THEN RAISE(ABORT, 'events must be a JSON array of objects [append.invalid]')
        -- The test for NUL reads the JSON text, because older versions of SQLite silently cut a
        -- string at that character when they extract it.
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
--> statement-breakpoint

-- Checks one event, and appends it to the outbox, or to postrider_later if it has a not_before. The
-- outbox enforces the same limits, but its errors have no code that a client could recognise.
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
    -- Half of a UTF-16 surrogate pair is not valid UTF-8, and GLOB reads it as U+FFFD (65533). GLOB
    -- reads the valid characters U+FFFD to U+FFFF in the same way, so they are removed before the
    -- test.
    SELECT RAISE(ABORT, 'a text has half of a surrogate pair [append.invalid]')
    FROM (SELECT NEW.key || NEW.topic || NEW.type || NEW.content_type AS value
        UNION ALL SELECT value FROM json_each(NEW.headers))
    WHERE replace(replace(replace(value, char(65533), ''), char(65534), ''), char(65535), '')
        GLOB '*[' || char(65533) || ']*';
    SELECT RAISE(ABORT, 'an event with this id was appended before [append.duplicate]')
    WHERE NEW.on_duplicate IS NOT 'ignore' AND EXISTS (
        SELECT 1 FROM postrider_outbox WHERE id = NEW.id
        UNION ALL SELECT 1 FROM postrider_later WHERE id = NEW.id);
    -- A duplicate id is skipped explicitly, because INSERT OR IGNORE would also silently skip an
    -- event that violates another constraint.
    SELECT RAISE(IGNORE) WHERE EXISTS (
        SELECT 1 FROM postrider_outbox WHERE id = NEW.id
        UNION ALL SELECT 1 FROM postrider_later WHERE id = NEW.id);
    INSERT INTO postrider_append (id, key, topic, type, content_type, headers, payload)
    SELECT NEW.id, NEW.key, NEW.topic, NEW.type, NEW.content_type, NEW.headers, NEW.payload
    WHERE NEW.not_before IS NULL;
    -- The query parses not_before as RFC 3339, and rounds it up to the millisecond so that the
    -- event is never early. SQLite's date functions alone would accept 30 February or a time
    -- without a zone, and could round down.
    INSERT INTO postrider_later
        (id, key, topic, type, content_type, headers, payload, not_before_ms)
    SELECT NEW.id, NEW.key, NEW.topic, NEW.type, NEW.content_type, NEW.headers,
        ifnull(NEW.payload, x''),
        iif(due_ms BETWEEN 0 AND 253402300799999 AND datetime(clock, '+0 days') = clock
            AND (zone = 'Z' OR zone GLOB '[-+][0-9][0-9]:[0-9][0-9]')
            AND (fraction = '' OR fraction <> '.' AND rtrim(fraction, '0123456789') = '.'),
            due_ms, RAISE(ABORT,
            'not_before must be a time like 2027-01-31T09:00:00Z, 1970 to 9999 [append.invalid]'))
    FROM (SELECT *, strftime('%s', clock || zone) * 1000 + substr(fraction || '000', 2, 3)
            + (rtrim(substr(fraction, 5), '0') <> '') AS due_ms
        FROM (SELECT clock, ltrim(rest, '.0123456789') AS zone,
                substr(rest, 1, length(rest) - length(ltrim(rest, '.0123456789'))) AS fraction
            FROM (SELECT replace(upper(substr(NEW.not_before, 1, 19)), 'T', ' ') AS clock,
                upper(substr(NEW.not_before, 20)) AS rest)))
    WHERE NEW.not_before IS NOT NULL;
END;
--> statement-breakpoint

-- Refuses a JSON member whose name looks like a misspelling of an optional member. If a misspelt
-- not_before were ignored, its event would be delivered at once. Names count as alike if they
-- differ only in case, in separators, and in at most two adjacent letters. Other unknown members
-- are ignored.
CREATE TRIGGER postrider_check_spelling INSTEAD OF INSERT ON postrider_append_many
    WHEN json_valid(NEW.events)
BEGIN
    SELECT RAISE(ABORT,
        'an event has an unknown member; check the spelling of each name [append.invalid]')
    FROM (SELECT replace(replace(replace(lower(member.key), '_', ''), '-', ''), ' ', '') AS name
        FROM json_each(NEW.events) AS event,
            json_each(iif(event.type = 'object', event.value, '{}')) AS member
        WHERE member.key NOT IN
            ('key', 'topic', 'type', 'content_type', 'headers', 'at', 'length', 'not_before', 'id')
            -- Other databases take the payload in the member base64. On SQLite that payload would
            -- be lost, so the member is allowed only if it is empty, as Postrider's Go package
            -- sends it.
            AND NOT (member.key = 'base64' AND member.value = ''))
    WHERE name IN ('base64', 'id') OR EXISTS (SELECT 1
        FROM json_each('["contenttype","headers","notbefore"]') AS known,
            json_each('[0,1,2,3,4,5,6,7,8,9]') AS prefix
        WHERE abs(length(name) - length(known.value)) < 2
            AND name GLOB substr(known.value, 1, prefix.value) || '*'
                || substr(known.value, prefix.value + 3));
END;
