// Handles each event once: its id, the reader's cursor and the handler's changes are one commit.

import { isAsyncFunction } from "node:util/types";
import { findDriver, isSynchronous, type Transaction } from "./drivers.js";
import { PostriderError } from "./error.js";
import type { StoredEvent } from "./event.js";
import { type FeedOptions, openFeed, warn } from "./feed.js";
import { checkConsumer, Outbox, toBytes } from "./outbox.js";
import { type Call, createRunner, type Runner, readBoolean } from "./run.js";
import { type Database, type TransactionOf, transact } from "./transact.js";

export interface InboxOptions {
  /** Postrider's schema on PostgreSQL and SQL Server. Default: `postrider`. */
  schema?: string | undefined;
  /** How long ids are remembered. Default: 14 days. */
  keepSeconds?: number | undefined;
}

/** It must make its changes through `tx`, and let the database's errors escape. */
export type Handler<Db> = (tx: TransactionOf<Db>, event: StoredEvent) => unknown;

/** One call in a hundred prunes. Chance needs no state, so short processes prune too. */
const PRUNE_CHANCE = 0.01;

function isThenable(value: unknown): value is PromiseLike<unknown> {
  return typeof Object(value).then === "function";
}

/** Like `await`, but a value that is no promise gives other code no turn. */
function chain<A, B>(
  value: A | PromiseLike<A>,
  next: (value: A) => B | Promise<B>,
): B | Promise<B> {
  return isThenable(value) ? Promise.resolve(value as PromiseLike<A>).then(next) : next(value);
}

function refuseLoss(): never {
  const message = "the handler's transaction was rolled back; let the database's errors escape";
  throw new PostriderError("inbox.transaction", message);
}

/** A consumer's inbox in `db`, which is your driver's pool or client. */
export class Inbox<Db extends Database> {
  readonly #db: Db;
  readonly #consumer: string;
  readonly #keepSeconds: number;
  readonly #outbox: Outbox;
  readonly #run: Runner;

  constructor(db: Db, consumer: string, options: InboxOptions = {}) {
    const { schema = "postrider", keepSeconds = 14 * 86_400 } = options;
    if (!(keepSeconds >= 0)) throw new PostriderError("inbox.invalid", "keepSeconds is negative");
    this.#db = db;
    this.#consumer = checkConsumer(consumer);
    this.#keepSeconds = keepSeconds;
    this.#outbox = new Outbox({ schema });
    this.#run = createRunner(schema, "outbox");
  }

  /** Runs the handler in a transaction, and commits. Returns false for a repeated event. */
  async handleOnce(event: StoredEvent, handler: Handler<Db>): Promise<boolean> {
    const isNew = await transact(this.#db, (tx) => this.#handle(tx, event, handler));
    await this.#pruneSometimes();
    return isNew;
  }

  /** Handles each event of the HTTP feed once, until `signal` aborts or the handler fails. */
  async readFeed(url: string | URL, handler: Handler<Db>, options: FeedOptions = {}) {
    const fetchSteps = openFeed(url, options);
    const values = [this.#consumer];
    while (!options.signal?.aborted) {
      let previous = await transact(this.#db, (tx) =>
        this.#run(tx, () => ({ sql: "readCursor", values, read: (rows) => rows.join() })),
      );
      for (const { cursor, event } of await fetchSteps(previous)) {
        const save: Call<boolean> = {
          sql: "saveCursor",
          values: [...values, cursor, previous],
          guard: "inbox",
          read: readBoolean,
        };
        const handle = (tx: Transaction) =>
          // Another reader of this consumer may have moved the cursor.
          chain(
            this.#run(tx, () => save),
            (isSaved: boolean) =>
              isSaved && event ? chain(this.#handle(tx, event, handler), () => true) : isSaved,
          );
        if (options.signal?.aborted || !(await transact(this.#db, handle))) break;
        previous = cursor;
        await this.#pruneSometimes();
      }
    }
  }

  #handle(tx: Transaction, event: StoredEvent, handler: Handler<Db>): boolean | Promise<boolean> {
    const mustFinish = isSynchronous(this.#db as Transaction);
    const run = () => {
      const result =
        mustFinish && isAsyncFunction(handler)
          ? Promise.resolve()
          : handler(tx as TransactionOf<Db>, event);
      if (mustFinish && isThenable(result)) {
        result.then(undefined, () => {});
        throw new TypeError("with better-sqlite3, a handler must be synchronous");
      }
      // A handler that swallowed a database's error may have lost the transaction.
      return chain(
        chain(result, () => this.#isRecorded(tx, event.id)),
        (isKept: boolean) => isKept || refuseLoss(),
      );
    };
    return chain(
      this.#outbox.firstTime(tx, this.#consumer, event.id),
      (isNew: boolean) => isNew && run(),
    );
  }

  #isRecorded(tx: Transaction, id: string): boolean | Promise<boolean> {
    if (findDriver(tx).dialect !== "sqlite") {
      return chain(this.#outbox.firstTime(tx, this.#consumer, id), (isNew: boolean) => !isNew);
    }
    // Not every driver notices that SQLite has rolled back, and a write would then be committed.
    const values = [this.#consumer, toBytes(id)];
    return this.#run(tx, () => ({ sql: "isRecorded", values, read: readBoolean }));
  }

  async #pruneSometimes(): Promise<void> {
    if (Math.random() >= PRUNE_CHANCE) return;
    const prune = (tx: Transaction) =>
      this.#outbox.pruneInbox(tx, this.#consumer, { olderThanSeconds: this.#keepSeconds });
    // The event is handled, so its call must not fail.
    await transact(this.#db, prune).catch((error) => warn(`cannot prune the inbox: ${error}`));
  }
}
