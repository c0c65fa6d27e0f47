-- What adopt_table and setup_feed were told to trust: see routines/table_checks.sql.

ALTER TABLE {schema}.adopted
    -- The table's owner at the time of trust_owner => true.
    ADD COLUMN trusted_owner name,
    -- The triggers, rules and policies that adopt_table last saw. Nobody has accepted those of a
    -- table that was adopted before this version.
    ADD COLUMN hooks text[] NOT NULL DEFAULT '{}';

ALTER TABLE {schema}.table_feed ADD COLUMN trusted_owner name;

DROP FUNCTION IF EXISTS {schema}.adopt_table(regclass, jsonb, boolean, text, integer);
DROP FUNCTION IF EXISTS {schema}.setup_feed(regclass, text[], text, text[], text, text);
