-- Postrider on SQLite, schema version 5. Print the next upgrade with --from-version 5.
CREATE TABLE IF NOT EXISTS postrider_migration (
    version    INTEGER PRIMARY KEY,
    applied_ms INTEGER NOT NULL
) STRICT;

--> statement-breakpoint
CREATE TABLE postrider_state (
    only_row        INTEGER PRIMARY KEY CHECK (only_row = 1),
    identity        TEXT    NOT NULL,
    generation      INTEGER NOT NULL,
    first_partition INTEGER NOT NULL,
    partition_count INTEGER NOT NULL CHECK (partition_count BETWEEN 1 AND 1024),
    last_version    INTEGER NOT NULL DEFAULT 0
) STRICT;

--> statement-breakpoint
CREATE TABLE postrider_partition (
    number     INTEGER PRIMARY KEY,
    index_no   INTEGER NOT NULL,
    count_no   INTEGER NOT NULL,
    generation INTEGER NOT NULL,
    ended_ms   INTEGER,
    ended_seq  INTEGER,
    horizon_ms  INTEGER,
    horizon_seq INTEGER,
    UNIQUE (count_no, index_no),
    CHECK (index_no BETWEEN 0 AND count_no - 1)
) STRICT;

--> statement-breakpoint
CREATE TABLE postrider_outbox (
    seq          INTEGER PRIMARY KEY,
    partition    INTEGER NOT NULL REFERENCES postrider_partition (number),
    at_ms        INTEGER NOT NULL CHECK (at_ms BETWEEN 0 AND 281474976710655),
    id           BLOB    NOT NULL UNIQUE CHECK (length(id) = 16),
    key          TEXT    NOT NULL CHECK (
        length(CAST(key AS BLOB)) BETWEEN 1 AND 1024
        AND instr(CAST(key AS BLOB), x'00') = 0
        AND key NOT GLOB
            '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'),
    topic        TEXT    NOT NULL CHECK (
        length(CAST(topic AS BLOB)) BETWEEN 1 AND 255
        AND instr(CAST(topic AS BLOB), x'00') = 0
        AND topic NOT GLOB
            '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'),
    type         TEXT    NOT NULL CHECK (
        length(CAST(type AS BLOB)) BETWEEN 1 AND 255
        AND instr(CAST(type AS BLOB), x'00') = 0
        AND type NOT GLOB
            '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'),
    content_type TEXT    NOT NULL CHECK (
        length(CAST(content_type AS BLOB)) BETWEEN 1 AND 255
        AND instr(CAST(content_type AS BLOB), x'00') = 0
        AND content_type NOT GLOB
            '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'),
    headers      TEXT,
    payload      BLOB    NOT NULL CHECK (length(payload) <= 16777216)
) STRICT;

--> statement-breakpoint
CREATE INDEX postrider_outbox_feed ON postrider_outbox (partition);

--> statement-breakpoint
CREATE TRIGGER postrider_outbox_headers
BEFORE INSERT ON postrider_outbox WHEN NEW.headers IS NOT NULL
BEGIN
    SELECT RAISE(ABORT, 'a header is invalid, or there are more than 64 headers')
    WHERE (SELECT count(*) > 64 OR count(*) <> count(DISTINCT lower(key))
           FROM json_each(NEW.headers))
       OR EXISTS (
        SELECT 1 FROM json_each(NEW.headers)
        WHERE type <> 'text'
           OR length(key) NOT BETWEEN 1 AND 128
           OR key GLOB '*[^-!#$%&''*+.^_`|~0-9A-Za-z]*'
           OR length(CAST(value AS BLOB)) > 8192
           OR instr(CAST(value AS BLOB), x'00') > 0
           OR value GLOB '*[' || char(1) || '-' || char(8) || char(10) || '-' || char(31)
                || char(127) || '-' || char(159) || ']*');
END;

--> statement-breakpoint
CREATE TABLE postrider_lease (
    group_name TEXT    NOT NULL,
    partition  TEXT    NOT NULL,
    holder     TEXT    NOT NULL,
    epoch      INTEGER NOT NULL,
    released   INTEGER NOT NULL,
    expires_ms INTEGER NOT NULL,
    boot_id    TEXT    NOT NULL,
    PRIMARY KEY (group_name, partition)
) STRICT, WITHOUT ROWID;

--> statement-breakpoint
CREATE TABLE postrider_relay (
    group_name TEXT    NOT NULL,
    relay      TEXT    NOT NULL,
    expires_ms INTEGER NOT NULL,
    boot_id    TEXT    NOT NULL,
    PRIMARY KEY (group_name, relay)
) STRICT, WITHOUT ROWID;

