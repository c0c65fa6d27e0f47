-- Refuses a schema in which `postrider init` has added a suffix to some of Postrider's names,
-- because the application had taken them. This script was printed without access to the database,
-- so it uses the usual names and would change the application's objects.
DO $do$
BEGIN
    IF EXISTS (SELECT FROM (SELECT relname, relnamespace FROM pg_class
            UNION ALL SELECT proname, pronamespace FROM pg_proc) AS o (name, home)
        WHERE o.home = to_regnamespace({schema_ident_text}) AND right(o.name, 3) = '$pr')
    THEN
        RAISE EXCEPTION 'some objects in schema "%" have other names than this script expects;'
            ' run the command without --sql', {schema_text} USING ERRCODE = 'PR007';
    END IF;
END
$do$;
