// Opens each driver as an application would. No cast here: the compiler checks that each driver's
// own transaction type is accepted.

import { createRequire } from "node:module";
import type { PrismaClient } from "generated-postgres";
import type { Knex } from "knex";
import type { Kysely } from "kysely";
import type { TransactionSql } from "postgres";
import type { EntityManager } from "typeorm";
import type { Database as Pool, StoredEvent, Transaction, TransactionOf } from "../src/index.js";
import { type FeedOptions, Inbox, type InboxOptions } from "../src/index.js";

export interface Database {
  kind: "postgres" | "mysql" | "sqlite" | "sqlserver";
  url: string;
  path: string;
  /** Whether the inbox gets one connection, where the driver offers the choice. */
  single?: boolean | undefined;
}

/** A pool or a transaction. `nest` opens a transaction in a pool, and else a savepoint. */
export interface Scope {
  tx: Transaction;
  sql(text: string): unknown;
  nest(work: (scope: Scope) => Promise<void>): Promise<unknown>;
}
type Work = (scope: Scope, event: StoredEvent) => Promise<void>;
export interface Opened extends Scope {
  /** The pool that the connection `tx` came from, if `tx` is not the pool itself. */
  pool?: Transaction;
  /** Runs a statement through the inbox's pool, if `sql` does not. */
  sqlOnPool?(text: string): unknown;
  inbox(consumer: string, options: InboxOptions): ReturnType<ReturnType<typeof openInbox>>;
  close(): unknown;
}
type Open = (db: Database) => Promise<Opened>;
type RawPrisma = Pick<PrismaClient, "$queryRawUnsafe" | "$executeRawUnsafe">;
interface AnyPrisma extends RawPrisma {
  $transaction(work: (tx: AnyPrisma) => Promise<void>, options: object): Promise<unknown>;
}

const TIMEOUT_MS = 120_000;
const transactionOptions = { maxWait: TIMEOUT_MS, timeout: TIMEOUT_MS };
const SAVEPOINT = ["SAVEPOINT s", "RELEASE SAVEPOINT s", "ROLLBACK TO s"] as const;
const SAVE_TRANSACTION = ["SAVE TRANSACTION s", "SELECT 1", "ROLLBACK TRANSACTION s"] as const;

function nestBySql(
  tx: Transaction,
  sql: Scope["sql"],
  words: readonly [string, string, string] = SAVEPOINT,
): Scope {
  const [begin, commit, rollback] = words;
  const nest: Scope["nest"] = async (work) => {
    await sql(begin);
    try {
      await work(nestBySql(tx, sql, words === SAVE_TRANSACTION ? words : SAVEPOINT));
    } catch (error) {
      await sql(rollback);
      if (words === SAVEPOINT) await sql(commit);
      throw error;
    }
    await sql(commit);
  };
  return { tx, sql, nest };
}

const BEGIN = ["BEGIN", "COMMIT", "ROLLBACK"] as const;

function openInbox<Db extends Pool>(db: Db, wrap: (tx: TransactionOf<Db>) => Scope) {
  return (consumer: string, options: InboxOptions) => {
    const inbox = new Inbox(db, consumer, options);
    return {
      handleOnce: (event: StoredEvent, work: Work) =>
        inbox.handleOnce(event, (tx) => work(wrap(tx), event)),
      readFeed: (url: string, work: Work, options: FeedOptions) =>
        inbox.readFeed(url, (tx, event) => work(wrap(tx), event), options),
    };
  };
}

/** Kysely and Drizzle do not listen to a connection's errors, which would end the process. */
async function openPgPool(connectionString: string) {
  const pool = new (await import("pg")).Pool({ connectionString });
  return pool.on("connect", (client) => client.on("error", () => {})).on("error", () => {});
}