--> statement-breakpoint
CREATE TABLE postrider_checkpoint (
    consumer    TEXT    NOT NULL,
    partition   TEXT    NOT NULL,
    position    BLOB    CHECK (position IS NULL OR length(position) = 16),
    published   INTEGER NOT NULL DEFAULT 0,
    dropped     INTEGER NOT NULL DEFAULT 0,
    ended       INTEGER NOT NULL DEFAULT 0,
    lease_group TEXT,
    updated_ms  INTEGER NOT NULL,
    PRIMARY KEY (consumer, partition)
) STRICT, WITHOUT ROWID;

--> statement-breakpoint
CREATE TABLE postrider_dead_letter (
    number       INTEGER PRIMARY KEY AUTOINCREMENT,
    consumer     TEXT    NOT NULL,
    partition    TEXT    NOT NULL,
    position     BLOB    NOT NULL,
    state        TEXT    NOT NULL CHECK (state IN ('parked', 'waiting', 'requeued', 'skipped')),
    reason       TEXT    NOT NULL,
    attempts     INTEGER NOT NULL,
    parked_ms    INTEGER NOT NULL,
    updated_ms   INTEGER NOT NULL,
    at_ms        INTEGER NOT NULL,
    malformed    TEXT,
    id           BLOB,
    key          TEXT,
    topic        TEXT,
    type         TEXT,
    content_type TEXT,
    headers      TEXT,
    payload      BLOB    NOT NULL,
    UNIQUE (consumer, partition, position)
) STRICT;

--> statement-breakpoint
CREATE INDEX postrider_dead_letter_key
    ON postrider_dead_letter (consumer, partition, key, state);
--> statement-breakpoint
CREATE INDEX postrider_dead_letter_state
    ON postrider_dead_letter (consumer, partition, state);

--> statement-breakpoint
CREATE TABLE postrider_document (
    number        INTEGER PRIMARY KEY,
    partition_key TEXT    NOT NULL,
    id            TEXT    NOT NULL,
    type          TEXT    NOT NULL,
    data          BLOB    NOT NULL,
    ttl           INTEGER NOT NULL CHECK (ttl = -1 OR ttl > 0),
    deleted       INTEGER NOT NULL,
    version       INTEGER NOT NULL,
    written_ms    INTEGER NOT NULL,
    UNIQUE (partition_key, id)
) STRICT;

--> statement-breakpoint
CREATE INDEX postrider_document_type ON postrider_document (type);
--> statement-breakpoint
CREATE INDEX postrider_document_ttl
    ON postrider_document (written_ms + ttl * 1000) WHERE ttl > 0;

--> statement-breakpoint
CREATE TABLE IF NOT EXISTS postrider_inbox (
    consumer TEXT    NOT NULL,
    id       BLOB    NOT NULL CHECK (length(id) = 16),
    seen_ms  INTEGER NOT NULL,
    PRIMARY KEY (consumer, id)
) STRICT, WITHOUT ROWID;

--> statement-breakpoint
CREATE INDEX IF NOT EXISTS postrider_inbox_seen ON postrider_inbox (consumer, seen_ms);
--> statement-breakpoint
INSERT INTO main.postrider_migration VALUES (1, CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER));

--> statement-breakpoint
CREATE TABLE postrider_sha256 (t INTEGER PRIMARY KEY, k INTEGER NOT NULL) STRICT;
--> statement-breakpoint
INSERT INTO postrider_sha256 (t, k) VALUES
    (0, 1116352408), (1, 1899447441), (2, 3049323471), (3, 3921009573), (4, 961987163), (5,
    1508970993), (6, 2453635748), (7, 2870763221), (8, 3624381080), (9, 310598401), (10,
    607225278), (11, 1426881987), (12, 1925078388), (13, 2162078206), (14, 2614888103), (15,
    3248222580), (16, 3835390401), (17, 4022224774), (18, 264347078), (19, 604807628), (20,
    770255983), (21, 1249150122), (22, 1555081692), (23, 1996064986), (24, 2554220882), (25,
    2821834349), (26, 2952996808), (27, 3210313671), (28, 3336571891), (29, 3584528711), (30,
    113926993), (31, 338241895), (32, 666307205), (33, 773529912), (34, 1294757372), (35,
    1396182291), (36, 1695183700), (37, 1986661051), (38, 2177026350), (39, 2456956037), (40,
    2730485921), (41, 2820302411), (42, 3259730800), (43, 3345764771), (44, 3516065817), (45,
    3600352804), (46, 4094571909), (47, 275423344), (48, 430227734), (49, 506948616), (50,
    659060556), (51, 883997877), (52, 958139571), (53, 1322822218), (54, 1537002063), (55,
    1747873779), (56, 1955562222), (57, 2024104815), (58, 2227730452), (59, 2361852424), (60,
    2428436474), (61, 2756734187), (62, 3204031479), (63, 3329325298);

