SELECT 'outbox';
-- Each round
SELECT postrider.append(key, topic, type, payload, content_type, headers::json, id) FROM sample;
-- The id and the content type are left to the function.
SELECT postrider.append('text', 't', 'T', 'é'::text);
SELECT postrider.append('json', 't', 'T', '{"b": 1,  "a": 2}'::json);
SELECT postrider.append('jsonb', 't', 'T', '{"b": 1,  "a": 2}'::jsonb);
SELECT postrider.append('bytea', 't', 'T', '\x00'::bytea);
SELECT postrider.append('untyped', 't', 'T', '{}');
SELECT count(*) + 5 FROM sample;
