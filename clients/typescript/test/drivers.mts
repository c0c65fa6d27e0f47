// Opens each driver as an application would. No cast here: the compiler checks that each driver's
// own transaction type is accepted.

import type { PrismaClient } from "generated-postgres";
import type { Knex } from "knex";
import type { TransactionSql } from "postgres";
import type { Transaction } from "../src/index.js";

export interface Database {
  kind: "postgres" | "mysql" | "sqlite" | "sqlserver";
  url: string;
  path: string;
}

/** A pool or a transaction. `nest` opens a transaction in a pool, and else a savepoint. */
export interface Scope {
  tx: Transaction;
  sql(text: string): unknown;
  nest(work: (scope: Scope) => Promise<void>): Promise<unknown>;
}
type Open = (db: Database) => Promise<Scope & { close(): unknown }>;
type RawPrisma = Pick<PrismaClient, "$queryRawUnsafe" | "$executeRawUnsafe">;
interface AnyPrisma extends RawPrisma {
  $transaction(work: (tx: AnyPrisma) => Promise<void>, options: object): Promise<unknown>;
}

const TIMEOUT_MS = 120_000;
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

export const drivers: Record<string, Open> = {
  async pg({ url }) {
    const client = new (await import("pg")).Client(url);
    await client.connect();
    const scope = nestBySql(client, (text) => client.query(text), ["BEGIN", "COMMIT", "ROLLBACK"]);
    return { ...scope, close: () => client.end() };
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
      close: () => pool.end(),
    };
  },

  async mysql2({ url }) {
    const tx = await (await import("mysql2/promise")).createConnection(url);
    const scope = nestBySql(tx, (text) => tx.query(text), ["BEGIN", "COMMIT", "ROLLBACK"]);
    return { ...scope, close: () => tx.end() };
  },

  async "mysql2-callbacks"({ url: uri }) {
    const options = { uri, charset: "utf8_general_ci", rowsAsArray: true };
    const tx = (await import("mysql2")).createConnection(options);
    const sql = (text: string) => tx.promise().query(text);
    await sql("SET sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES'");
    return { ...nestBySql(tx, sql, ["BEGIN", "COMMIT", "ROLLBACK"]), close: () => tx.end() };
  },

  async drizzle({ kind, url }) {
    if (kind === "mysql") return openDrizzleOnMysql(url);
    const db = (await import("drizzle-orm/node-postgres")).drizzle(url);
    const wrap = (tx: Omit<typeof db, "$client">): Scope => ({
      tx,
      sql: (text) => tx.execute(text),
      nest: (work) => tx.transaction((inner) => work(wrap(inner))),
    });
    return { ...wrap(db), close: () => db.$client.end() };
  },

  async prisma({ kind, url, path }) {
    const prisma = await (kind === "sqlite"
      ? openPrismaOnSqlite(path)
      : (kind === "mysql" ? openPrismaOnMysql : openPrisma)(url));
    const patience = { maxWait: TIMEOUT_MS, timeout: TIMEOUT_MS };
    const wrap = (tx: AnyPrisma): Scope => ({
      tx,
      sql: (text) => tx.$executeRawUnsafe(text),
      nest: (work) => tx.$transaction((inner) => work(wrap(inner)), patience),
    });
    return { ...wrap(prisma), close: () => prisma.$disconnect() };
  },

  async knex({ kind, url, path }) {
    const db = (await import("knex")).default(
      kind === "sqlite"
        ? { client: "better-sqlite3", connection: { filename: path }, useNullAsDefault: true }
        : { client: kind === "mysql" ? "mysql2" : "pg", connection: url },
    );
    const wrap = (tx: Knex): Scope => ({
      tx,
      sql: (text) => tx.raw(text),
      nest: (work) => tx.transaction((inner) => work(wrap(inner))),
    });
    return { ...wrap(db), close: () => db.destroy() };
  },

  async "better-sqlite3"({ path }) {
    const db = new (await import("better-sqlite3")).default(path, { timeout: TIMEOUT_MS });
    const scope = nestBySql(db, (text) => db.exec(text), ["BEGIN IMMEDIATE", "COMMIT", "ROLLBACK"]);
    return { ...scope, close: () => db.close() };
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
    return { tx: pool, sql: (text) => pool.batch(text), nest, close: () => pool.close() };
  },
};

export async function openPrisma(connectionString: string) {
  const { PrismaClient } = await import("generated-postgres");
  const { PrismaPg } = await import("@prisma/adapter-pg");
  return new PrismaClient({ adapter: new PrismaPg({ connectionString }) });
}

async function openPrismaOnSqlite(url: string) {
  const { PrismaClient } = await import("generated-sqlite");
  const { PrismaBetterSqlite3 } = await import("@prisma/adapter-better-sqlite3");
  return new PrismaClient({ adapter: new PrismaBetterSqlite3({ url, timeout: TIMEOUT_MS }) });
}

async function openPrismaOnMysql(url: string) {
  const { PrismaClient } = await import("generated-mysql");
  const { PrismaMariaDb } = await import("@prisma/adapter-mariadb");
  const options = `connectionLimit=1&connectTimeout=${TIMEOUT_MS}&acquireTimeout=${TIMEOUT_MS}`;
  return new PrismaClient({ adapter: new PrismaMariaDb(`${url}?${options}`) });
}

async function openDrizzleOnMysql(url: string) {
  const db = (await import("drizzle-orm/mysql2")).drizzle(url);
  const wrap = (tx: Omit<typeof db, "$client">): Scope => ({
    tx,
    sql: (text) => tx.execute(text),
    nest: (work) => tx.transaction((inner) => work(wrap(inner))),
  });
  return { ...wrap(db), close: () => db.$client.end() };
}