--> statement-breakpoint
CREATE VIEW postrider_append AS
    SELECT id, key, topic, type, content_type, headers, payload FROM postrider_outbox;

--> statement-breakpoint
CREATE TRIGGER postrider_append_by_sql INSTEAD OF INSERT ON postrider_append
BEGIN
    SELECT CASE
        WHEN ifnull(NEW.key, '') = ''
            THEN RAISE(ABORT, 'key is empty; give it at least one character')
        WHEN length(CAST(NEW.key AS BLOB)) > 1024
            THEN RAISE(ABORT, 'key has more than 1,024 bytes')
        WHEN instr(CAST(NEW.key AS BLOB), x'00') > 0
            OR NEW.key GLOB
                '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'
            THEN RAISE(ABORT, 'key has a control character; remove it')
        WHEN ifnull(NEW.topic, '') = ''
            THEN RAISE(ABORT, 'topic is empty; give it at least one character')
        WHEN length(CAST(NEW.topic AS BLOB)) > 255
            THEN RAISE(ABORT, 'topic has more than 255 bytes')
        WHEN instr(CAST(NEW.topic AS BLOB), x'00') > 0
            OR NEW.topic GLOB
                '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'
            THEN RAISE(ABORT, 'topic has a control character; remove it')
        WHEN ifnull(NEW.type, '') = ''
            THEN RAISE(ABORT, 'type is empty; give it at least one character')
        WHEN length(CAST(NEW.type AS BLOB)) > 255
            THEN RAISE(ABORT, 'type has more than 255 bytes')
        WHEN instr(CAST(NEW.type AS BLOB), x'00') > 0
            OR NEW.type GLOB
                '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'
            THEN RAISE(ABORT, 'type has a control character; remove it')
        WHEN length(CAST(NEW.payload AS BLOB)) > 16777216
            THEN RAISE(ABORT, 'payload has more than 16,777,216 bytes; send a reference instead')
        WHEN NEW.id IS NOT NULL AND (typeof(NEW.id) <> 'blob' OR length(NEW.id) <> 16)
            THEN RAISE(ABORT, 'id must be a UUID as a blob of 16 bytes, or be left out')
        WHEN NEW.headers IS NOT NULL AND NOT json_valid(NEW.headers)
            THEN RAISE(ABORT, 'headers are not valid JSON; pass an object with string values')
        WHEN NEW.headers IS NOT NULL AND json_type(NEW.headers) <> 'object'
            THEN RAISE(ABORT, 'headers must be a JSON object with string values')
    END;
    INSERT INTO postrider_outbox
        (partition, id, key, topic, type, content_type, headers, payload, at_ms)
    SELECT s.first_partition + ifnull(
        (WITH RECURSIVE
        digit(n) AS (VALUES (1), (2), (3), (4), (5), (6), (7), (8)),
        bytes(n) AS (SELECT length(CAST(NEW.key AS BLOB))),
        m(text, blocks) AS (
            SELECT hex(CAST(NEW.key AS BLOB)) || '80'
                || hex(zeroblob(((n + 8) / 64 + 1) * 64 - n - 9)) || printf('%016X', 8 * n),
                (n + 8) / 64 + 1 FROM bytes),
        step(b, t, h0, h1, h2, h3, h4, h5, h6, h7,
            sa, sb, sc, sd, se, sf, sg, sh,
            w1, w2, w3, w4, w5, w6, w7, w8, w9, w10, w11, w12, w13, w14, w15, w16) AS (
            SELECT
                0, 0, 1779033703, 3144134277, 1013904242, 2773480762, 1359893119, 2600822924,
                528734635, 1541459225, 1779033703, 3144134277, 1013904242, 2773480762,
                1359893119, 2600822924, 528734635, 1541459225, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
                0, 0, 0, 0, (SELECT sum((instr('0123456789ABCDEF', substr(m.text, 8*(0) + d.n,
                1))-1) << (32-4*d.n)) FROM digit d)
            FROM m
            UNION ALL SELECT
                b + (t = 64), (t + 1)%65, iif(t < 64, h0, h0 + sa & 4294967295), iif(t < 64, h1,
                h1 + sb & 4294967295), iif(t < 64, h2, h2 + sc & 4294967295), iif(t < 64, h3, h3
                + sd & 4294967295), iif(t < 64, h4, h4 + se & 4294967295), iif(t < 64, h5, h5 +
                sf & 4294967295), iif(t < 64, h6, h6 + sg & 4294967295), iif(t < 64, h7, h7 + sh
                & 4294967295), iif(t < 64, (sh + (((((((se << 32 | se) >> 6) | ((se << 32 | se)
                >> 11)) - (((se << 32 | se) >> 6) & ((se << 32 | se) >> 11))) | ((se << 32 | se)
                >> 25)) - (((((se << 32 | se) >> 6) | ((se << 32 | se) >> 11)) - (((se << 32 |
                se) >> 6) & ((se << 32 | se) >> 11))) & ((se << 32 | se) >> 25))) & 4294967295)
                + ((se & sf) | ((~se & 4294967295) & sg)) + (SELECT k FROM postrider_sha256
                WHERE t = step.t) + w16 + (((((((sa << 32 | sa) >> 2) | ((sa << 32 | sa) >> 13))
                - (((sa << 32 | sa) >> 2) & ((sa << 32 | sa) >> 13))) | ((sa << 32 | sa) >> 22))
                - (((((sa << 32 | sa) >> 2) | ((sa << 32 | sa) >> 13)) - (((sa << 32 | sa) >> 2)
                & ((sa << 32 | sa) >> 13))) & ((sa << 32 | sa) >> 22))) & 4294967295) + ((sa &
                sb) | (sc & (sa | sb)))) & 4294967295, h0 + sa & 4294967295), iif(t < 64, sa, h1
                + sb & 4294967295), iif(t < 64, sb, h2 + sc & 4294967295), iif(t < 64, sc, h3 +
                sd & 4294967295), iif(t < 64, (sd + sh + (((((((se << 32 | se) >> 6) | ((se <<
                32 | se) >> 11)) - (((se << 32 | se) >> 6) & ((se << 32 | se) >> 11))) | ((se <<
                32 | se) >> 25)) - (((((se << 32 | se) >> 6) | ((se << 32 | se) >> 11)) - (((se
                << 32 | se) >> 6) & ((se << 32 | se) >> 11))) & ((se << 32 | se) >> 25))) &
                4294967295) + ((se & sf) | ((~se & 4294967295) & sg)) + (SELECT k FROM
                postrider_sha256 WHERE t = step.t) + w16) & 4294967295, h4 + se & 4294967295),
                iif(t < 64, se, h5 + sf & 4294967295), iif(t < 64, sf, h6 + sg & 4294967295),
                iif(t < 64, sg, h7 + sh & 4294967295), w2, w3, w4, w5, w6, w7, w8, w9, w10, w11,
                w12, w13, w14, w15, w16, CASE WHEN t = 64 THEN (SELECT
                sum((instr('0123456789ABCDEF', substr(m.text, 8*(16*(b + 1)) + d.n, 1))-1) <<
                (32-4*d.n)) FROM digit d) WHEN t < 15 THEN (SELECT
                sum((instr('0123456789ABCDEF', substr(m.text, 8*(16*b + t + 1) + d.n, 1))-1) <<
                (32-4*d.n)) FROM digit d) ELSE ((((((((w15 << 32 | w15) >> 17) | ((w15 << 32 |
                w15) >> 19)) - (((w15 << 32 | w15) >> 17) & ((w15 << 32 | w15) >> 19))) | (w15
                >> 10)) - (((((w15 << 32 | w15) >> 17) | ((w15 << 32 | w15) >> 19)) - (((w15 <<
                32 | w15) >> 17) & ((w15 << 32 | w15) >> 19))) & (w15 >> 10))) & 4294967295) +
                w10 + (((((((w2 << 32 | w2) >> 7) | ((w2 << 32 | w2) >> 18)) - (((w2 << 32 | w2)
                >> 7) & ((w2 << 32 | w2) >> 18))) | (w2 >> 3)) - (((((w2 << 32 | w2) >> 7) |
                ((w2 << 32 | w2) >> 18)) - (((w2 << 32 | w2) >> 7) & ((w2 << 32 | w2) >> 18))) &
                (w2 >> 3))) & 4294967295) + w1) & 4294967295 END
            FROM step, m WHERE b < m.blocks)
        SELECT h0 FROM step, m WHERE b = m.blocks), 0) % s.partition_count,
        ifnull(NEW.id, CAST(randomblob(6) || substr(
            x'404142434445464748494a4b4c4d4e4f', 1 + abs(random() % 16), 1) || randomblob(1)
            || substr(x'808182838485868788898a8b8c8d8e8f909192939495969798999a9b9c9d9e9f'
                || x'a0a1a2a3a4a5a6a7a8a9aaabacadaeafb0b1b2b3b4b5b6b7b8b9babbbcbdbebf',
                1 + abs(random() % 64), 1) || randomblob(7) AS BLOB)),
        NEW.key, NEW.topic, NEW.type, ifnull(NEW.content_type, 'application/octet-stream'),
        NEW.headers, CAST(ifnull(NEW.payload, x'') AS BLOB),
        max(CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER),
            ifnull((SELECT at_ms FROM postrider_outbox ORDER BY seq DESC LIMIT 1), 0))
    FROM postrider_state s;
