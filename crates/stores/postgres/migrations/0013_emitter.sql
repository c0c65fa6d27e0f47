-- The right to call emit becomes a part of its own. Existing writers had it, and keep it.

ALTER TABLE {schema}.role_grant DROP CONSTRAINT role_grant_part_check,
    ADD CONSTRAINT role_grant_part_check
        CHECK (part IN ('writer', 'emitter', 'reader', 'relay', 'documents', 'inbox'));

INSERT INTO {schema}.role_grant (role, part, let_in)
SELECT g.role, 'emitter', g.let_in FROM {schema}.role_grant AS g WHERE g.part = 'writer';
