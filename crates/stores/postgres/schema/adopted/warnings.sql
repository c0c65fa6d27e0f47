-- Warns of the delivery guarantees that an application's table lacks when it is adopted as an
-- outbox.

-- Returns whether casting this type to text can depend on session settings, such as TimeZone. To be
-- safe, it returns true for every composite type and range.
CREATE OR REPLACE FUNCTION {schema}.has_session_text(type oid) RETURNS boolean
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT CASE WHEN t.typtype = 'd' THEN {schema}.has_session_text(t.typbasetype)
        WHEN t.typcategory = 'A' THEN {schema}.has_session_text(t.typelem)
        ELSE t.typcategory IN ('C', 'D', 'G', 'R', 'T')
            OR t.oid IN ('float4'::regtype, 'float8'::regtype, 'bytea'::regtype) END
        FROM pg_type AS t WHERE t.oid = type);
END
$body$;

-- Lists warnings about an adopted table's columns, each with its remedy: a time without a zone, a
-- publication with a column list, and a key whose text depends on session settings.
CREATE OR REPLACE FUNCTION {schema}.list_column_warnings(outbox text) RETURNS SETOF text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption {schema}.adopted%ROWTYPE;
    adopted  pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
BEGIN
    SELECT * INTO adoption FROM {schema}.adopted AS k WHERE k.outbox = list_column_warnings.outbox;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    RETURN QUERY SELECT format('%s: column %I has no time zone and %s; name the writers'' zone, for'
        ' example this session''s: SELECT %I.adopt_table(%L, %L, %L, %L)', adoption.source,
        c.attname, CASE WHEN adoption.mapping ? 'time_zone'
            THEN 'is not used, so events get the time at which Postrider finds them'
            ELSE 'is read as UTC, so local times give wrong event times' END,
        {schema_text}::text, adoption.source,
        adoption.mapping || jsonb_build_object('time_zone', current_setting('timezone')),
        adoption.columns::text, adoption.outbox)
    FROM pg_attribute AS c WHERE c.attrelid = adopted AND c.atttypid = 'timestamp'::regtype
        AND c.attname = coalesce(adoption.mapping->>'created_at', 'created_at')
        AND adoption.mapping->>'time_zone' IS NULL;
    RETURN QUERY SELECT format('%s: the column list of publication %I blocks changes to the type'
        ' of its columns; before such a change, run SELECT %I.publish_all_columns(%L, %L)',
        adoption.source, p.pubname, {schema_text}::text, adoption.outbox, p.pubname)
    FROM pg_publication_rel AS r JOIN pg_publication AS p ON p.oid = r.prpubid
    WHERE r.prrelid = adopted AND to_jsonb(r)->>'prattrs' IS NOT NULL
        AND to_jsonb(r)->>'prqual' IS NULL AND NOT p.pubupdate AND NOT p.pubdelete;
    RETURN QUERY SELECT format('%s: the text of its key %I follows the settings of each session,'
        ' such as TimeZone and DateStyle, and a change can move keys and lose events; keep those'
        ' settings the same for all readers. To fix the text, deliver all events, stop the relay,'
        ' and call release_table and adopt_table', adoption.source, k.attname)
    FROM (SELECT c.attname, c.atttypid FROM unnest(CASE WHEN adoption.mapping ? 'key'
            THEN ARRAY[adoption.mapping->>'key']
            ELSE ARRAY['aggregateid', 'aggregate_id', 'key'] END)
            WITH ORDINALITY AS u (name, n)
        JOIN pg_attribute AS c ON c.attrelid = adopted AND c.attname = u.name
        ORDER BY u.n LIMIT 1) AS k
    WHERE {schema}.is_from_version_12(adoption.outbox) AND {schema}.has_session_text(k.atttypid);
END
$body$;

-- Lists the guarantees that an adopted table does not give, one per row. Pass `by_log => true` if a
-- relay reads the table from the write-ahead log. Returns no rows for other outboxes.
CREATE OR REPLACE FUNCTION {schema}.adopted_warnings(outbox text, by_log boolean DEFAULT false)
RETURNS SETOF text LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption {schema}.adopted%ROWTYPE;
    relation pg_catalog.oid;
BEGIN
    SELECT * INTO adoption FROM {schema}.adopted k WHERE k.outbox = adopted_warnings.outbox;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    -- Avoid to_regclass, which needs USAGE on the table's schema. A relay or reader may lack that.
    SELECT c.oid INTO relation FROM parse_ident(adoption.source) AS p (parts)
        JOIN pg_namespace AS n ON n.nspname = p.parts[1]
        JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = p.parts[2];
    IF by_log THEN
        RETURN QUERY SELECT adoption.source || ' has no transaction ids, so after a lost slot all'
            ' its rows are delivered again, with the same ids; add_columns => true avoids this'
        WHERE NOT adoption.columns;
    ELSE
        RETURN NEXT adoption.source
            || ': events of one key keep their commit order only if writers lock'
            ' the key first, for example with SELECT … FOR UPDATE on the row that the event is'
            ' about; Postrider does not lock keys in an adopted table';
    END IF;
    IF NOT adoption.columns AND NOT by_log THEN
        RETURN NEXT adoption.source
            || ' has no transaction ids: an open transaction that has written to'
            ' it delays all later events until it ends';
        RETURN NEXT adoption.source || ': an event may be lost if its ' || adoption.number
            || ' was set by hand, or taken from the sequence in another transaction;'
                ' let the column''s default fill it, or adopt the table with add_columns => true';
        IF (SELECT c.atttypid <> 'bigint'::regtype FROM pg_attribute c
            WHERE c.attrelid = relation AND quote_ident(c.attname) = adoption.number)
        THEN
            RETURN QUERY SELECT format('%1$s has no index on %2$s as bigint, so each read scans'
                ' the whole table; run CREATE INDEX ON %1$s ((%2$s::bigint))', adoption.source,
                    adoption.number)
            WHERE NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = relation
                AND pg_get_expr(i.indexprs, i.indrelid) = format('(%s)::bigint', adoption.number));
        END IF;
        IF NOT EXISTS (SELECT FROM pg_index i JOIN pg_attribute c ON c.attrelid = i.indrelid
            AND c.attnum = i.indkey[0] WHERE i.indrelid = relation AND i.indisvalid
                AND i.indpred IS NULL AND quote_ident(c.attname) = adoption.number)
        THEN
            RETURN NEXT adoption.source || ' has no index on ' || adoption.number
                || ': each read scans the'
                ' whole table, and a restarted sequence can go unnoticed';
        END IF;
    END IF;
    IF NOT coalesce((adoption.mapping->'delete')::boolean, false) THEN
        RETURN NEXT adoption.source
            || ': Postrider deletes no rows from it; delete old rows yourself,'
            ' or add "delete": true to the mapping';
    END IF;
    -- A role whose rights were granted by hand may lack EXECUTE on list_column_warnings.
    IF has_function_privilege({schema_ident_text} || '.list_column_warnings(text)', 'EXECUTE') THEN
        RETURN QUERY SELECT {schema}.list_column_warnings(adoption.outbox);
    END IF;
END
$body$;
