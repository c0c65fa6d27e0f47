// One attempt at an event. The page "Receive events" explains the marks.
//
// Invariant: an event is handled if the inbox has its id, and no mark says that it is unfinished.

import { createHash, randomUUID } from "node:crypto";
import { findDriver, type Transaction } from "./drivers.js";
import { PostriderError } from "./error.js";
import { parseId } from "./event.js";
import type { Outbox } from "./outbox.js";
import { type Runner, readBoolean } from "./run.js";
import { MARK_ID } from "./statements.js";

/** Its `yield` is like `await`, but a value that is no promise gives other code no turn. */
export type Steps<T> = Generator<unknown, T, unknown>;
export type Rows = ReturnType<typeof openRows>;

const BUSY = "another handler has this event; try again";

/** Another attempt's handler has committed, and may be about to return. */
export class Unfinished extends PostriderError {}

export function isThenable(value: unknown): value is PromiseLike<unknown> {
  return typeof Object(value).then === "function";
}

export function complete<T>(steps: Steps<T>, step = steps.next()): T | Promise<T> {
  if (step.done) return step.value;
  const resume = (value: unknown) => complete(steps, steps.next(value));
  if (!isThenable(step.value)) return resume(step.value);
  return Promise.resolve(step.value).then(resume, (error) => complete(steps, steps.throw(error)));
}

/** Returns the statements on the inbox's own rows. */
export function openRows(tx: Transaction, outbox: Outbox, run: Runner) {
  return {
    tx,
    record: (name: string, id: string) => outbox.firstTime(tx, name, id),
    addMark: (name: string) =>
      findDriver(tx).dialect === "postgres"
        ? run(tx, () => ({ sql: "addMark", values: [name], read: (rows) => rows.join() }))
        : outbox.firstTime(tx, name, MARK_ID),
    disableSeqScan: () =>
      run(tx, ({ isOpen }) => ({
        sql: "disableSeqScan",
        ...(isOpen ? {} : { guard: "inbox" }),
        read: (rows) => rows.join(),
      })),
    removeMarkAt: (...values: [ctid: string, name: string, setting: string]) =>
      run(tx, () => ({ sql: "removeMarkAt", values, read: ([count]) => count === "1" })),
    removeMark: (name: string) =>
      run(tx, ({ dialect, isOpen }) => ({
        sql: "removeMark",
        values: [name],
        // PostgreSQL's guard cannot hold back a DELETE, which is also right outside a transaction.
        ...(dialect === "postgres" && isOpen ? {} : { guard: "inbox" }),
        read: ([count]) => count === "1",
      })),
    /** It is answered after every statement that was sent before it. */
    ping: () => findDriver(tx).run("SELECT 1", []),
    readCursor: (name: string) =>
      run(tx, () => ({ sql: "readCursor", values: [name], read: (rows) => rows.join() })),
    saveCursor: (...values: [name: string, next: string, previous: string]) =>
      run(tx, () => ({ sql: "saveCursor", values, guard: "inbox", read: readBoolean })),
  };
}

function nameRow(kind: string, consumer: string, detail: string): string {
  return `postrider:${kind}:${createHash("sha256").update(`${consumer}\n${detail}`).digest("hex")}`;
}

/** The first filter keeps the consumer's own row, whose stored cursor names no filter. */
export function* findCursorName(rows: Rows, consumer: string, filter: string): Steps<string> {
  const owner = nameRow("filter", consumer, "");
  const isFirst =
    (yield rows.saveCursor(owner, filter, "")) || (yield rows.readCursor(owner)) === filter;
  return isFirst ? consumer : nameRow("cursor", consumer, filter);
}

/** A reader's step from one cursor to the next. */
export class Move {
  isOvertaken = false;
  readonly after: string;
  readonly #name: string;
  readonly #before: string;
  #tries = 0;

  constructor(name: string, before: string, after: string) {
    this.#name = name;
    this.#before = before;
    this.after = after;
  }

  /** A retry looks first, since under REPEATABLE READ it would lose to a busy reader again. */
  *lock(rows: Rows): Steps<boolean> {
    this.isOvertaken =
      (this.#tries++ > 0 && (yield rows.readCursor(this.#name)) !== this.#before) ||
      !(yield rows.saveCursor(this.#name, this.#before, this.#before));
    return !this.isOvertaken;
  }

  save(rows: Rows): unknown {
    return rows.saveCursor(this.#name, this.after, this.#before);
  }

  *pass(rows: Rows): Steps<void> {
    if (yield* this.lock(rows)) yield this.save(rows);
  }
}

class Mark {
  readonly #name: string;
  #added = "";

  constructor(name: string) {
    this.#name = name;
  }

  *add(rows: Rows): Steps<boolean> {
    this.#added = `${yield rows.addMark(this.#name)}`;
    return this.#added !== "false";
  }

  /** Under SERIALIZABLE, a search by name takes predicate locks that fail other handlers. */
  *remove(rows: Rows): Steps<unknown> {
    if (!this.#added.startsWith("(")) return yield rows.removeMark(this.#name);
    return yield rows.removeMarkAt(this.#added, this.#name, `${yield rows.disableSeqScan()}`);
  }
}

export class Attempt {
  hasBegun = false;
  /** Whether the handler has returned after it ended its transaction. */
  hasEnded = false;
  readonly ownMark: Mark;
  readonly #unfinished: Mark;
  readonly #record: [consumer: string, id: string];
  #hasWaited = false;
  #isKept: unknown = false;

  constructor(consumer: string, id: string) {
    this.#record = [consumer, id];
    this.#unfinished = new Mark(nameRow("unfinished", consumer, parseId(id, "inbox.invalid")));
    this.ownMark = new Mark(nameRow("attempt", consumer, randomUUID()));
  }

  /** Returns whether the handler must run. Duplicates wait for this transaction. */
  *claim(rows: Rows): Steps<boolean> {
    const isNew = yield rows.record(...this.#record);
    const isUnmarked = yield* this.#unfinished.add(rows);
    if (!isUnmarked && !this.#hasWaited) {
      this.#hasWaited = true;
      throw new Unfinished("inbox.locked", BUSY);
    }
    // Writing an old mark anew locks it. A repeated event must leave no mark.
    if (!isNew || !isUnmarked) {
      const isRemoved = yield* this.#unfinished.remove(rows);
      if (isRemoved && isUnmarked) return false;
      if (!isRemoved || !(yield* this.#unfinished.add(rows))) {
        this.#hasWaited = false;
        throw new PostriderError("inbox.locked", BUSY);
      }
    }
    yield* this.ownMark.add(rows);
    this.hasBegun = true;
    // An adapter may run the whole transaction again after a conflict.
    this.#isKept = false;
    return true;
  }

  *finish(rows: Rows, move: Move | undefined): Steps<boolean> {
    try {
      this.#isKept ||= (yield* this.ownMark.remove(rows)) && (yield* this.#unfinished.remove(rows));
      if (this.#isKept) yield move?.save(rows);
    } catch (error) {
      // The second code is that of mssql.
      this.hasEnded = ["inbox.transaction", "ENOTBEGUN"].includes(Object(error).code);
      throw error;
    }
    if (this.#isKept) return true;
    throw new PostriderError(
      "inbox.transaction",
      "the handler's transaction was rolled back, or it committed and another attempt took over; " +
        "leave the transaction open, and let the database's errors escape",
    );
  }
}
