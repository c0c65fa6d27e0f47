-- What an application's tests read of one outbox.
--
-- Invariant: a writer sees no event of another transaction, and no row of a table that it may not
-- read.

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
            LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
            SET jit = off AS $body$
                SELECT l.id, l.key, l.topic, l.type, l.content_type, l.headers, {payload_out},
                    l.not_before
                FROM (SELECT xmin, xid, seq, id, key, topic, type, content_type, headers, payload,
                        NULL::timestamptz AS not_before FROM {schema}.{outbox}
                    UNION ALL
                    SELECT xmin, xid, number, id, key, topic, type, content_type, headers, payload,
                        not_before FROM {schema}.{outbox_later}) AS l
                -- A row from a dump may have the same number in xid, but its xmin is older.
                WHERE l.xid = pg_current_xact_id_if_assigned() AND age(l.xmin) <= 0
                    AND l.topic NOT IN (SELECT f.topic
                        FROM (TABLE {schema}.table_feed UNION ALL
                            SELECT * FROM {schema}.list_saved_feeds() WHERE {schema}.is_emptied()
                        ) AS f JOIN pg_class AS c ON c.oid = f.source
                        WHERE f.outbox = {outbox_text}
                            AND NOT pg_has_role({schema}.calling_role(), c.relowner, 'USAGE')
                            AND (c.relrowsecurity OR NOT
                                has_table_privilege({schema}.calling_role(), c.oid, 'SELECT')))
                ORDER BY l.not_before IS NOT NULL, l.seq
            $body$
            $text$;
    END LOOP;
END
$do$;
