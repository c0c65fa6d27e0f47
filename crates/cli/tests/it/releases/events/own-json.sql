SELECT 'outbox';
-- Each round
DELETE FROM sample WHERE content_type <> 'application/json';
SELECT postrider.append(
    key, topic, type, convert_from(payload, 'UTF8')::json, content_type, headers::json, id)
FROM sample;
SELECT postrider.append('jsonb', 't', 'T', '{"b": 1,  "a": 2}'::jsonb);
SELECT count(*) + 1 FROM sample;