END;
--> statement-breakpoint
INSERT INTO main.postrider_migration VALUES (2, CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER));
--> statement-breakpoint
CREATE TABLE postrider_history (
    number INTEGER PRIMARY KEY CHECK (number > 0),
    at_ms  INTEGER NOT NULL,
    entry  TEXT    NOT NULL CHECK (length(CAST(entry AS BLOB)) <= 131072)
) STRICT;

--> statement-breakpoint
CREATE TABLE postrider_compatibility (
    version         INTEGER PRIMARY KEY,
    compatible_from INTEGER NOT NULL
) STRICT;
--> statement-breakpoint
INSERT INTO postrider_compatibility VALUES (3, 3);
--> statement-breakpoint
INSERT INTO main.postrider_migration VALUES (3, CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER));

--> statement-breakpoint
ALTER TABLE postrider_checkpoint ADD COLUMN filtered INTEGER NOT NULL DEFAULT 0;

--> statement-breakpoint
ALTER TABLE postrider_dead_letter ADD COLUMN attempt_log TEXT;

--> statement-breakpoint
CREATE TABLE postrider_rate (
    consumer TEXT    NOT NULL PRIMARY KEY,
    until_us INTEGER NOT NULL,
    boot_id  TEXT    NOT NULL
) STRICT, WITHOUT ROWID;

