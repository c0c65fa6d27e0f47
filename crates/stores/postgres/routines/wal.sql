-- What a relay that reads the write-ahead log needs to know about an outbox.

-- The table whose rows the log has: the outbox itself, or the application's own that was adopted as
-- it. NULL if that is gone. Its schema may be one that a relay's role must not look into.
CREATE OR REPLACE FUNCTION {schema}.log_table(outbox text) RETURNS oid
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT to_regclass(coalesce(
        (SELECT a.source FROM {schema}.adopted AS a WHERE a.outbox = log_table.outbox),
        format('%I.%I', {schema_text}::text, outbox)))::oid
$body$;

-- The last number that was drawn for such a row, or 0.
CREATE OR REPLACE FUNCTION {schema}.log_numbers(outbox text) RETURNS bigint
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce(pg_sequence_last_value(to_regclass(coalesce(
        (SELECT a.sequence FROM {schema}.adopted AS a WHERE a.outbox = log_numbers.outbox),
        format('%I.%I', {schema_text}::text, outbox || '_seq')))), 0)
$body$;
