-- What a relay that reads the write-ahead log needs to know about an outbox.

-- The table whose rows the log has: the outbox itself, or the application's own that was adopted as
-- it. NULL if that is gone. Its schema may be one that a relay's role must not look into.
CREATE OR REPLACE FUNCTION {schema}.log_table(outbox text) RETURNS oid
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT to_regclass(coalesce(
        (SELECT a.source FROM {schema}.adopted AS a WHERE a.outbox = log_table.outbox),
        format('%I.%I', {schema_text}::text, outbox)))::oid
$body$;

-- The last number that was drawn for such a row, or 0. An adopted table's sequence is found through
-- the table, because a stranger can take its name after a rename.
CREATE OR REPLACE FUNCTION {schema}.log_numbers(outbox text) RETURNS bigint
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce(pg_sequence_last_value(CASE WHEN a.outbox IS NULL
            THEN to_regclass(format('%I.%I', {schema_text}::text, $1 || '_seq'))
            ELSE {schema}.sequence_of(({schema}.find_adopted($1)).source,
                (parse_ident(a.number))[1]::name) END), 0)
    FROM (SELECT) AS one LEFT JOIN {schema}.adopted AS a ON a.outbox = $1
$body$;

-- Describes the sequence of an adopted table's event ids; NULL if they come from none. TRUNCATE …
-- RESTART IDENTITY changes only `file`. ALTER SEQUENCE and a restore also change `definition`.
CREATE OR REPLACE FUNCTION {schema}.describe_id_sequence(outbox text) RETURNS jsonb
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    source  pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
    numbers pg_catalog.regclass;
BEGIN
    SELECT {schema}.sequence_of(source, c.attname) INTO numbers
    FROM pg_attribute AS c WHERE c.attrelid = source
        AND c.atttypid IN ('smallint'::regtype, 'integer'::regtype, 'bigint'::regtype)
        AND c.attname = (SELECT coalesce({schema}.translate_mapping(a)->>'id', 'id')::name
            FROM {schema}.adopted AS a WHERE a.outbox = describe_id_sequence.outbox);
    RETURN (SELECT jsonb_build_object('definition', c.oid || ':' || s.xmin, 'file', c.relfilenode)
        FROM pg_class AS c JOIN pg_sequence AS s ON s.seqrelid = c.oid WHERE c.oid = numbers);
END
$body$;

