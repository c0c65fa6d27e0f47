-- Creates grant_emitter, grant_documents and grant_inbox, and the functions that revoke them.
-- outbox/shared/roles.sql describes them.
DO $do$
DECLARE
    part pg_catalog.text;
BEGIN
    FOREACH part IN ARRAY ARRAY['emitter', 'documents', 'inbox'] LOOP
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text} || '.grant_' || part
            || '(role text) RETURNS void LANGUAGE sql VOLATILE RETURN '
            || {schema_ident_text} || '.grant_part(role, ' || quote_literal(part) || ')';
        EXECUTE 'CREATE OR REPLACE FUNCTION ' || {schema_ident_text} || '.revoke_' || part
            || '(role text) RETURNS void LANGUAGE sql VOLATILE RETURN '
            || {schema_ident_text} || '.revoke_part(role, ' || quote_literal(part) || ')';
    END LOOP;
END
$do$;
