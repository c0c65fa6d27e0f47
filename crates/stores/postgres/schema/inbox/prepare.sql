-- Prepares an installation of the inbox alone. It fails if one of the inbox's functions exists
-- already, because CREATE OR REPLACE could otherwise overwrite a function of the application.
CREATE SCHEMA IF NOT EXISTS {schema};
DO $do$
DECLARE
    taken regprocedure := (SELECT min(to_regprocedure({schema_ident_text} || '.' || signature))
        FROM unnest(ARRAY['first_time(text, uuid)', 'first_time(text, text)',
            'prune_inbox(text, interval, bigint)', 'read_inbox_cursor(text)',
            'save_inbox_cursor(text, text, text)']) AS signature);
BEGIN
    IF taken IS NOT NULL THEN
        RAISE EXCEPTION 'function % already exists', taken USING ERRCODE = 'duplicate_function';
    END IF;
END
$do$;
