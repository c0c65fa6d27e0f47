-- The columns of Debezium's outbox router, but an integer id.
CREATE TABLE outboxevent (
    id bigserial PRIMARY KEY, aggregatetype text, aggregateid text, type text, payload json);
SELECT postrider.adopt_table('outboxevent', add_columns => false);
-- Each round
DELETE FROM sample WHERE content_type <> 'application/json';
INSERT INTO outboxevent (aggregatetype, aggregateid, type, payload)
SELECT topic, key, type, convert_from(payload, 'UTF8')::json FROM sample;
SELECT count(*) FROM sample;
