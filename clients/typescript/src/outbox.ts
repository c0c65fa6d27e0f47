import { randomUUID } from "node:crypto";
import type { Driver, Parameter, Result, Transaction } from "./drivers.js";
import { findDriver, isSynchronous } from "./drivers.js";
import { PostriderError, rethrow } from "./error.js";
import { encodeEvent, type OutboxEvent, parseId, type StoredEvent, toStored } from "./event.js";
import { type Statements, writeStatements } from "./statements.js";

export interface OutboxOptions {
  /** Postrider's schema on PostgreSQL and SQL Server. Default: `postrider`. */
  schema?: string | undefined;
  /** The outbox's name on PostgreSQL. Default: `outbox`. */
  name?: string | undefined;
}

export interface AppendOptions {
  /** What to do if a given id was appended before. Default: `fail`. */
  onDuplicate?: "fail" | "ignore" | undefined;
}

/** A statement, if one is needed, and how to read the column `result` of its rows. */
type Call<T> = { sql?: keyof Statements; values?: Parameter[]; read(results: string[]): T };
type Listed = StoredEvent & { content_type: string; hex: string; not_before?: string | null };

/** Names an outbox. It has no connection: each call runs in the transaction that you pass. */
export class Outbox {
  readonly #write: (driver: Driver) => Statements;
  readonly #statements: Record<string, Statements> = {};

  constructor({ schema = "postrider", name = "outbox" }: OutboxOptions = {}) {
    this.#write = (driver) => writeStatements(driver, schema, name);
  }

  /** Appends an event, and returns its id. It is delivered only if `tx` commits. */
  append<Tx extends Transaction>(tx: Tx, event: OutboxEvent, options?: AppendOptions) {
    return this.#run(tx, (driver) => {
      const { sql, values, read } = planAppend(driver, [event], options);
      return { sql, values, read: (results) => read(results).join() };
    });
  }

  /** Appends all events or none, in one statement. Returns their ids in the same order. */
  appendAll<Tx extends Transaction>(tx: Tx, all: Iterable<OutboxEvent>, options?: AppendOptions) {
    return this.#run(tx, (driver) => planAppend(driver, [...all], options));
  }

  /** Removes an event that waits for its time. False if none with this id still waits. */
  cancel<Tx extends Transaction>(tx: Tx, id: string) {
    return this.#run(tx, (driver) => {
      checkOpen(driver, "append");
      const uuid = parseId(id, "append.invalid");
      const values = [driver.dialect === "sqlite" ? toBytes(uuid) : uuid];
      return { sql: "cancel", values, read: ([result]) => result === "true" };
    });
  }

  /** Records that `consumer` handles the event `id` in `tx`. Returns false if it already has. */
  firstTime<Tx extends Transaction>(tx: Tx, consumer: string, id: string) {
    return this.#run(tx, (driver) => {
      checkOpen(driver, "inbox");
      const uuid = parseId(id, "inbox.invalid");
      const values = [checkConsumer(consumer), driver.dialect === "sqlite" ? toBytes(uuid) : uuid];
      return { sql: "firstTime", values, read: ([result]) => result === "true" };
    });
  }

  /** Forgets up to `limit` old ids (default: 10,000, after 14 days), and returns how many. */
  pruneInbox<Tx extends Transaction>(
    tx: Tx,
    consumer: string,
    { olderThanSeconds = 14 * 86_400, limit = 10_000 } = {},
  ) {
    return this.#run(tx, ({ dialect }) => {
      if (!(olderThanSeconds >= 0 && Number.isInteger(limit) && limit > 0)) {
        throw new PostriderError("inbox.invalid", "the age must be 0 or more, the limit 1 or more");
      }
      const values = [checkConsumer(consumer), `${Math.ceil(olderThanSeconds)}`, `${limit}`];
      const read = (rows: string[]) => (dialect === "sqlite" ? rows.length : Number(rows[0]));
      return { sql: "prune", values, read };
    });
  }

  /** For tests: lists what `tx` has appended. On SQLite, it lists the whole outbox. */
  appended<Tx extends Transaction>(tx: Tx) {
    const decode = ({ content_type: contentType, headers, hex, not_before, ...names }: Listed) =>
      toStored({
        ...names,
        contentType,
        headers: headers ?? {},
        payload: toBytes(hex),
        ...(not_before ? { notBefore: new Date(not_before) } : {}),
      });
    const read = (results: string[]): StoredEvent[] => JSON.parse(results.join()).map(decode);
    return this.#run(tx, () => ({ sql: "appended", read }));
  }

  /** For tests: empties outbox and inbox. The database's name must have the word `test`. */
  reset<Tx extends Transaction>(tx: Tx) {
    return this.#run(tx, () => ({ sql: "reset", read() {} }));
  }

  #run<Tx extends Transaction, T>(tx: Tx, plan: (driver: Driver) => Call<T>): Result<Tx, T> {
    const run = () => {
      const driver = findDriver(tx);
      const { sql, values = [], read } = plan(driver);
      if (!sql) return read([]);
      const style = driver.isPositional ? `${driver.dialect}?` : driver.dialect;
      this.#statements[style] ??= this.#write(driver);
      const finish = (answer: unknown) =>
        read(driver.dialect === "mysql" ? [readFirstValue(answer)] : readResults(answer));
      try {
        const answer = driver.run(this.#statements[style][sql], values);
        return isSynchronous(tx) ? finish(answer) : Promise.resolve(answer).then(finish, rethrow);
      } catch (error) {
        rethrow(error);
      }
    };
    return (isSynchronous(tx) ? run() : new Promise((resolve) => resolve(run()))) as Result<Tx, T>;
  }
}

