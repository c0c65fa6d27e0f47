-- Supports relays that read an outbox from the WAL by logical replication (postgres-wal). These
-- functions find the outbox's table, and maintain the publications of adopted tables.

-- Returns the table whose inserts are the outbox's events: Postrider's own table or an adopted one.
-- Returns NULL if it no longer exists. It runs with its owner's rights, because the relay may lack
-- USAGE on the table's schema.
CREATE OR REPLACE FUNCTION {schema}.log_table(outbox text) RETURNS oid
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT to_regclass(coalesce(
        (SELECT a.source FROM {schema}.adopted AS a WHERE a.outbox = log_table.outbox),
        format('%I.%I', {schema_text}::text, outbox)))::oid
$body$;

-- Returns the last value of the sequence that numbers the outbox's rows, or 0. An adopted table's
-- sequence is found through the table, because another role could take its name after a rename.
CREATE OR REPLACE FUNCTION {schema}.log_numbers(outbox text) RETURNS bigint
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
    SELECT coalesce(pg_sequence_last_value(CASE WHEN a.outbox IS NULL
            THEN to_regclass(format('%I.%I', {schema_text}::text, $1 || '_seq'))
            ELSE {schema}.sequence_of(({schema}.find_adopted($1)).source,
                (parse_ident(a.number))[1]::name) END), 0)
    FROM (SELECT) AS one LEFT JOIN {schema}.adopted AS a ON a.outbox = $1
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

-- Updates publications after an adopted table's mapping has changed. Each publication that lists
-- exactly the old columns (`before`) gets the new columns. Writers wait, so no insert is missed.
--
-- The change is recorded in adopted.memberships. Otherwise the relay would suspect a gap in the WAL
-- and read the table instead, losing the rows that the application has already deleted.
CREATE OR REPLACE FUNCTION {schema}.publish_mapped_columns(a {schema}.adopted, before jsonb)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    adoption  ALIAS FOR $1;
    mapped    pg_catalog.record := {schema}.find_mapped_columns(adoption.outbox);
    published pg_catalog.record;
    alter_sql pg_catalog.text;
BEGIN
    FOR published IN SELECT p.oid, p.pubname, r.oid || ':' || r.xmin AS membership,
            to_jsonb(r)->'prattrs' AS listed,
            pg_has_role(p.pubowner, 'USAGE') AND pg_has_role(c.relowner, 'USAGE') AS is_own
        FROM pg_publication_rel AS r JOIN pg_publication AS p ON p.oid = r.prpubid
        JOIN pg_class AS c ON c.oid = r.prrelid
        WHERE c.oid = adoption.source::regclass AND NOT p.pubupdate AND NOT p.pubdelete
            AND before NOT IN ('[]', mapped.numbers) AND to_jsonb(r)->'prattrs' @> before
            AND to_jsonb(r)->>'prqual' IS NULL
    LOOP
        alter_sql := format('ALTER PUBLICATION %1$I DROP TABLE ONLY %2$s;'
            ' ALTER PUBLICATION %1$I ADD TABLE ONLY %2$s', published.pubname, adoption.source);
        -- A table can be adopted as several outboxes. If another one still reads the old columns,
        -- it may be using this publication, so leave the publication unchanged.
        IF published.is_own AND published.listed = before
            AND NOT EXISTS (SELECT FROM {schema}.adopted AS k
                WHERE k.source = adoption.source
                    AND ({schema}.find_mapped_columns(k.outbox)).numbers = before)
        THEN
            EXECUTE format('LOCK TABLE %s IN SHARE MODE; %s%s', adoption.source, alter_sql,
                mapped.column_list);
            UPDATE {schema}.adopted AS k SET memberships = (k.memberships - published.membership)
                    || jsonb_build_object(r.oid || ':' || r.xmin,
                        coalesce(k.memberships->>published.membership, published.membership))
                FROM pg_publication_rel AS r
                WHERE k.outbox = adoption.outbox AND r.prpubid = published.oid
                    AND r.prrelid = adoption.source::regclass;
        ELSIF NOT published.listed @> mapped.numbers THEN
            RAISE EXCEPTION 'publication % lacks columns of the new mapping',
                quote_ident(published.pubname)
                USING ERRCODE = 'PR007', HINT = format('Call adopt_table as the owner of both the'
                    ' table and the publication. Or stop the writers, wait until nothing is'
                    ' pending, and call adopt_table again after you run: %s', alter_sql);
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
    adopted   pg_catalog.regclass := ({schema}.find_adopted(outbox)).source;
    published pg_catalog.record;
BEGIN
    SELECT p.oid, r.oid || ':' || r.xmin AS membership INTO published
    FROM pg_publication AS p JOIN pg_publication_rel AS r ON r.prpubid = p.oid
    WHERE p.pubname = publication AND r.prrelid = adopted AND to_jsonb(r)->>'prqual' IS NULL;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'publication % does not have all rows of a table that was adopted as'
            ' outbox "%"', quote_ident(publication), left(outbox, 64)
            USING ERRCODE = 'undefined_object';
    END IF;
    EXECUTE format('ALTER PUBLICATION %1$I DROP TABLE ONLY %2$s;'
        ' ALTER PUBLICATION %1$I ADD TABLE ONLY %2$s', publication, adopted);
    UPDATE {schema}.adopted AS k SET memberships = (k.memberships - published.membership)
            || jsonb_build_object(r.oid || ':' || r.xmin,
                coalesce(k.memberships->>published.membership, published.membership))
        FROM pg_publication_rel AS r WHERE r.prpubid = published.oid AND r.prrelid = adopted
            AND ({schema}.find_adopted(k.outbox)).source = adopted;
END
$body$;
