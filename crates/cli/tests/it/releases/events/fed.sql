CREATE TABLE "Order Lines" (
    number integer, hall text, price money, ratio real, at timestamptz, bytes bytea, words text[],
    PRIMARY KEY (hall, number));
CREATE TABLE 订单 (id text PRIMARY KEY, 备注 text);
SELECT postrider.setup_feed('"Order Lines"', events => '{inserted,updated,deleted}',
    payload => 'row');
SELECT postrider.setup_feed('订单', events => '{inserted,updated,deleted}');
SELECT 'outbox';
-- Each round
INSERT INTO "Order Lines" VALUES
    (1, 'Süd', 1234.56, 0.1, '2026-03-29 01:30:00.12Z', '\x00ff', '{"a b",NULL}'),
    (2, 'it''s "a\b"', -0.01, 'NaN', 'infinity', '', '{}');
INSERT INTO 订单 VALUES ('ключ 🔑', '加急');
UPDATE "Order Lines" SET ratio = 1e20;
UPDATE 订单 SET 备注 = NULL;
DELETE FROM "Order Lines";
DELETE FROM 订单;
SELECT 9;
