-- The tables of the comparison with Debezium, apart from those with the samples.
CREATE EXTENSION hstore;
CREATE EXTENSION citext;
CREATE EXTENSION ltree;
CREATE TYPE mood AS ENUM ('sad', 'happy');
CREATE TYPE pair AS (a int, b int);
CREATE DOMAIN price AS numeric(8,2);
CREATE DOMAIN cheap AS price;
CREATE DOMAIN fee AS money;
CREATE DOMAIN moment AS timestamp(3);
CREATE DOMAIN code AS char(3);
CREATE DOMAIN flags AS bit(3);
CREATE DOMAIN numbers AS int[];

-- Read in every mode.
CREATE SCHEMA types;
CREATE TABLE types.last (id int PRIMARY KEY);
CREATE TABLE types.number_key (n numeric(12,2), m money, f float8, b bytea,
    PRIMARY KEY (n, m, f, b));
INSERT INTO types.number_key VALUES (12345678.9, -5, 100, '\xfffe');
CREATE TABLE types.time_key (d date, t time, s timestamp, z timestamptz(3), i interval,
    PRIMARY KEY (d, t, s, z, i));
INSERT INTO types.time_key
    VALUES ('2026-02-28', '10:30:00.5', '2026-02-28 10:30', '2026-02-28 10:30Z', '1 day');
CREATE TABLE types.large (id int PRIMARY KEY, n int, t text, b bytea, j jsonb, h hstore, a text[],
    i int[], u uuid[]);
ALTER TABLE types.large ALTER t SET STORAGE EXTERNAL, ALTER b SET STORAGE EXTERNAL,
    ALTER j SET STORAGE EXTERNAL, ALTER h SET STORAGE EXTERNAL, ALTER a SET STORAGE EXTERNAL,
    ALTER i SET STORAGE EXTERNAL, ALTER u SET STORAGE EXTERNAL;

-- Read with the default modes.
CREATE SCHEMA app;
CREATE SCHEMA "my app";
CREATE TABLE app."Order Lines" (id int PRIMARY KEY, "Unit Price" int);
CREATE TABLE app."größe$😀" (id int PRIMARY KEY);
CREATE TABLE "my app"."2nd-try" (id int PRIMARY KEY);
INSERT INTO app."Order Lines" VALUES (1, 2);
INSERT INTO app."größe$😀" VALUES (1);
INSERT INTO "my app"."2nd-try" VALUES (1);
CREATE TABLE app.two_columns (id int, tenant text, n int, PRIMARY KEY (tenant, id));
INSERT INTO app.two_columns VALUES (1, 'a', 0);
CREATE TABLE app.required (id serial PRIMARY KEY, n int NOT NULL, t text DEFAULT 'x');
INSERT INTO app.required VALUES (1, 5, NULL);
CREATE TABLE app.by_index (id int PRIMARY KEY, code text NOT NULL UNIQUE);
ALTER TABLE app.by_index REPLICA IDENTITY USING INDEX by_index_code_key;
INSERT INTO app.by_index VALUES (1, 'a');
CREATE TABLE app.wide_required (id int PRIMARY KEY, n int NOT NULL, UNIQUE (id, n));
ALTER TABLE app.wide_required REPLICA IDENTITY USING INDEX wide_required_id_n_key;
CREATE TABLE app.two_indexes (n int NOT NULL, code text, CONSTRAINT z_older UNIQUE (n));
CREATE UNIQUE INDEX a_newer ON app.two_indexes (code, n);
CREATE TABLE app.deferred (id int PRIMARY KEY DEFERRABLE, n int);
CREATE TABLE app.included (code text NOT NULL, n int, UNIQUE (code) INCLUDE (n));
CREATE TABLE app.named (a int, b text, n int);
ALTER TABLE app.two_indexes REPLICA IDENTITY FULL;
ALTER TABLE app.deferred REPLICA IDENTITY FULL;
ALTER TABLE app.named REPLICA IDENTITY FULL;
INSERT INTO app.wide_required VALUES (1, 1);
INSERT INTO app.two_indexes VALUES (1, NULL);
INSERT INTO app.deferred VALUES (1, 1);
INSERT INTO app.named VALUES (1, 'a', 1);
CREATE TABLE app.unkeyed (n int);
CREATE TABLE app.unkeyed_full (n int);
ALTER TABLE app.unkeyed_full REPLICA IDENTITY FULL;
INSERT INTO app.unkeyed VALUES (7), (7), (NULL);
INSERT INTO app.unkeyed_full VALUES (7);
CREATE TABLE app.generated (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (2 * id) STORED);
INSERT INTO app.generated VALUES (1);
CREATE TABLE app.parted (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE app.parted_low PARTITION OF app.parted FOR VALUES FROM (0) TO (10);
CREATE TABLE app.parted_high PARTITION OF app.parted FOR VALUES FROM (10) TO (20);

CREATE PUBLICATION dbz_publication FOR TABLES IN SCHEMA types, app, "my app";
