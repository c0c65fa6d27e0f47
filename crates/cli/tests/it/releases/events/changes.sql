-- Each paragraph is a transaction. The last one removes the rows, so that the file can run again.
INSERT INTO customer VALUES (1, 'Ada', 'ada@example.com', 'secret'), (9007199254740993, '', '', '');
INSERT INTO "Order Lines" VALUES (1, 19.99), (2, -0.5);
INSERT INTO 订单 VALUES (1, '加急');
INSERT INTO 客户 VALUES (1, '王');
INSERT INTO person VALUES ('ключ 🔑'), ('it''s "a\b"');
INSERT INTO hr.staff VALUES ('clerk', 1);
INSERT INTO badge VALUES ('b1', 'Ada');
INSERT INTO ticket VALUES ('t1', 'Ada');
INSERT INTO booking VALUES (7, 'Ada', 'Süd');

INSERT INTO kinds VALUES
    (1, 1234.56, 0.1, 0.1, 1.500, '2026-03-29 01:30:00.123456Z', '2026-03-29 01:30:00.120Z',
        '2026-03-29 02:30:00', '2026-03-29', '12:00:00.5', '1 mon 2 days 3 s', '\x00ff5c',
        B'00101', '{1,NULL,3}', '{"a b","","é\"",NULL}', '{"b": 1.0, "a": [null]}', true),
    (2, -0.01, 1e20, 1e-7, 'NaN', 'infinity', '1969-12-31 23:59:59.999Z',
        '290000-01-01 00:00:00', '0001-01-01 BC', '24:00:00', '-1 year', '',
        B'1', '{{1,2},{3,4}}', '{}', 'null', false),
    (3, 0, 'NaN', 100, 0, '12026-01-01 00:00:00Z', NULL,
        '-infinity', NULL, NULL, NULL, NULL, B'', NULL, NULL, NULL, NULL);
INSERT INTO extremes VALUES (1, B'1', '294276-12-31 23:59:59', '178000000 years');
INSERT INTO reading VALUES (1, 5);

UPDATE customer SET name = 'Grace', email = 'grace@example.com' WHERE id = 1;
UPDATE "Order Lines" SET "Line No" = 3 WHERE "Line No" = 2;
UPDATE 订单 SET 备注 = NULL WHERE id = 1;
UPDATE 客户 SET 姓名 = '李' WHERE id = 1;
UPDATE hr.staff SET salary = 2 WHERE name = 'clerk';
UPDATE badge SET holder = 'Grace' WHERE code = 'b1';
UPDATE badge SET code = 'b2' WHERE code = 'b1';
UPDATE ticket SET code = 't2' WHERE code = 't1';
UPDATE booking SET guest = 'Grace' WHERE number = 7;
UPDATE kinds SET flag = false WHERE id = 1;

DELETE FROM customer WHERE id > 0;
DELETE FROM "Order Lines" WHERE "Line No" > 0;
DELETE FROM 订单 WHERE id > 0;
DELETE FROM 客户 WHERE id > 0;
DELETE FROM person WHERE name NOT IN ('first', 'boss');
DELETE FROM badge WHERE code <> 'first';
DELETE FROM ticket WHERE code <> 'first';
DELETE FROM booking WHERE number > 0;
DELETE FROM extremes WHERE id > 0;
-- The log gets only the key of the old row, although the parent promises all columns.
ALTER TABLE reading_all REPLICA IDENTITY DEFAULT;
DELETE FROM reading WHERE id > 0;
ALTER TABLE reading_all REPLICA IDENTITY FULL;
DELETE FROM kinds WHERE id > 0;