export const drivers: Record<string, Open> = {
  async pg({ url, single }) {
    const pool = new (await import("pg")).Pool({ connectionString: url });
    const client = await pool.connect();
    const scope = nestBySql(client, (text) => client.query(text), BEGIN);
    const shared = new (await import("pg")).Pool({ connectionString: url });
    const wrap = (tx: Pick<typeof pool, "query">) => nestBySql(tx, (text) => tx.query(text));
    const inbox = single ? openInbox(client, wrap) : openInbox(shared, wrap);
    const close = () => Promise.all([client.release(), pool.end(), shared.end()]);
    return { ...scope, pool, inbox, sqlOnPool: (text) => shared.query(text), close };
  },

  async "pg-8.16"({ url }) {
    const old: typeof import("pg") = createRequire(import.meta.url)("old-pg");
    const client = new old.Client(url);
    await client.connect();
    const scope = nestBySql(client, (text) => client.query(text), BEGIN);
    const inbox = openInbox(client, (tx) => nestBySql(tx, (text) => tx.query(text)));
    return { ...scope, inbox, close: () => client.end() };
  },

  async kysely({ kind, url, path }) {
    const kysely = await import("kysely");
    const dialects = {
      postgres: async () =>
        new kysely.PostgresDialect({
          pool: await openPgPool(url),
        }),
      mysql: async () =>
        new kysely.MysqlDialect({ pool: (await import("mysql2")).createPool(url) as never }),
      sqlite: async () =>
        new kysely.SqliteDialect({ database: new (await import("better-sqlite3")).default(path) }),
      sqlserver: () => Promise.reject(new Error("not tested")),
    };
    const plugins = [new kysely.ParseJSONResultsPlugin()];
    const db = new kysely.Kysely<object>({ dialect: await dialects[kind](), plugins });
    const wrap = (tx: Kysely<object>) => nestBySql(tx, (text) => kysely.sql.raw(text).execute(tx));
    const nest: Scope["nest"] = (work) => db.transaction().execute((tx) => work(wrap(tx)));
    return { ...wrap(db), nest, inbox: openInbox(db, wrap), close: () => db.destroy() };
  },

  async typeorm({ kind, url, path }) {
    const db = await new (await import("typeorm")).DataSource(
      kind === "sqlite"
        ? { type: "better-sqlite3", database: path }
        : kind === "mysql"
          ? { type: kind, url }
          : { type: "postgres", url },
    ).initialize();
    const wrap = (tx: EntityManager): Scope => ({
      tx,
      sql: (text) => tx.query(text),
      nest: (work) => tx.transaction((inner) => work(wrap(inner))),
    });
    return { ...wrap(db.manager), pool: db, inbox: openInbox(db, wrap), close: () => db.destroy() };
  },

  async "postgres.js"({ url }) {
    const pool = (await import("postgres")).default(url, { onnotice() {} });
    const wrap = (tx: TransactionSql): Scope => ({
      tx,
      sql: (text) => tx.unsafe(text),
      nest: (work) => tx.savepoint((inner) => work(wrap(inner))),
    });
    return {
      tx: pool,
      sql: (text) => pool.unsafe(text),
      nest: (work) => pool.begin((tx) => work(wrap(tx))),
      inbox: openInbox(pool, wrap),
      close: () => pool.end(),
    };
  },

  async mysql2({ url }) {
    const pool = (await import("mysql2/promise")).createPool(url);
    const tx = await pool.getConnection();
    const scope = nestBySql(tx, (text) => tx.query(text), BEGIN);
    const inbox = openInbox(pool, (tx) => nestBySql(tx, (text) => tx.query(text)));
    return { ...scope, pool, inbox, close: () => [tx.release(), pool.end()][1] };
  },

  async "mysql2-callbacks"({ url: uri }) {
    const options = { uri, charset: "utf8_general_ci", rowsAsArray: true };
    const tx = (await import("mysql2")).createConnection(options);
    const sql = (text: string) => tx.promise().query(text);
    await sql("SET sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES'");
    const scope = nestBySql(tx, sql, BEGIN);
    // A handler gets the connection's form with promises, although its type says otherwise.
    const inbox = openInbox(tx, (lent) => nestBySql(lent, (text) => lent.query(text)));
    return { ...scope, inbox, close: () => tx.end() };
  },

  async drizzle({ kind, url }) {
    if (kind === "mysql") return openDrizzleOnMysql(url);
    const db = (await import("drizzle-orm/node-postgres")).drizzle(await openPgPool(url));
    const wrap = (tx: Omit<typeof db, "$client">): Scope => ({
      tx,
      sql: (text) => tx.execute(text),
      nest: (work) => tx.transaction((inner) => work(wrap(inner))),
    });
    return { ...wrap(db), inbox: openInbox(db, wrap), close: () => db.$client.end() };
  },

  async prisma({ kind, url, path }) {
    const prisma = await (kind === "sqlite"
      ? openPrismaOnSqlite(path)
      : (kind === "mysql" ? openPrismaOnMysql : openPrisma)(url));
    const wrap = (tx: AnyPrisma): Scope => ({
      tx,
      sql: (text) => tx.$executeRawUnsafe(text),
      nest: (work) => tx.$transaction((inner) => work(wrap(inner)), transactionOptions),
    });
    return { ...wrap(prisma), inbox: openInbox(prisma, wrap), close: () => prisma.$disconnect() };
  },

  async knex({ kind, url, path }) {
    // Knex would log a lost connection to stdout, which is for the answers.
    const log = { warn: console.error, error: console.error };
    const db = (await import("knex")).default(
      kind === "sqlite"
        ? { client: "better-sqlite3", connection: { filename: path }, useNullAsDefault: true }
        : { client: kind === "mysql" ? "mysql2" : "pg", connection: url, log },
    );
    const wrap = (tx: Knex): Scope => ({
      tx,
      sql: (text) => tx.raw(text),
      nest: (work) => tx.transaction((inner) => work(wrap(inner))),
    });
    return { ...wrap(db), inbox: openInbox(db, wrap), close: () => db.destroy() };
  },

  async "better-sqlite3"({ path }) {
    const db = new (await import("better-sqlite3")).default(path, { timeout: TIMEOUT_MS });
    const scope = nestBySql(db, (text) => db.exec(text), ["BEGIN IMMEDIATE", "COMMIT", "ROLLBACK"]);
    // The kit's handlers are asynchronous, so they go through the adapter.
    let last: Promise<unknown> = Promise.resolve();
    const runTransaction = <T,>(work: (tx: typeof db) => Promise<T>) => {
      const result = last.then(async () => {
        const value = await work(db.exec("BEGIN IMMEDIATE"));
        db.exec("COMMIT");
        return value;
      });
      last = result.catch(() => db.inTransaction && db.exec("ROLLBACK"));
      return result;
    };
    return { ...scope, inbox: openInbox({ runTransaction }, () => scope), close: () => db.close() };
  },

  async mssql({ url }) {
    const pool = await new (await import("mssql")).default.ConnectionPool(url).connect();
    const nest: Scope["nest"] = async (work) => {
      const tx = await pool.transaction().begin();
      try {
        await work(nestBySql(tx, (text) => tx.request().batch(text), SAVE_TRANSACTION));
      } catch (error) {
        // After an error of its own, the server has already rolled back.
        await tx.rollback().catch(() => {});
        throw error;
      }
      await tx.commit();
    };
    const inbox = openInbox(pool, (tx) => nestBySql(tx, (text) => tx.request().batch(text)));
    return { tx: pool, sql: (text) => pool.batch(text), nest, inbox, close: () => pool.close() };
  },
};

