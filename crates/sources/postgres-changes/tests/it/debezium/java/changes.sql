-- What happens to the tables of `tables.sql` while both read them.
UPDATE types.number_key SET n = 0.01;
DELETE FROM types.number_key;
UPDATE types.time_key SET d = '1969-12-31';
INSERT INTO types.large SELECT 1, 0, x, x::bytea, to_jsonb(x), hstore('a', x), ARRAY[x],
    array_fill(1, ARRAY[900]), array_fill(md5(x)::uuid, ARRAY[200]) FROM repeat('x', 3000) AS x;
UPDATE types.large SET n = 1;

UPDATE app."Order Lines" SET "Unit Price" = 3;
TRUNCATE app."Order Lines";
DELETE FROM app."größe$😀";
INSERT INTO "my app"."2nd-try" VALUES (2);
UPDATE app.two_columns SET n = 1;
UPDATE app.two_columns SET tenant = 'b';
INSERT INTO app.required VALUES (2, 6, NULL);
DELETE FROM app.required WHERE id = 1;
INSERT INTO app.by_index VALUES (2, 'b');
DELETE FROM app.by_index WHERE id = 1;
DELETE FROM app.wide_required;
UPDATE app.two_indexes SET code = 'a';
DELETE FROM app.two_indexes;
UPDATE app.deferred SET n = 2;
DELETE FROM app.deferred;
INSERT INTO app.included VALUES ('a', 1);
UPDATE app.named SET n = 2;
UPDATE app.named SET a = NULL;
DELETE FROM app.named;
INSERT INTO app.unkeyed VALUES (1);
TRUNCATE app.unkeyed;
INSERT INTO app.unkeyed_full VALUES (1);
UPDATE app.unkeyed_full SET n = 2;
DELETE FROM app.unkeyed_full;
INSERT INTO app.generated VALUES (2);
INSERT INTO app.parted VALUES (1);
UPDATE app.parted SET id = 11;
DO $$
DECLARE
    one text;
BEGIN
    FOR one IN SELECT tablename FROM pg_tables WHERE tablename LIKE 'required_key_%' LOOP
        EXECUTE format('UPDATE app.%I SET id = id; DELETE FROM app.%1$I', one);
    END LOOP;
END $$;
