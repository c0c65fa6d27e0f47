-- Lists what plpgsql_check finds in Postrider's functions.
SET search_path = pg_catalog, pg_temp;
-- An upgrade sets this before it calls refill_records.
SET postrider.rows_before = '{}';
SELECT p.proname, found.lineno, found.message
FROM (SELECT p.* FROM pg_proc AS p JOIN pg_language AS l ON l.oid = p.prolang
        WHERE p.pronamespace = 'postrider'::regnamespace AND l.lanname = 'plpgsql' OFFSET 0) AS p,
    public.plpgsql_check_function_tb(p.oid, fatal_errors => false, extra_warnings => false,
        relid => CASE p.prorettype WHEN 'trigger'::regtype THEN 'public.numbered'::regclass
            ELSE 0 END,
        anyelememttype => 'public.stamped'::regtype,
        newtable => CASE p.prorettype WHEN 'trigger'::regtype THEN 'changed' END) AS found
WHERE found.level = 'error' OR found.message LIKE 'unused variable%'
ORDER BY 1, 2;
