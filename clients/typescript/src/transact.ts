// Begins and ends a transaction for the inbox.
//
// Invariant: work that ends without an error has committed. So an open transaction is refused: the
// work would be only a savepoint in it, and the caller would acknowledge what is not saved.

import type { Driver, Recognised, Transaction } from "./drivers.js";
import { findDriver, isSynchronous } from "./drivers.js";
import { PostriderError } from "./error.js";
import { isMarkKept } from "./run.js";
import { findPool, takeTurn } from "./turns.js";

/** Adapts any other driver. */
export interface CustomDatabase<Tx extends Transaction = Transaction> {
  /** Begins a transaction, and commits it if `work` succeeds. Otherwise it rolls back and throws. */
  runTransaction<T>(work: (tx: Tx) => Promise<T>): Promise<T>;
}

/** A driver's pool, client or connection. */
export type Database = Transaction | CustomDatabase;

type Runner<Tx> = (work: (tx: Tx) => never) => unknown;

/** The type of a database's transactions. */
export type TransactionOf<Db> = Db extends { runTransaction: Runner<infer Tx> }
  ? Tx
  : Db extends { $connect: unknown }
    ? Omit<Db, "$connect" | "$disconnect" | "$on" | "$extends" | "$use">
    : Db extends { selectDistinct: unknown; transaction: Runner<infer Tx> }
      ? Tx
      : Db extends { selectNoFrom: unknown; transaction(): { execute: Runner<infer Tx> } }
        ? Tx
        : Db extends {
              unsafe: unknown;
              begin(options: string, work: (tx: infer Tx) => never): unknown;
            }
          ? Tx
          : Db extends { manager: infer Tx } | { getConnection(): Promise<infer Tx> }
            ? Tx
            : Db extends { request: unknown; transaction(): infer Tx }
              ? Tx
              : Db extends { totalCount: number; query: unknown }
                ? Pick<Db, "query">
                : Db;

/** With better-sqlite3, it must not return a promise. */
type Work<T> = (tx: Transaction) => T | Promise<T>;

const lastWork = new WeakMap<object, Promise<unknown>>();

function checkIdle(isOpen: unknown): void {
  const message = "a transaction is open already; pass the pool, or call firstTime inside it";
  if (isOpen) throw new PostriderError("inbox.transaction", message);
}

async function finish<T>(work: () => T | Promise<T>, commit: () => unknown, undo: () => unknown) {
  try {
    const result = await work();
    await commit();
    return result;
  } catch (error) {
    // The server may have ended the transaction.
    await (async () => undo())().catch(() => {});
    throw error;
  }
}

function isPool(client: Recognised): boolean {
  return "totalCount" in client || "getConnection" in client || "unsafe" in client;
}

/** Returns the one connection behind a database that has no pool. */
function findOnlyConnection(db: Recognised, name: Driver["name"]): Recognised {
  const client =
    name === "connection"
      ? db
      : (db.$client ?? (db.manager ?? db).connection?.driver?.databaseConnection);
  return client && !isPool(client) ? client : undefined;
}

async function isInTransaction(connection: Recognised): Promise<boolean> {
  const driver = findDriver(connection);
  if (driver.dialect === "mysql") {
    const [answer] = await (connection.promise?.() ?? connection).query("DO 0");
    return (answer?.serverStatus & 1) === 1;
  }
  return driver.isUnsure ? isMarkKept(driver) : driver.isOpen;
}

/** After a failed statement, PostgreSQL answers COMMIT with ROLLBACK, and without an error. */
async function commit(tx: Recognised): Promise<void> {
  if ((await tx.query("COMMIT"))?.command !== "ROLLBACK") return;
  const message = "the commit rolled back, because a statement had failed; await each statement";
  throw new PostriderError("inbox.transaction", message);
}