export async function openPrisma(connectionString: string) {
  const { PrismaClient } = await import("generated-postgres");
  const { PrismaPg } = await import("@prisma/adapter-pg");
  return new PrismaClient({ transactionOptions, adapter: new PrismaPg({ connectionString }) });
}

async function openPrismaOnSqlite(url: string) {
  const { PrismaClient } = await import("generated-sqlite");
  const { PrismaBetterSqlite3 } = await import("@prisma/adapter-better-sqlite3");
  return new PrismaClient({
    transactionOptions,
    adapter: new PrismaBetterSqlite3({ url, timeout: TIMEOUT_MS }),
  });
}

async function openPrismaOnMysql(url: string) {
  const { PrismaClient } = await import("generated-mysql");
  const { PrismaMariaDb } = await import("@prisma/adapter-mariadb");
  const options = `connectionLimit=1&connectTimeout=${TIMEOUT_MS}&acquireTimeout=${TIMEOUT_MS}`;
  return new PrismaClient({ transactionOptions, adapter: new PrismaMariaDb(`${url}?${options}`) });
}

async function openDrizzleOnMysql(url: string) {
  const db = (await import("drizzle-orm/mysql2")).drizzle(url);
  const wrap = (tx: Omit<typeof db, "$client">): Scope => ({
    tx,
    sql: (text) => tx.execute(text),
    nest: (work) => tx.transaction((inner) => work(wrap(inner))),
  });
  return { ...wrap(db), inbox: openInbox(db, wrap), close: () => db.$client.end() };
}
