-- Lets the owner turn off a protection that does not suit the application.

-- Turns off one protection of an outbox, for an application that cannot work with it. Call it as
-- the schema's owner. `allowed => false` turns the protection on again. `what` is one of:
--
-- - 'shared_ids': `on_duplicate => 'ignore'` also ignores an id that another role gave. Any writer
--   can then suppress another writer's event by giving its id first, or by `cancel`.
-- - 'idle_writers': a transaction that has locked the whole outbox may stay idle for more than
--   20 s. All other writers wait meanwhile.
--
-- Errors: undefined_object (42704) if the outbox does not exist; invalid_parameter_value (22023)
-- for another `what`, or a NULL.
CREATE OR REPLACE FUNCTION {schema}.allow(outbox text, what text, allowed boolean DEFAULT true)
RETURNS void LANGUAGE plpgsql VOLATILE SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
    PERFORM {schema}.known_outbox(outbox);
    IF (what IN ('shared_ids', 'idle_writers')) IS NOT TRUE OR allowed IS NULL THEN
        RAISE EXCEPTION '"what" must be ''shared_ids'' or ''idle_writers'', and "allowed" must be'
            ' true or false' USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF allowed THEN
        INSERT INTO {schema}.allowance (what, outbox) VALUES (allow.what, allow.outbox)
            ON CONFLICT DO NOTHING;
    ELSE
        DELETE FROM {schema}.allowance AS a WHERE a.outbox = allow.outbox AND a.what = allow.what;
    END IF;
    PERFORM {schema}.save_setup();
END
$body$;