async function runOnConnection<T>(tx: Recognised, work: Work<T>, discard?: () => void): Promise<T> {
  const begun = async () => {
    await tx.query("BEGIN");
    return work(tx);
  };
  return finish(
    begun,
    () => commit(tx),
    () => tx.query("ROLLBACK").catch(discard),
  );
}

async function runOnPool<T>(pool: Recognised, work: Work<T>): Promise<T> {
  const tx = await (pool.getConnection?.() ?? pool.connect());
  // Without a listener, a lost connection of pg would end the process. Its statements fail anyway.
  const ignore = () => {};
  tx.on("error", ignore);
  // The same holds for the idle connections of its pool, which the pool then replaces.
  if (pool.listenerCount?.("error") === 0) pool.on("error", ignore);
  // A rollback that fails, as by pg's query_timeout, may leave the transaction open.
  let isBroken = false;
  return runOnConnection(tx, work, () => (isBroken = true)).finally(() => {
    if (!isBroken) tx.removeListener("error", ignore);
    if (isBroken && tx.destroy) tx.destroy();
    else tx.release(isBroken);
  });
}

/**
 * Waits for the work as well as the driver. Knex answers as soon as a handler ends its transaction,
 * and other drivers report a failed rollback in place of the work's error.
 */
function begin<T>(db: Recognised, name: Driver["name"], work: Work<T>): Promise<T> {
  let running: Promise<T> | undefined;
  const run = (tx: Transaction) => {
    running = (async () => work(tx))().catch(async (error) => {
      // If its ROLLBACK found no transaction, TypeORM would take the next one for a savepoint.
      const connection = findOnlyConnection(db, name);
      if (connection?.inTransaction === false) connection.exec("BEGIN");
      throw error;
    });
    return running;
  };
  // Prisma does not notice a handler's COMMIT, after which SQLite has committed each statement.
  const acceptIfCommitted = (error: unknown) =>
    running && /cannot commit - no transaction is active/.test(`${error}`)
      ? running
      : Promise.reject(error);
  return beginInDriver(db, name, run)
    .catch(acceptIfCommitted)
    .finally(() => running);
}

async function beginInDriver<T>(db: Recognised, name: Driver["name"], run: Work<T>): Promise<T> {
  const plain = name === "connection" && (db.promise?.() ?? db);
  if (plain) return (isPool(plain) ? runOnPool : runOnConnection)(plain, run);
  if (name === "prisma") return db.$transaction(run);
  if (name === "postgres.js") return db.begin(run);
  if (name === "kysely") return db.transaction().execute(run);
  if (name !== "mssql") return db.transaction(run);
  const tx = await db.transaction().begin();
  return finish(
    () => run(tx),
    () => tx.commit(),
    () => tx.rollback(),
  );
}

export async function transact<T>(
  database: Database,
  work: Work<T>,
  poolSize?: number,
): Promise<T> {
  const db: Recognised = database;
  if (typeof db.runTransaction === "function")
    return takeTurn(db, poolSize, () => db.runTransaction(async (tx: Transaction) => work(tx)));
  const { name, isOpen } = findDriver(db);
  if (name === "custom")
    throw new TypeError("a CustomTransaction cannot begin; pass a CustomDatabase");
  if (isSynchronous(db)) {
    // The application shares this connection, so its other work must get no turn meanwhile.
    checkIdle(isOpen);
    return (db as Recognised).transaction(() => work(db)).immediate();
  }
  checkIdle(isOpen && name !== "connection");
  const connection = findOnlyConnection(db, name);
  if (!connection) {
    const [pool, size] = findPool(db, name);
    return takeTurn(pool, poolSize ?? size, () => begin(db, name, work));
  }
  // Concurrent calls on one connection would share a transaction.
  const run = async () => {
    checkIdle(await isInTransaction(connection));
    return begin(db, name, work);
  };
  const result = (lastWork.get(connection) ?? Promise.resolve()).then(run, run);
  lastWork.set(connection, result);
  return result;
}
