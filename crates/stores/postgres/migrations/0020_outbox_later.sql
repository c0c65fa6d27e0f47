-- Events that wait for their time: see routines/later.sql.
--
-- An upgrade from version 12 commits version 13 first, and its routines need the table by then. So
-- this file is listed under both versions.
DO $do$
BEGIN
    IF EXISTS (SELECT FROM pg_class AS c JOIN pg_index AS i ON i.indrelid = c.oid
        WHERE c.oid = to_regclass({outbox_later_text})
            AND i.indexrelid = to_regclass({outbox_later_by_time_text})
            AND pg_get_userbyid(c.relowner) = current_user)
    THEN
        RETURN;
    END IF;
    CREATE TABLE {schema}.{outbox_later} (
        not_before   timestamptz NOT NULL,
        number       bigint      NOT NULL GENERATED ALWAYS AS IDENTITY
                         (SEQUENCE NAME {schema}.{outbox_later_seq}),
        xid          xid8        NOT NULL DEFAULT pg_current_xact_id(),
        id           uuid        CONSTRAINT {outbox_later_by_id} PRIMARY KEY,
        key          {schema}.event_key          NOT NULL,
        topic        {schema}.event_topic        NOT NULL,
        type         {schema}.event_type         NOT NULL,
        content_type {schema}.event_content_type NOT NULL,
        headers      {schema}.event_headers,
        payload      {schema}.event_{payload}    NOT NULL
    )
    -- Each look for due events steps over those that were moved and not yet vacuumed.
    WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 20000);
    CREATE INDEX {outbox_later_by_time} ON {schema}.{outbox_later} (not_before, number);
    -- For try_lock: one move at a time.
    CREATE TABLE {schema}.{outbox_later_lock} ();
END
$do$;
