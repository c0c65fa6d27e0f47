-- Generates the functions that read the numbers of an adopted table's row: NAME_row_xid for its
-- transaction id, NAME_row_seq for its sequence value, and NAME_row_id for an integer id.
--
-- NAME_row (columns.sql) returns the first two as well, but only in a join. The planner merges the
-- index scans of the table and of its kept rows only if neither is part of a join (see view.sql).
-- These functions name their column, so each must be generated again when that column is renamed.

-- Returns the current names of those three columns, unquoted. A name is NULL if the table needs no
-- such column.
CREATE OR REPLACE FUNCTION {schema}.find_number_columns(
    outbox text, OUT xid text, OUT seq text, OUT id text
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan AS $body$
BEGIN
    WITH c AS MATERIALIZED (SELECT l.noted->>'alias' AS alias, l.noted->>'kind' AS kind,
            coalesce(l.name, l.noted->>'name') AS name
        FROM {schema}.locate_columns(({schema}.find_adopted(outbox)).source,
            {schema}.read_row_header(outbox)) AS l)
    SELECT CASE WHEN a.columns THEN coalesce(
            (SELECT c.name FROM c WHERE c.alias = 'postrider_xid'), 'postrider_xid') END,
        coalesce((SELECT c.name FROM c WHERE c.alias = n.parts[1]), n.parts[1]),
        (SELECT c.name FROM c WHERE c.alias = coalesce(a.mapping->>'id', 'id')
            AND c.kind = 'integer')
    INTO xid, seq, id FROM {schema}.adopted AS a, parse_ident(a.number) AS n (parts)
    WHERE a.outbox = $1;
END
$body$;

-- Creates or replaces the three functions, and NAME_uuid, which derives an event's id from an
-- integer as NAME_row does.
CREATE OR REPLACE FUNCTION {schema}.write_number_functions(outbox text) RETURNS void
LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp SET check_function_bodies = off
AS $body$
DECLARE
    header pg_catalog.jsonb := {schema}.read_row_header(outbox) - 'fields';
    names  pg_catalog.record := {schema}.find_number_columns(outbox);
    number pg_catalog.record;
BEGIN
    FOR number IN SELECT n.*, (SELECT k->>'alias' FROM jsonb_array_elements(header->'columns') AS k
            WHERE k->>'name' = n.name) AS alias
        FROM (VALUES ('_row_xid', names.xid, 'pg_catalog.xid8'), ('_row_seq', names.seq, 'bigint'),
            ('_row_id', names.id, 'bigint')) AS n (suffix, name, type)
    LOOP
        -- A SET clause would prevent inlining, so the body names every schema.
        EXECUTE format('CREATE OR REPLACE FUNCTION %I.%I(anyelement) RETURNS %s LANGUAGE sql STABLE'
            ' AS %L', {schema_text}, outbox || number.suffix, number.type,
            format('SELECT CASE WHEN %s THEN %s::%s END', CASE WHEN number.alias IS NULL THEN 'true'
                ELSE format('%I.guard_column(%L, %L, %L)', {schema_text}, outbox, header,
                    number.alias) END,
                coalesce('($1).' || quote_ident(number.name), 'NULL'), number.type));
    END LOOP;
    EXECUTE (SELECT format('CREATE OR REPLACE FUNCTION %I.%I(bigint) RETURNS uuid LANGUAGE sql'
            ' STABLE STRICT SET search_path = pg_catalog, pg_temp AS %L', {schema_text},
            a.outbox || '_uuid', {schema}.salt_event_ids(a.outbox,
                format('SELECT md5(%1$L::text || o.%2$I::text)::uuid FROM (SELECT $1) AS o (%2$I)',
                    f.identity || '/', coalesce(a.mapping->>'id', 'id'))))
        FROM {schema}.adopted AS a JOIN {schema}.feed AS f ON f.outbox = a.outbox
        WHERE a.outbox = $1);
END
$body$;
