-- The tables of changes.sql. Each has a row, so that a repeated snapshot shows.
CREATE TABLE mark (id uuid PRIMARY KEY);
CREATE TABLE customer (id bigint PRIMARY KEY, name text NOT NULL, email text, password text);
INSERT INTO customer VALUES (0, 'first', 'first@example.com', 'secret');
CREATE TABLE "Order Lines" ("Line No" integer PRIMARY KEY, "unit price" numeric(8, 2));
INSERT INTO "Order Lines" VALUES (0, 1);
CREATE TABLE 订单 (id integer PRIMARY KEY, 备注 text);
INSERT INTO 订单 VALUES (0, '零');
CREATE TABLE 客户 (id integer PRIMARY KEY, 姓名 text);
INSERT INTO 客户 VALUES (0, '零');

-- Only its parent's entry matches the child.
CREATE TABLE person (name text PRIMARY KEY);
CREATE SCHEMA hr;
CREATE TABLE hr.staff (salary integer, PRIMARY KEY (name)) INHERITS (person);
INSERT INTO person VALUES ('first');
INSERT INTO hr.staff VALUES ('boss', 250000);

-- A unique index and no primary key.
CREATE TABLE badge (code text NOT NULL UNIQUE, holder text);
ALTER TABLE badge REPLICA IDENTITY FULL;
INSERT INTO badge VALUES ('first', 'Ada');
CREATE TABLE ticket (code text NOT NULL UNIQUE, holder text);
INSERT INTO ticket VALUES ('first', 'Ada');

CREATE TABLE booking (number integer, guest text, hall text, PRIMARY KEY (hall, number));
INSERT INTO booking VALUES (0, 'Ada', 'first');
CREATE TABLE extremes (id integer PRIMARY KEY, one_bit varbit(1), local timestamp, span interval);
INSERT INTO extremes (id) VALUES (0);

CREATE TABLE reading (id integer PRIMARY KEY, amount integer) PARTITION BY RANGE (id);
CREATE TABLE reading_all PARTITION OF reading DEFAULT;
ALTER TABLE reading REPLICA IDENTITY FULL;
ALTER TABLE reading_all REPLICA IDENTITY FULL;
INSERT INTO reading VALUES (0, 0);

CREATE TABLE kinds (
    id integer PRIMARY KEY, price money, single real, double double precision, exact numeric,
    at timestamptz, at3 timestamptz(3), local timestamp, day date, clock time, span interval,
    bytes bytea, bits varbit, numbers integer[], words text[], document jsonb, flag boolean);
ALTER TABLE kinds REPLICA IDENTITY FULL;
INSERT INTO kinds (id) VALUES (0);
