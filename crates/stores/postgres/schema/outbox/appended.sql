-- Lets an application's tests list the events that their own transaction has appended.
--
-- Invariant: the caller sees no event of another transaction, and no event that was generated from
-- a table that the caller may not read.

-- appended() RETURNS TABLE (id, key, topic, type, content_type, headers, payload bytea, not_before)
--
-- Lists the events that the current transaction has appended, in order, also through triggers and
-- functions. Events for later come last. Writers may call it. It leaves out the events of
-- `setup_feed` for a table that the caller may not read in full. Each outbox has it as
-- `NAME_appended`.
DO $do$
DECLARE
    name pg_catalog.text;
BEGIN
    FOR name IN SELECT {outbox_text} || '_appended'
        UNION ALL SELECT 'appended' WHERE {outbox_text} = 'outbox'
    LOOP
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text} || '.' || quote_ident(name)
            || $text$() RETURNS TABLE (id uuid, key text, topic text, type text, content_type text,
                headers json, payload bytea, not_before timestamptz)
            LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
            SET jit = off AS $body$
            DECLARE
                hidden_topics pg_catalog.text[] := '{}';
            BEGIN
                IF {schema}.has_all_features() THEN
                    hidden_topics := {schema}.hook_list_hidden_topics({outbox_text});
                END IF;
                RETURN QUERY SELECT l.id, l.key::text, l.topic::text, l.type::text,
                    l.content_type::text, l.headers::json, {payload_out}::bytea, NULL::timestamptz
                FROM {schema}.{outbox} AS l
                -- A restored row may have this transaction's id by chance. Its older xmin excludes
                -- it.
                WHERE l.xid = pg_current_xact_id_if_assigned() AND {schema}.is_own_version(l.xmin)
                    AND l.topic <> ALL (hidden_topics)
                ORDER BY l.seq;
                IF {schema}.has_all_features() THEN
                    RETURN QUERY SELECT * FROM {schema}.{outbox_hook_waiting}(hidden_topics);
                END IF;
            END
            $body$
            $text$;
    END LOOP;
END
$do$;
