-- What routines need to know of substitute names: see src/substitutes.rs.

-- Returns the name that one of an outbox's added relations has in this schema.
CREATE OR REPLACE FUNCTION {schema}.find_own_relation(usual text) RETURNS text
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce((SELECT c.relname::text FROM pg_class AS c
        WHERE c.relname = (usual || '$pr')::name
            AND c.relnamespace = to_regnamespace({schema_ident_text})), usual)
$body$;
