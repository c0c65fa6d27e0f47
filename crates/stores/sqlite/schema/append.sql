-- Lets a program in any language append an event, in the transaction that changes its own data:
--
--     INSERT INTO postrider_append (key, topic, type, content_type, payload)
--     VALUES ('order-42', 'orders', 'OrderPlaced', 'application/json', '{"total": 7}')
--
-- The columns id (a blob of 16 bytes) and headers (a JSON object of strings) are optional. SQLite
-- has no stored procedures, so a view with an INSTEAD OF trigger takes the place of one.

-- Holds the constant k for each round t of SHA-256 (FIPS 180-4, section 4.2.2). The trigger
-- postrider_append_by_sql fills the table whenever it finds it empty.
CREATE TABLE IF NOT EXISTS postrider_sha256 (t INTEGER PRIMARY KEY, k INTEGER NOT NULL) STRICT;
--> statement-breakpoint

CREATE VIEW IF NOT EXISTS postrider_append AS
    SELECT id, key, topic, type, content_type, headers, payload FROM postrider_outbox;
--> statement-breakpoint

-- Inserts the event into its key's partition. The first four bytes of the key's SHA-256 choose the
-- partition, as they do in the Rust library. SQLite has no such hash function, so a recursive query
-- computes it, which takes about 0.5 ms for a short key.
CREATE TRIGGER postrider_append_by_sql INSTEAD OF INSERT ON postrider_append
BEGIN
{seed}
    INSERT INTO postrider_sha256 (t, k) SELECT * FROM (VALUES
        (0, 0x428a2f98), (1, 0x71374491), (2, 0xb5c0fbcf), (3, 0xe9b5dba5), (4, 0x3956c25b),
        (5, 0x59f111f1), (6, 0x923f82a4), (7, 0xab1c5ed5), (8, 0xd807aa98), (9, 0x12835b01),
        (10, 0x243185be), (11, 0x550c7dc3), (12, 0x72be5d74), (13, 0x80deb1fe), (14, 0x9bdc06a7),
        (15, 0xc19bf174), (16, 0xe49b69c1), (17, 0xefbe4786), (18, 0x0fc19dc6), (19, 0x240ca1cc),
        (20, 0x2de92c6f), (21, 0x4a7484aa), (22, 0x5cb0a9dc), (23, 0x76f988da), (24, 0x983e5152),
        (25, 0xa831c66d), (26, 0xb00327c8), (27, 0xbf597fc7), (28, 0xc6e00bf3), (29, 0xd5a79147),
        (30, 0x06ca6351), (31, 0x14292967), (32, 0x27b70a85), (33, 0x2e1b2138), (34, 0x4d2c6dfc),
        (35, 0x53380d13), (36, 0x650a7354), (37, 0x766a0abb), (38, 0x81c2c92e), (39, 0x92722c85),
        (40, 0xa2bfe8a1), (41, 0xa81a664b), (42, 0xc24b8b70), (43, 0xc76c51a3), (44, 0xd192e819),
        (45, 0xd6990624), (46, 0xf40e3585), (47, 0x106aa070), (48, 0x19a4c116), (49, 0x1e376c08),
        (50, 0x2748774c), (51, 0x34b0bcb5), (52, 0x391c0cb3), (53, 0x4ed8aa4a), (54, 0x5b9cca4f),
        (55, 0x682e6ff3), (56, 0x748f82ee), (57, 0x78a5636f), (58, 0x84c87814), (59, 0x8cc70208),
        (60, 0x90befffa), (61, 0xa4506ceb), (62, 0xbef9a3f7), (63, 0xc67178f2))
    WHERE NOT EXISTS (SELECT 1 FROM postrider_sha256);
    -- The constraints of postrider_outbox enforce the same limits, but their errors do not say what
    -- to correct.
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
    SELECT state.first_partition + ifnull((WITH RECURSIVE
        places(place) AS (VALUES (1), (2), (3), (4), (5), (6), (7), (8)),
        key_size(bytes) AS (SELECT length(CAST(NEW.key AS BLOB))),
        -- The message to hash is the key in hexadecimal, padded to blocks of 64 bytes as SHA-256
        -- requires.
        message(digits, blocks) AS (SELECT hex(CAST(NEW.key AS BLOB)) || '80'
            || hex(zeroblob(((bytes + 8) / 64 + 1) * 64 - bytes - 9)) || printf('%016X', 8 * bytes),
            (bytes + 8) / 64 + 1 FROM key_size),
        -- Each row is the state of SHA-256 before one round, with the names of FIPS 180-4, section
        -- 6.2.2: h0 to h7 are the hash so far, a to h are the working variables, and w1 to w16 are
        -- the latest words of the message schedule. After rounds 0 to 63 of a block, an extra round
        -- 64 adds the working variables to the hash.
        --
        -- SQLite lacks two operators. So x XOR y is written (x | y) - (x & y), and rotating x right
        -- by n bits is written (x << 32 | x) >> n.
        rounds(block, round, h0, h1, h2, h3, h4, h5, h6, h7, a, b, c, d, e, f, g, h,
            w1, w2, w3, w4, w5, w6, w7, w8, w9, w10, w11, w12, w13, w14, w15, w16)
        AS (SELECT 0, 0,
            0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a,
            0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19,
            0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a,
            0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19,
            0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, (SELECT sum((instr('0123456789ABCDEF',
                substr(message.digits, place, 1)) - 1) << (32 - 4 * place))
                FROM places)
        FROM message
        UNION ALL SELECT block + (round = 64), (round + 1) % 65,
            iif(round < 64, h0, h0 + a & 0xffffffff), iif(round < 64, h1, h1 + b & 0xffffffff),
            iif(round < 64, h2, h2 + c & 0xffffffff), iif(round < 64, h3, h3 + d & 0xffffffff),
            iif(round < 64, h4, h4 + e & 0xffffffff), iif(round < 64, h5, h5 + f & 0xffffffff),
            iif(round < 64, h6, h6 + g & 0xffffffff), iif(round < 64, h7, h7 + h & 0xffffffff),
            -- The next value of a is T1 + T2 in the terms of the SHA-256 standard.
            iif(round < 64, h + w16 + (SELECT k FROM postrider_sha256 WHERE t = rounds.round)
                + ((e & f) | (~e & 0xffffffff & g))
                + (((((e << 32 | e) >> 6) | ((e << 32 | e) >> 11))
                    - (((e << 32 | e) >> 6) & ((e << 32 | e) >> 11)) | ((e << 32 | e) >> 25))
                    - ((((e << 32 | e) >> 6) | ((e << 32 | e) >> 11))
                    - (((e << 32 | e) >> 6) & ((e << 32 | e) >> 11)) & ((e << 32 | e) >> 25))
                    & 0xffffffff)
                + (((((a << 32 | a) >> 2) | ((a << 32 | a) >> 13))
                    - (((a << 32 | a) >> 2) & ((a << 32 | a) >> 13)) | ((a << 32 | a) >> 22))
                    - ((((a << 32 | a) >> 2) | ((a << 32 | a) >> 13))
                    - (((a << 32 | a) >> 2) & ((a << 32 | a) >> 13)) & ((a << 32 | a) >> 22))
                    & 0xffffffff)
                + ((a & b) | (c & (a | b))), h0 + a) & 0xffffffff,
            iif(round < 64, a, h1 + b & 0xffffffff), iif(round < 64, b, h2 + c & 0xffffffff),
            iif(round < 64, c, h3 + d & 0xffffffff),
            -- The next value of e is d + T1 in the terms of the SHA-256 standard.
            iif(round < 64, d + h + w16 + (SELECT k FROM postrider_sha256 WHERE t = rounds.round)
                + ((e & f) | (~e & 0xffffffff & g))
                + (((((e << 32 | e) >> 6) | ((e << 32 | e) >> 11))
                    - (((e << 32 | e) >> 6) & ((e << 32 | e) >> 11)) | ((e << 32 | e) >> 25))
                    - ((((e << 32 | e) >> 6) | ((e << 32 | e) >> 11))
                    - (((e << 32 | e) >> 6) & ((e << 32 | e) >> 11)) & ((e << 32 | e) >> 25))
                    & 0xffffffff), h4 + e) & 0xffffffff,
            iif(round < 64, e, h5 + f & 0xffffffff), iif(round < 64, f, h6 + g & 0xffffffff),
            iif(round < 64, g, h7 + h & 0xffffffff),
            w2, w3, w4, w5, w6, w7, w8, w9, w10, w11, w12, w13, w14, w15, w16,
            -- A block's first 16 words are read from the message, eight hexadecimal digits each.
            -- Its other words are computed from earlier words.
            CASE WHEN round = 64 THEN (SELECT sum((instr('0123456789ABCDEF',
                substr(message.digits, 128 * (block + 1) + place, 1)) - 1) << (32 - 4 * place))
                FROM places)
            WHEN round < 15 THEN (SELECT sum((instr('0123456789ABCDEF',
                substr(message.digits, 128 * block + 8 * (round + 1) + place, 1)) - 1)
                << (32 - 4 * place)) FROM places)
            ELSE (w1 + w10
                + (((((w2 << 32 | w2) >> 7) | ((w2 << 32 | w2) >> 18))
                    - (((w2 << 32 | w2) >> 7) & ((w2 << 32 | w2) >> 18)) | (w2 >> 3))
                    - ((((w2 << 32 | w2) >> 7) | ((w2 << 32 | w2) >> 18))
                    - (((w2 << 32 | w2) >> 7) & ((w2 << 32 | w2) >> 18)) & (w2 >> 3))
                    & 0xffffffff)
                + (((((w15 << 32 | w15) >> 17) | ((w15 << 32 | w15) >> 19))
                    - (((w15 << 32 | w15) >> 17) & ((w15 << 32 | w15) >> 19)) | (w15 >> 10))
                    - ((((w15 << 32 | w15) >> 17) | ((w15 << 32 | w15) >> 19))
                    - (((w15 << 32 | w15) >> 17) & ((w15 << 32 | w15) >> 19)) & (w15 >> 10))
                    & 0xffffffff)) & 0xffffffff END
        FROM rounds, message WHERE block < message.blocks)
        SELECT h0 FROM rounds, message WHERE block = message.blocks), 0) % state.partition_count,
        -- The default id is a random UUID. The two substr calls choose the bytes that hold its
        -- version (4) and its variant.
        ifnull(NEW.id, CAST(randomblob(6) || substr(
            x'404142434445464748494a4b4c4d4e4f', 1 + abs(random() % 16), 1) || randomblob(1)
            || substr(x'8090a0b0', 1 + abs(random() % 4), 1) || randomblob(7) AS BLOB)),
        NEW.key, NEW.topic, NEW.type, ifnull(NEW.content_type, 'application/octet-stream'),
        NEW.headers, CAST(ifnull(NEW.payload, x'') AS BLOB),
        -- The time is part of the event's position, so it must not be earlier than the previous
        -- event's time, even if the clock was set back.
        max(CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER),
            ifnull((SELECT at_ms FROM postrider_outbox ORDER BY seq DESC LIMIT 1), 0))
    FROM postrider_state AS state;
END;
