// Begins and ends a transaction for the inbox.
//
// Invariant: work that ends without an error has committed. So an open transaction is refused: the
// work would be only a savepoint in it, and the caller would acknowledge what is not saved.

import { findDriver, isSynchronous, type Transaction } from "./drivers.js";
import { PostriderError } from "./error.js";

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

type Work<T> = (tx: Transaction) => Promise<T>;
// biome-ignore lint/suspicious/noExplicitAny: findDriver has recognised the driver.
type Recognised = any;

const lastWork = new WeakMap<object, Promise<unknown>>();

function checkIdle(isOpen: unknown): void {
  const message = "a transaction is open already; pass the pool, or call firstTime inside it";
  if (isOpen) throw new PostriderError("inbox.transaction", message);
}

async function finish<T>(work: () => Promise<T>, commit: () => unknown, undo: () => unknown) {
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

async function runOnConnection<T>(tx: Recognised, work: Work<T>): Promise<T> {
  const send = (sql: string) => (isSynchronous(tx) ? (tx as Recognised).exec(sql) : tx.query(sql));
  const isMysql = findDriver(tx).dialect === "mysql";
  const status = isMysql && (await send("DO 0"))[0]?.serverStatus & 1;
  checkIdle(status || tx.inTransaction === true || /[TE]/.test(tx.getTransactionStatus?.() ?? ""));
  await send(isSynchronous(tx) ? "BEGIN IMMEDIATE" : "BEGIN");
  return finish(
    () => work(tx),
    () => send("COMMIT"),
    () => send("ROLLBACK"),
  );
}

export async function transact<T>(database: Database, work: Work<T>): Promise<T> {
  const db: Recognised = database;
  if (typeof db.runTransaction === "function") return db.runTransaction(work);
  const { name, isOpen } = findDriver(db);
  if (name === "custom")
    throw new TypeError("a CustomTransaction cannot begin; pass a CustomDatabase");
  if (name === "connection") {
    const plain = db.promise?.() ?? db;
    if (!isOpen && (plain.getConnection || "totalCount" in plain)) {
      const tx = await (plain.getConnection?.() ?? plain.connect());
      return runOnConnection(tx, work).finally(() => tx.release());
    }
    // Concurrent calls on one connection would share a transaction.
    const run = () => runOnConnection(plain, work);
    const result = (lastWork.get(db) ?? Promise.resolve()).then(run, run);
    lastWork.set(db, result);
    return result;
  }
  checkIdle(isOpen);
  if (name === "prisma") return db.$transaction(work);
  if (name === "postgres.js") return db.begin(work);
  if (name === "kysely") return db.transaction().execute(work);
  if (name !== "mssql") return db.transaction(work);
  const tx = await db.transaction().begin();
  return finish(
    () => work(tx),
    () => tx.commit(),
    () => tx.rollback(),
  );
}
