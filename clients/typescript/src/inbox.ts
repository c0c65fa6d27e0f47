// Handles each event once: its id, the reader's cursor and the handler's changes are one commit.

import { setTimeout as sleep } from "node:timers/promises";
import { isAsyncFunction } from "node:util/types";
import type { Rows, Steps } from "./attempt.js";
import {
  Attempt,
  complete,
  findCursorName,
  isThenable,
  Move,
  openRows,
  Unfinished,
} from "./attempt.js";
import { isSynchronous, type Transaction } from "./drivers.js";
import { PostriderError } from "./error.js";
import type { StoredEvent } from "./event.js";
import { type FeedOptions, openFeed, readFilter, warn } from "./feed.js";
import { Loan } from "./loan.js";
import { checkConsumer, Outbox } from "./outbox.js";
import { createRunner, type Runner } from "./run.js";
import { type Database, type TransactionOf, transact } from "./transact.js";

/** A retry follows a pause that grows. A skipped event stays unhandled. `stop` throws the error. */
export type Decision = "retry" | "skip" | "stop";

/** What `onFailure` decides about. As a string, it names the event's id, key and place. */
export interface Failure {
  event: StoredEvent;
  place: string;
  error: unknown;
  /** It starts at 1 in each call. */
  attempt: number;
  toString(): string;
}

export interface InboxOptions {
  /** Postrider's schema on PostgreSQL and SQL Server. Default: `postrider`. */
  schema?: string | undefined;
  /** How long ids are remembered. Default: 14 days. */
  keepSeconds?: number | undefined;
  /** It is asked after a handler has failed. Without it, the inbox stops. */
  onFailure?: ((failure: Failure) => Decision | PromiseLike<Decision>) | undefined;
  /**
   * The inbox uses all connections of the pool but one. Default: the size that the pool shows; 10
   * for Kysely and Prisma, which show none; no limit for a `CustomDatabase`.
   */
  poolSize?: number | undefined;
}

/** It must make its changes through `tx`, and let the database's errors escape. */
export type Handler<Db> = (tx: TransactionOf<Db>, event: StoredEvent) => unknown;

/** One call in a hundred prunes. Chance needs no state, so short processes prune too. */
const PRUNE_CHANCE = 0.01;
/** Each try discards one dead connection, and a usual pool has fewer than this. */
const TRIES = 20;
const RETRY_MS = 5000;

/** A consumer's inbox in `db`, which is your driver's pool or client. */
export class Inbox<Db extends Database> {
  readonly #db: Db;
  readonly #consumer: string;
  readonly #keepSeconds: number;
  readonly #outbox: Outbox;
  readonly #run: Runner;
  readonly #onFailure: InboxOptions["onFailure"];
  readonly #poolSize: number | undefined;

  constructor(db: Db, consumer: string, options: InboxOptions = {}) {
    const { schema = "postrider", keepSeconds = 14 * 86_400 } = options;
    if (!(keepSeconds >= 0)) throw new PostriderError("inbox.invalid", "keepSeconds is negative");
    this.#db = db;
    this.#consumer = checkConsumer(consumer);
    this.#keepSeconds = keepSeconds;
    this.#outbox = new Outbox({ schema });
    this.#run = createRunner(schema, "outbox");
    this.#onFailure = options.onFailure;
    this.#poolSize = options.poolSize;
  }

  /** Runs the handler in a transaction, and commits. False for a repeated or skipped event. */
  handleOnce(event: StoredEvent, handler: Handler<Db>): Promise<boolean> {
    return this.#deliver(event, handler);
  }

