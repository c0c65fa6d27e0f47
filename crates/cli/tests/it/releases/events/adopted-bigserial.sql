CREATE TABLE 订单 (
    id bigserial PRIMARY KEY, at timestamptz, 主题 text, type text, payload jsonb,
    price money, ratio double precision, bytes bytea, words text[]);
SELECT postrider.adopt_table('订单', '{"key": "at", "topic": "主题", "headers": {"columns":
    {"price": "price", "ratio": "ratio", "bytes": "bytes", "words": "words"}}}',
    add_columns => true);
-- Each round
INSERT INTO 订单 (at, 主题, type, payload, price, ratio, bytes, words)
SELECT timestamptz '2026-03-29 00:30:00.12Z' + length(key) * interval '1 hour', topic, type,
    headers, length(key) * 1000.5, length(key) / 3e7::float8, payload, ARRAY[key, NULL]
FROM sample;
SELECT count(*) FROM sample;
