-- Lets a relay delete documents whose time to live has passed. The functions run with their owner's
-- rights, so the relay needs no right on the table of documents.

-- Deletes up to `most` expired documents and returns how many. Skips rows that a writer has locked.
CREATE OR REPLACE FUNCTION {schema}.remove_expired_documents(most bigint) RETURNS bigint
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    WITH gone AS (
        DELETE FROM {schema}.document WHERE number = ANY (ARRAY(
            SELECT d.number FROM {schema}.document AS d
            WHERE d.ttl > 0 AND d.ttl <= extract(epoch FROM clock_timestamp())
                - extract(epoch FROM d.written_at)
            LIMIT most FOR UPDATE SKIP LOCKED))
        RETURNING 1)
    SELECT count(*) FROM gone
$body$;

-- Returns whether any document has expired. Row security policies on the table apply, as they do in
-- remove_expired_documents.
CREATE OR REPLACE FUNCTION {schema}.has_expired_documents() RETURNS boolean
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
    SELECT EXISTS (SELECT FROM {schema}.document AS d WHERE d.ttl > 0
        AND d.ttl <= extract(epoch FROM clock_timestamp()) - extract(epoch FROM d.written_at))
$body$;