-- Says so if that sequence has restarted since check_event_ids noted it; otherwise NULL.
CREATE OR REPLACE FUNCTION {schema}.find_id_problem(outbox text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    RETURN (SELECT {schema}.describe_reused_ids(a.source)
        FROM {schema}.adopted AS a, {schema}.describe_id_sequence(a.outbox) AS present
        WHERE a.outbox = find_id_problem.outbox AND a.memberships ? 'id_sequence'
            AND a.memberships #> '{id_sequence,definition}' = present->'definition'
            AND a.memberships #> '{id_sequence,file}' <> present->'file');
END
$body$;

-- Notes a new sequence, and returns that problem. The note is in `memberships`, which holds what
-- is true of this database only, and which the saved setup leaves out.
CREATE OR REPLACE FUNCTION {schema}.check_event_ids(outbox text) RETURNS text
LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    UPDATE {schema}.adopted AS a
        SET memberships = a.memberships || jsonb_build_object('id_sequence', present)
        FROM {schema}.describe_id_sequence(check_event_ids.outbox) AS present
        WHERE a.outbox = check_event_ids.outbox AND present IS NOT NULL
            AND a.memberships #> '{id_sequence,definition}' IS DISTINCT FROM present->'definition';
    RETURN {schema}.find_id_problem(outbox);
END
$body$;

-- Returns the columns of an adopted table that its mapping reads. `numbers` has their column
-- numbers. `column_list` is the text to put after the table name in a publication; it is empty
-- before PostgreSQL 15, and if a mapped column is generated.
CREATE OR REPLACE FUNCTION {schema}.find_mapped_columns(
    outbox text, OUT numbers jsonb, OUT column_list text
) LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce(jsonb_agg(c.attnum ORDER BY c.attnum), '[]'),
        CASE WHEN bool_and(c.attgenerated = '')
                AND current_setting('server_version_num')::integer >= 150000
            THEN ' (' || string_agg(quote_ident(c.attname), ', ' ORDER BY c.attnum) || ')'
            ELSE '' END
    FROM {schema}.find_adopted(outbox) AS t JOIN pg_attribute AS c ON c.attrelid = t.source
    WHERE c.attnum IN (SELECT l.number
        FROM {schema}.locate_columns(t.source, {schema}.read_row_header(outbox)) AS l)
$body$;

-- Gives the present mapping's columns to each publication that lists exactly the former ones,
-- `before`. Writers wait meanwhile, so no row is passed over. `memberships` tells the relay that it
-- needs no catch-up, which would lose rows that only the log has.
CREATE OR REPLACE FUNCTION {schema}.publish_mapped_columns(a {schema}.adopted, before jsonb)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    mapped pg_catalog.record := {schema}.find_mapped_columns(a.outbox);
    m      pg_catalog.record;
    change pg_catalog.text;
BEGIN
    FOR m IN SELECT p.oid, p.pubname, r.oid || ':' || r.xmin AS membership,
            to_jsonb(r)->'prattrs' AS listed,
            pg_has_role(p.pubowner, 'USAGE') AND pg_has_role(c.relowner, 'USAGE') AS is_own
        FROM pg_publication_rel AS r JOIN pg_publication AS p ON p.oid = r.prpubid
        JOIN pg_class AS c ON c.oid = r.prrelid
        WHERE c.oid = a.source::regclass AND NOT p.pubupdate AND NOT p.pubdelete
            AND before NOT IN ('[]', mapped.numbers) AND to_jsonb(r)->'prattrs' @> before
            AND to_jsonb(r)->>'prqual' IS NULL
    LOOP
        change := format('ALTER PUBLICATION %1$I DROP TABLE ONLY %2$s;'
            ' ALTER PUBLICATION %1$I ADD TABLE ONLY %2$s', m.pubname, a.source);
        -- With the same columns, it could be the publication of the table's other outbox.
        IF m.is_own AND m.listed = before AND NOT EXISTS (SELECT FROM {schema}.adopted AS k
            WHERE k.source = a.source AND ({schema}.find_mapped_columns(k.outbox)).numbers = before)
        THEN
            EXECUTE format('LOCK TABLE %s IN SHARE MODE; %s%s', a.source, change,
                mapped.column_list);
            UPDATE {schema}.adopted AS k SET memberships = (k.memberships - m.membership)
                    || jsonb_build_object(r.oid || ':' || r.xmin,
                        coalesce(k.memberships->>m.membership, m.membership))
                FROM pg_publication_rel AS r
                WHERE k.outbox = a.outbox AND r.prpubid = m.oid AND r.prrelid = a.source::regclass;
        ELSIF NOT m.listed @> mapped.numbers THEN
            RAISE EXCEPTION 'publication % lacks columns of the new mapping', quote_ident(m.pubname)
                USING ERRCODE = 'PR007', HINT = format('Call adopt_table as the owner of both the'
                    ' table and the publication. Or stop the writers, wait until nothing is'
                    ' pending, and call adopt_table again after you run: %s', change);
        END IF;
    END LOOP;
END
$body$;

-- Removes the column list of an adopted table from a publication. PostgreSQL refuses to change the
-- type of a column in such a list. The relay continues without a catch-up, and no writer waits.
-- Call it as a role that owns the outbox, the table and the publication.
--
-- Errors: undefined_object (42704) unless the publication has the table, without a row filter.
CREATE OR REPLACE FUNCTION {schema}.publish_all_columns(outbox text, publication name)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adopted pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
    m       pg_catalog.record;
BEGIN
    SELECT p.oid, r.oid || ':' || r.xmin AS membership INTO m
    FROM pg_publication AS p JOIN pg_publication_rel AS r ON r.prpubid = p.oid
    WHERE p.pubname = publication AND r.prrelid = adopted AND to_jsonb(r)->>'prqual' IS NULL;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'publication % does not have all rows of a table that was adopted as'
            ' outbox "%"', quote_ident(publication), left(outbox, 64)
            USING ERRCODE = 'undefined_object';
    END IF;
    EXECUTE format('ALTER PUBLICATION %1$I DROP TABLE ONLY %2$s;'
        ' ALTER PUBLICATION %1$I ADD TABLE ONLY %2$s', publication, adopted);
    UPDATE {schema}.adopted AS k SET memberships = (k.memberships - m.membership)
            || jsonb_build_object(r.oid || ':' || r.xmin,
                coalesce(k.memberships->>m.membership, m.membership))
        FROM pg_publication_rel AS r WHERE r.prpubid = m.oid AND r.prrelid = adopted
            AND ({schema}.find_adopted(k.outbox)).source = adopted;
END
$body$;
