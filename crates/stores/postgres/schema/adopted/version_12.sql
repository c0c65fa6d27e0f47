-- Recognises the tables whose keys have the stored format of schema version 12.
--
-- Invariant: an upgrade never changes the text of an event's key. That text determines the event's
-- partition, and links it to dead letters with the same key. Version 12 converted keys to text with
-- each session's own settings, such as TimeZone, which an upgrade cannot know. So tables that were
-- set up under version 12 keep using the session's settings. All other tables use fixed settings.

-- Returns whether a table was adopted under schema version 12. If so, its NAME_read function lacks
-- the SET clauses for fixed settings. src/adopted.rs repeats this query, because a relay may lack
-- the right to call this function.
CREATE OR REPLACE FUNCTION {schema}.is_from_version_12(outbox text) RETURNS boolean
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT EXISTS (SELECT FROM pg_proc AS p WHERE 'bytea_output=hex' <> ALL (p.proconfig)
        AND p.oid = to_regprocedure(format('%I.%I(bigint, bigint, integer, bigint)',
            {schema_text}::text, outbox || '_read')))
$body$;