  /** Handles each event of the HTTP feed once, until `signal` aborts or the handler fails. */
  async readFeed(url: string | URL, handler: Handler<Db>, options: FeedOptions = {}) {
    const fetchSteps = openFeed(url, options);
    const findName = (rows: Rows) =>
      complete(findCursorName(rows, this.#consumer, readFilter(url)));
    try {
      const name = await this.#retry(findName, options);
      while (!options.signal?.aborted) {
        let previous = await this.#retry((rows) => rows.readCursor(name), options);
        for (const { cursor, event } of await fetchSteps(previous)) {
          if (options.signal?.aborted) break;
          const move = new Move(name, previous, cursor);
          if (event) await this.#deliver(event, handler, move, options);
          else await this.#retry((rows) => complete(move.pass(rows)), options);
          if (move.isOvertaken) break;
          previous = cursor;
        }
      }
    } catch (error) {
      // The signal also ends the pause before a retry.
      if (!options.signal?.aborted || Object(error).code !== "ABORT_ERR") throw error;
    }
  }

  async #deliver(event: StoredEvent, handler: Handler<Db>, move?: Move, reader?: FeedOptions) {
    const place = `topic ${event.topic}${move ? `, cursor ${move.after}` : ""}`;
    const named = {
      event,
      place,
      toString: () => `event ${event.id} (key ${event.key}, ${place})`,
    };
    for (let number = 1; ; number++) {
      const attempt = new Attempt(this.#consumer, event.id);
      const work = (rows: Rows) => complete(this.#handle(rows, attempt, event, handler, move));
      try {
        const isNew = await this.#retry(work, reader, attempt).catch((error) => {
          if (!attempt.hasEnded) throw error;
          // The handler has ended its transaction. The marks show whether it committed.
          return this.#transact((rows) => complete(attempt.finish(rows, move)));
        });
        await this.#pruneSometimes();
        return isNew;
      } catch (error) {
        const failure = { ...named, error, attempt: number };
        await this.#explain(attempt, failure);
        const mayAsk = attempt.hasBegun && !reader?.signal?.aborted;
        const decision = mayAsk && (await this.#onFailure?.(failure));
        if (decision !== "retry" && decision !== "skip") {
          if (typeof decision !== "string" || decision === "stop") throw error;
          const message = `onFailure returned "${decision}"; return "retry", "skip" or "stop"`;
          throw new TypeError(message, { cause: error });
        }
        warn(`${failure} failed; the inbox will ${decision} it: ${error}`);
        if (decision === "skip") break;
      }
      await sleep(50 << Math.min(number, 9), undefined, { signal: reader?.signal });
    }
    if (move) await this.#retry((rows) => complete(move.pass(rows)), reader);
    return false;
  }

  *#handle(
    rows: Rows,
    attempt: Attempt,
    event: StoredEvent,
    handler: Handler<Db>,
    move?: Move,
  ): Steps<boolean> {
    if (move && !(yield* move.lock(rows))) return false;
    if (!(yield* attempt.claim(rows))) {
      yield move?.save(rows);
      return false;
    }
    if (this.#onFailure && event.type === "postrider.malformed") {
      throw new PostriderError("message.invalid", "the sender cannot read this row of its outbox");
    }
    const loan = new Loan();
    try {
      yield loan.lend(rows.tx, (tx) => this.#start(handler, tx, event));
      loan.takeUse();
      yield* attempt.finish(rows, move);
      // Statements that the handler has not awaited belong to this transaction, as do their errors.
      // One ping could overtake a statement that is still on its way through the ORM.
      while (loan.takeUse()) {
        yield rows.ping();
        yield rows.ping();
      }
      return true;
    } finally {
      loan.end();
    }
  }

  #start(handler: Handler<Db>, tx: Transaction, event: StoredEvent): unknown {
    const mustFinish = isSynchronous(this.#db as Transaction);
    const result =
      mustFinish && isAsyncFunction(handler)
        ? Promise.resolve()
        : handler(tx as TransactionOf<Db>, event);
    if (mustFinish && isThenable(result)) {
      result.then(undefined, () => {});
      throw new TypeError("with better-sqlite3, a handler must be synchronous");
    }
    // A query builder sends its statement only when it is awaited, and that is the handler's work.
    return isThenable(result) ? Promise.resolve(result) : result;
  }

  /** Node prints an error's properties, and callers may rely on its type and message. */
  async #explain(attempt: Attempt, failure: Failure): Promise<void> {
    let note = `${failure} failed`;
    const remove = (rows: Rows) => complete(attempt.ownMark.remove(rows));
    // A mark of a past attempt does no harm, so this may fail.
    if (attempt.hasBegun && (await this.#transact(remove).catch(() => false))) {
      note += "; its handler has committed some work, which a retry repeats";
    }
    const { error } = failure;
    if (!(error instanceof Error && Reflect.set(error, "postrider", note))) warn(note);
  }

  #transact<T>(work: (rows: Rows) => T | Promise<T>): Promise<T> {
    return transact(this.#db, (tx) => work(openRows(tx, this.#outbox, this.#run)), this.#poolSize);
  }

  /** Until a handler has begun, a retry repeats nothing but the inbox's own statements. */
  async #retry<T>(work: (rows: Rows) => T | Promise<T>, reader?: FeedOptions, attempt?: Attempt) {
    let deadline = 0;
    for (let tries = 1; ; tries++) {
      try {
        return await this.#transact(work);
      } catch (error) {
        const isRefusal = error instanceof PostriderError && error.code !== "inbox.locked";
        if (isRefusal || error instanceof TypeError || attempt?.hasBegun) throw error;
        deadline ||= performance.now() + RETRY_MS;
        const isOutage = tries >= TRIES || performance.now() > deadline;
        if (isOutage && !(reader && this.#onFailure)) throw error;
        if (isOutage) warn(`cannot use the inbox's database; retrying: ${error}`);
        const pauseMs = isOutage || error instanceof Unfinished ? 1000 : Math.random() * 10 * tries;
        await sleep(pauseMs, undefined, { signal: reader?.signal });
      }
    }
  }

  async #pruneSometimes(): Promise<void> {
    if (Math.random() >= PRUNE_CHANCE) return;
    const prune = ({ tx }: Rows) =>
      this.#outbox.pruneInbox(tx, this.#consumer, { olderThanSeconds: this.#keepSeconds });
    // The event is handled, so its call must not fail.
    await this.#transact(prune).catch((error) => warn(`cannot prune the inbox: ${error}`));
  }
}
