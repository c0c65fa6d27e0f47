-- Removes functions that are no longer called. Most served only upgrades beside running programs of
-- versions 12 to 22.
DO $do$
DECLARE
    unused regprocedure;
BEGIN
    -- The application may have functions of these names, and Postrider's then have a suffix. The
    -- table `routine` is empty in a copy without data, so the owner and the settings decide there.
    FOR unused IN SELECT p.oid FROM pg_proc AS p
        WHERE p.pronamespace = to_regnamespace({schema_ident_text})
            AND (replace(p.proname::text, '$pr', ''), oidvectortypes(p.proargtypes)) IN (
                ('list_upgrade_notes', ''), ('renew_default_segments', ''),
                ('set_default_segment', 'text'), ('watch_keys', 'text'), ('wake_relays', 'bigint'),
                ('count_deletes', 'text'), ('detach_view', 'text'))
            AND CASE WHEN EXISTS (SELECT FROM {schema}.routine)
                THEN p.oid IN (SELECT o.oid FROM {schema}.own_routines() AS o)
                ELSE pg_get_userbyid(p.proowner) = current_user
                    AND 'search_path=pg_catalog, pg_temp' = ANY (p.proconfig) END
    LOOP
        EXECUTE format('DROP FUNCTION %s', unused);
    END LOOP;
END
$do$;

-- Version 21 committed its rows, and retention may not have deleted them yet. A row that is locked
-- belongs to an append, which deletes it.
DELETE FROM {schema}.key_lock AS k WHERE k.ctid = ANY (ARRAY(
    SELECT f.ctid FROM {schema}.key_lock AS f FOR UPDATE SKIP LOCKED));
