CREATE TABLE "Order Lines" (
    "Key" text, topic text, type text, content_type text, headers jsonb, payload bytea,
    id uuid PRIMARY KEY);
SELECT postrider.adopt_table('"Order Lines"', '{"key": "Key", "topic": "topic",
    "content_type": "content_type", "headers": "headers"}', add_columns => true);
-- Each round
INSERT INTO sample
SELECT headers, 't', 'T', 'text/plain', headers::jsonb, 'x', gen_random_uuid()
FROM unnest(ARRAY['null', '[]', '["x"]', '{"a": null}', '{"a": 1.0, "b": true, "c": {"d": []}}',
    '{"Ab": "1", "ab": "1"}', '{"Ab": "1", "ab": "2"}']) AS headers;
INSERT INTO "Order Lines" SELECT * FROM sample;
SELECT count(*) FROM sample;