--> statement-breakpoint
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

--> statement-breakpoint
CREATE INDEX postrider_later_due ON postrider_later (not_before_ms);

--> statement-breakpoint
CREATE TRIGGER postrider_outbox_later_id BEFORE INSERT ON postrider_outbox
    WHEN EXISTS (SELECT 1 FROM postrider_later WHERE id = NEW.id)
BEGIN
    INSERT INTO postrider_later
        (not_before_ms, id, key, topic, type, content_type, headers, payload)
    SELECT not_before_ms, id, key, topic, type, content_type, headers, payload
    FROM postrider_later WHERE id = NEW.id;
    SELECT RAISE(IGNORE);
END;

--> statement-breakpoint
CREATE VIEW postrider_append_many (events, bytes, on_duplicate) AS SELECT NULL, NULL, NULL WHERE 0;

--> statement-breakpoint
CREATE VIEW postrider_append_one AS
    SELECT *, NULL AS on_duplicate, NULL AS not_before FROM postrider_append WHERE 0;

--> statement-breakpoint
CREATE VIEW postrider_append_at AS
    SELECT NULL AS not_before, *, NULL AS on_duplicate FROM postrider_append WHERE 0;

--> statement-breakpoint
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

--> statement-breakpoint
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

--> statement-breakpoint
CREATE VIEW postrider_reset_for_tests (file) AS SELECT NULL WHERE 0;

