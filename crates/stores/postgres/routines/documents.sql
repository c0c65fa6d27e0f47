-- What a relay may do to documents. It has no right on their table.

-- Removes up to `most` expired documents and returns how many. Skips those that a batch has locked.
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

-- Whether remove_expired_documents would find one. As there, the application's policies apply.
CREATE OR REPLACE FUNCTION {schema}.has_expired_documents() RETURNS boolean
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET row_security = on AS $body$
    SELECT EXISTS (SELECT FROM {schema}.document AS d WHERE d.ttl > 0
        AND d.ttl <= extract(epoch FROM clock_timestamp()) - extract(epoch FROM d.written_at))
$body$;