/** The outbox with the default names. */
export const outbox = new Outbox();

function planAppend(driver: Driver, all: OutboxEvent[], options?: AppendOptions): Call<string[]> {
  checkOpen(driver, "append");
  if (all.length === 0) return { read: () => [] };
  const onDuplicate = options?.onDuplicate ?? "fail";
  const events = all.map(encodeEvent);
  if (driver.dialect !== "sqlite") {
    const rows = events.map(
      ({ id, key, topic, type, content_type, headers, not_before, payload }) => {
        const some = Object.keys(headers).length > 0 ? headers : undefined;
        return {
          id,
          key,
          topic,
          type,
          content_type,
          headers: some,
          not_before,
          base64: payload.toString("base64"),
        };
      },
    );
    const json = JSON.stringify(rows);
    const values = [driver.dialect === "mysql" ? toAscii(json) : json, onDuplicate];
    return { sql: "append", values, read: (results) => results.join().split(",") };
  }
  // SQLite can neither decode base 64 nor return ids, so both go into one blob.
  const parts: Buffer[] = [];
  let end = 0;
  const rows = events.map(({ payload, id = randomUUID(), ...event }) => {
    const at = end;
    end += 16 + payload.length;
    parts.push(toBytes(id), payload);
    return { ...event, id, at, length: payload.length };
  });
  const values = [JSON.stringify(rows), Buffer.concat(parts), onDuplicate];
  return { sql: "append", values, read: () => rows.map(({ id }) => id) };
}

function readResults(answer: unknown): string[] {
  const rows = Array.isArray(answer) ? answer : ((answer as { rows?: object[] })?.rows ?? []);
  // By position, because an application may have its driver rename columns.
  return rows.map((row) => String(Object.values(row)[0]));
}

/** Each driver nests the one value of a CALL differently, but always puts it first. */
function readFirstValue(answer: unknown): string {
  if (answer instanceof Uint8Array) return Buffer.from(answer).toString();
  if (typeof answer === "string") return answer;
  if (answer && typeof answer === "object") return readFirstValue(Object.values(answer)[0]);
  throw new TypeError("the driver returned no text for a CALL; it must return the rows");
}

/** ASCII survives a connection in latin1 or utf8mb3. */
function toAscii(json: string): string {
  return json.replace(
    /[^ -~]/g,
    (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
}

function toBytes(hex: string): Buffer {
  return Buffer.from(hex.replaceAll("-", ""), "hex");
}

function checkOpen(driver: Driver, area: "append" | "inbox"): void {
  const message = "no transaction is open; pass the transaction that saves your own changes";
  if (!driver.isOpen) throw new PostriderError(`${area}.transaction`, message);
}

function checkConsumer(consumer: string): string {
  if (consumer && Buffer.byteLength(consumer) <= 255) return consumer;
  throw new PostriderError("inbox.invalid", "consumer must have 1 to 255 bytes");
}