--> statement-breakpoint
CREATE TRIGGER postrider_delete_events INSTEAD OF INSERT ON postrider_reset_for_tests
BEGIN
    SELECT RAISE(ABORT,
        'nothing was deleted, because the file is not named like shop_test.db [reset.refused]')
    WHERE NEW.file IS NOT '' AND NOT EXISTS (
        SELECT 1 FROM (SELECT lower(replace(NEW.file, '\', '/')) AS place),
            json_each(json_array('test', 'tests', 'testing', 'testdb')) AS word
        WHERE '.' || substr(place, length(rtrim(place, replace(place, '/', ''))) + 1) || '.'
            GLOB '*[-_. 0-9]' || word.value || '[-_. 0-9]*');
    DELETE FROM postrider_outbox;
    DELETE FROM postrider_later;
    DELETE FROM postrider_dead_letter;
    DELETE FROM postrider_inbox;
    UPDATE postrider_checkpoint SET position = zeroblob(16) WHERE position IS NOT NULL;
    UPDATE postrider_partition SET horizon_ms = NULL, horizon_seq = NULL;
    UPDATE postrider_partition SET ended_ms = 0, ended_seq = 0 WHERE ended_seq IS NOT NULL;
    UPDATE postrider_lease SET epoch = epoch + 1;
END;

--> statement-breakpoint
INSERT INTO postrider_compatibility VALUES (4, 3);
--> statement-breakpoint
INSERT INTO main.postrider_migration VALUES (4, CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER));
--> statement-breakpoint
CREATE TRIGGER postrider_outbox_header_object
BEFORE INSERT ON postrider_outbox WHEN json_type(NEW.headers) <> 'object'
BEGIN
    SELECT RAISE(ABORT, 'headers must be a JSON object');
END;

--> statement-breakpoint
CREATE TRIGGER postrider_check_members INSTEAD OF INSERT ON postrider_append_many
    WHEN json_valid(NEW.events)
BEGIN
    SELECT RAISE(ABORT,
        'an event has an unknown member; check the spelling of each name [append.invalid]')
    FROM json_each(NEW.events) AS event, json_each(iif(event.type = 'object', event.value, '{}'))
        AS member
    WHERE member.key NOT IN
        ('key', 'topic', 'type', 'content_type', 'headers', 'at', 'length', 'not_before', 'id')
        AND NOT (member.key = 'base64' AND member.value = '');
END;

--> statement-breakpoint
ALTER TABLE postrider_relay ADD COLUMN ttl_ms INTEGER;

--> statement-breakpoint
CREATE TABLE IF NOT EXISTS postrider_inbox_cursor (
    consumer    TEXT NOT NULL PRIMARY KEY,
    feed_cursor TEXT NOT NULL
) STRICT, WITHOUT ROWID;

--> statement-breakpoint
CREATE TRIGGER postrider_delete_cursors INSTEAD OF INSERT ON postrider_reset_for_tests
BEGIN
    DELETE FROM postrider_inbox_cursor;
END;

--> statement-breakpoint
INSERT INTO postrider_compatibility VALUES (5, 3);
--> statement-breakpoint
INSERT INTO main.postrider_migration VALUES (5, CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER));
--> statement-breakpoint
DROP TRIGGER IF EXISTS main.postrider_append_by_sql;
--> statement-breakpoint
CREATE TRIGGER postrider_append_by_sql INSTEAD OF INSERT ON postrider_append
BEGIN
    INSERT INTO postrider_state
        (only_row, identity, generation, first_partition, partition_count, last_version)
    SELECT 1, 'sqlite:' || lower(hex(randomblob(16))),
        ifnull((SELECT max(generation) FROM postrider_partition), 0),
        ifnull((SELECT max(number) FROM postrider_partition WHERE index_no = 0), 0),
        ifnull((SELECT max(count_no) FROM postrider_partition), 8),
        ifnull((SELECT max(version) FROM postrider_document), 0)
    WHERE NOT EXISTS (SELECT 1 FROM postrider_state);
    INSERT INTO postrider_partition (number, index_no, count_no, generation)
    SELECT s.first_partition + i.n, i.n, s.partition_count, s.generation
    FROM postrider_state s,
        (WITH RECURSIVE i(n) AS (VALUES (0) UNION ALL SELECT n + 1 FROM i WHERE n < 1023)
        SELECT n FROM i) i
    WHERE NOT EXISTS (SELECT 1 FROM postrider_partition) AND i.n < s.partition_count;
    INSERT INTO postrider_sha256 (t, k) SELECT * FROM (VALUES
    (0, 1116352408), (1, 1899447441), (2, 3049323471), (3, 3921009573), (4, 961987163), (5,
    1508970993), (6, 2453635748), (7, 2870763221), (8, 3624381080), (9, 310598401), (10,
    607225278), (11, 1426881987), (12, 1925078388), (13, 2162078206), (14, 2614888103), (15,
    3248222580), (16, 3835390401), (17, 4022224774), (18, 264347078), (19, 604807628), (20,
    770255983), (21, 1249150122), (22, 1555081692), (23, 1996064986), (24, 2554220882), (25,
    2821834349), (26, 2952996808), (27, 3210313671), (28, 3336571891), (29, 3584528711), (30,
    113926993), (31, 338241895), (32, 666307205), (33, 773529912), (34, 1294757372), (35,
    1396182291), (36, 1695183700), (37, 1986661051), (38, 2177026350), (39, 2456956037), (40,
    2730485921), (41, 2820302411), (42, 3259730800), (43, 3345764771), (44, 3516065817), (45,
    3600352804), (46, 4094571909), (47, 275423344), (48, 430227734), (49, 506948616), (50,
    659060556), (51, 883997877), (52, 958139571), (53, 1322822218), (54, 1537002063), (55,
    1747873779), (56, 1955562222), (57, 2024104815), (58, 2227730452), (59, 2361852424), (60,
    2428436474), (61, 2756734187), (62, 3204031479), (63, 3329325298))
    WHERE NOT EXISTS (SELECT 1 FROM postrider_sha256);
    SELECT CASE
        WHEN ifnull(NEW.key, '') = ''
            THEN RAISE(ABORT, 'key is empty; give it at least one character')
        WHEN length(CAST(NEW.key AS BLOB)) > 1024
            THEN RAISE(ABORT, 'key has more than 1,024 bytes')
        WHEN instr(CAST(NEW.key AS BLOB), x'00') > 0
            OR NEW.key GLOB
                '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'
            THEN RAISE(ABORT, 'key has a control character; remove it')
        WHEN ifnull(NEW.topic, '') = ''
            THEN RAISE(ABORT, 'topic is empty; give it at least one character')
        WHEN length(CAST(NEW.topic AS BLOB)) > 255
            THEN RAISE(ABORT, 'topic has more than 255 bytes')
        WHEN instr(CAST(NEW.topic AS BLOB), x'00') > 0
            OR NEW.topic GLOB
                '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'
            THEN RAISE(ABORT, 'topic has a control character; remove it')
        WHEN ifnull(NEW.type, '') = ''
            THEN RAISE(ABORT, 'type is empty; give it at least one character')
        WHEN length(CAST(NEW.type AS BLOB)) > 255
            THEN RAISE(ABORT, 'type has more than 255 bytes')
        WHEN instr(CAST(NEW.type AS BLOB), x'00') > 0
            OR NEW.type GLOB
                '*[' || char(1) || '-' || char(31) || char(127) || '-' || char(159) || ']*'
            THEN RAISE(ABORT, 'type has a control character; remove it')
        WHEN length(CAST(NEW.payload AS BLOB)) > 16777216
            THEN RAISE(ABORT, 'payload has more than 16,777,216 bytes; send a reference instead')
        WHEN NEW.id IS NOT NULL AND (typeof(NEW.id) <> 'blob' OR length(NEW.id) <> 16)
            THEN RAISE(ABORT, 'id must be a UUID as a blob of 16 bytes, or be left out')
        WHEN NEW.headers IS NOT NULL AND NOT json_valid(NEW.headers)
            THEN RAISE(ABORT, 'headers are not valid JSON; pass an object with string values')
        WHEN NEW.headers IS NOT NULL AND json_type(NEW.headers) <> 'object'
            THEN RAISE(ABORT, 'headers must be a JSON object with string values')
    END;
    INSERT INTO postrider_outbox
        (partition, id, key, topic, type, content_type, headers, payload, at_ms)
    SELECT s.first_partition + ifnull(
        (WITH RECURSIVE
        digit(n) AS (VALUES (1), (2), (3), (4), (5), (6), (7), (8)),
        bytes(n) AS (SELECT length(CAST(NEW.key AS BLOB))),
        m(text, blocks) AS (
            SELECT hex(CAST(NEW.key AS BLOB)) || '80'
                || hex(zeroblob(((n + 8) / 64 + 1) * 64 - n - 9)) || printf('%016X', 8 * n),
                (n + 8) / 64 + 1 FROM bytes),
        step(b, t, h0, h1, h2, h3, h4, h5, h6, h7,
            sa, sb, sc, sd, se, sf, sg, sh,
            w1, w2, w3, w4, w5, w6, w7, w8, w9, w10, w11, w12, w13, w14, w15, w16) AS (
            SELECT
                0, 0, 1779033703, 3144134277, 1013904242, 2773480762, 1359893119, 2600822924,
                528734635, 1541459225, 1779033703, 3144134277, 1013904242, 2773480762,
                1359893119, 2600822924, 528734635, 1541459225, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
                0, 0, 0, 0, (SELECT sum((instr('0123456789ABCDEF', substr(m.text, 8*(0) + d.n,
                1))-1) << (32-4*d.n)) FROM digit d)
            FROM m
            UNION ALL SELECT
                b + (t = 64), (t + 1)%65, iif(t < 64, h0, h0 + sa & 4294967295), iif(t < 64, h1,
                h1 + sb & 4294967295), iif(t < 64, h2, h2 + sc & 4294967295), iif(t < 64, h3, h3
                + sd & 4294967295), iif(t < 64, h4, h4 + se & 4294967295), iif(t < 64, h5, h5 +
                sf & 4294967295), iif(t < 64, h6, h6 + sg & 4294967295), iif(t < 64, h7, h7 + sh
                & 4294967295), iif(t < 64, (sh + (((((((se << 32 | se) >> 6) | ((se << 32 | se)
                >> 11)) - (((se << 32 | se) >> 6) & ((se << 32 | se) >> 11))) | ((se << 32 | se)
                >> 25)) - (((((se << 32 | se) >> 6) | ((se << 32 | se) >> 11)) - (((se << 32 |
                se) >> 6) & ((se << 32 | se) >> 11))) & ((se << 32 | se) >> 25))) & 4294967295)
                + ((se & sf) | ((~se & 4294967295) & sg)) + (SELECT k FROM postrider_sha256
                WHERE t = step.t) + w16 + (((((((sa << 32 | sa) >> 2) | ((sa << 32 | sa) >> 13))
                - (((sa << 32 | sa) >> 2) & ((sa << 32 | sa) >> 13))) | ((sa << 32 | sa) >> 22))
                - (((((sa << 32 | sa) >> 2) | ((sa << 32 | sa) >> 13)) - (((sa << 32 | sa) >> 2)
                & ((sa << 32 | sa) >> 13))) & ((sa << 32 | sa) >> 22))) & 4294967295) + ((sa &
                sb) | (sc & (sa | sb)))) & 4294967295, h0 + sa & 4294967295), iif(t < 64, sa, h1
                + sb & 4294967295), iif(t < 64, sb, h2 + sc & 4294967295), iif(t < 64, sc, h3 +
                sd & 4294967295), iif(t < 64, (sd + sh + (((((((se << 32 | se) >> 6) | ((se <<
                32 | se) >> 11)) - (((se << 32 | se) >> 6) & ((se << 32 | se) >> 11))) | ((se <<
                32 | se) >> 25)) - (((((se << 32 | se) >> 6) | ((se << 32 | se) >> 11)) - (((se
                << 32 | se) >> 6) & ((se << 32 | se) >> 11))) & ((se << 32 | se) >> 25))) &
                4294967295) + ((se & sf) | ((~se & 4294967295) & sg)) + (SELECT k FROM
                postrider_sha256 WHERE t = step.t) + w16) & 4294967295, h4 + se & 4294967295),
                iif(t < 64, se, h5 + sf & 4294967295), iif(t < 64, sf, h6 + sg & 4294967295),
                iif(t < 64, sg, h7 + sh & 4294967295), w2, w3, w4, w5, w6, w7, w8, w9, w10, w11,
                w12, w13, w14, w15, w16, CASE WHEN t = 64 THEN (SELECT
                sum((instr('0123456789ABCDEF', substr(m.text, 8*(16*(b + 1)) + d.n, 1))-1) <<
                (32-4*d.n)) FROM digit d) WHEN t < 15 THEN (SELECT
                sum((instr('0123456789ABCDEF', substr(m.text, 8*(16*b + t + 1) + d.n, 1))-1) <<
                (32-4*d.n)) FROM digit d) ELSE ((((((((w15 << 32 | w15) >> 17) | ((w15 << 32 |
                w15) >> 19)) - (((w15 << 32 | w15) >> 17) & ((w15 << 32 | w15) >> 19))) | (w15
                >> 10)) - (((((w15 << 32 | w15) >> 17) | ((w15 << 32 | w15) >> 19)) - (((w15 <<
                32 | w15) >> 17) & ((w15 << 32 | w15) >> 19))) & (w15 >> 10))) & 4294967295) +
                w10 + (((((((w2 << 32 | w2) >> 7) | ((w2 << 32 | w2) >> 18)) - (((w2 << 32 | w2)
                >> 7) & ((w2 << 32 | w2) >> 18))) | (w2 >> 3)) - (((((w2 << 32 | w2) >> 7) |
                ((w2 << 32 | w2) >> 18)) - (((w2 << 32 | w2) >> 7) & ((w2 << 32 | w2) >> 18))) &
                (w2 >> 3))) & 4294967295) + w1) & 4294967295 END
            FROM step, m WHERE b < m.blocks)
        SELECT h0 FROM step, m WHERE b = m.blocks), 0) % s.partition_count,
        ifnull(NEW.id, CAST(randomblob(6) || substr(
            x'404142434445464748494a4b4c4d4e4f', 1 + abs(random() % 16), 1) || randomblob(1)
            || substr(x'808182838485868788898a8b8c8d8e8f909192939495969798999a9b9c9d9e9f'
                || x'a0a1a2a3a4a5a6a7a8a9aaabacadaeafb0b1b2b3b4b5b6b7b8b9babbbcbdbebf',
                1 + abs(random() % 64), 1) || randomblob(7) AS BLOB)),
        NEW.key, NEW.topic, NEW.type, ifnull(NEW.content_type, 'application/octet-stream'),
        NEW.headers, CAST(ifnull(NEW.payload, x'') AS BLOB),
        max(CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER),
            ifnull((SELECT at_ms FROM postrider_outbox ORDER BY seq DESC LIMIT 1), 0))
    FROM postrider_state s;
END;
