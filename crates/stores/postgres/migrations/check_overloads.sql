-- Refuses an upgrade that has given one of the application's function names to a new function of
-- ours. An argument without a type could then reach ours instead. It runs before finish.sql.
DO $do$
DECLARE
    before oid[] := current_setting('postrider.routines_before');
    theirs regprocedure;
BEGIN
    SELECT p.oid INTO theirs FROM pg_proc AS p
    WHERE p.oid = ANY (before)
        AND p.proname IN (SELECT n.proname FROM pg_proc AS n
            WHERE n.pronamespace = to_regnamespace({schema_ident_text}) AND n.oid <> ALL (before))
        AND p.proname NOT IN (SELECT o.name FROM {schema}.own_routines() AS o);
    IF FOUND THEN
        RAISE EXCEPTION 'the upgrade would add a function with the name of your function %, and'
            ' could take over its calls; run `postrider init` instead of a script, and if that'
            ' fails too, rename your function', theirs USING ERRCODE = 'PR007';
    END IF;
END
$do$;
