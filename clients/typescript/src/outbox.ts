import { randomUUID } from "node:crypto";
import type { Driver, Transaction } from "./drivers.js";
import { PostriderError } from "./error.js";
import type { Encoder, OutboxEvent, StoredEvent } from "./event.js";
import { encodeEvent, parseId, toStored } from "./event.js";
import { type Call, createRunner, type Runner, readBoolean } from "./run.js";

export interface OutboxOptions {
  /** Postrider's schema on PostgreSQL and SQL Server. Default: `postrider`. */
  schema?: string | undefined;
  /** The outbox's name on PostgreSQL. Default: `outbox`. */
  name?: string | undefined;
  /** Returns the JSON of a payload that is not bytes, in place of `JSON.stringify`. */
  encode?: Encoder | undefined;
}

export interface AppendOptions {
  /** What to do if a given id was appended before. Default: `fail`. */
  onDuplicate?: "fail" | "ignore" | undefined;
}

type Listed = StoredEvent & { content_type: string; hex: string; not_before?: string | null };

/** Names an outbox. It has no connection: each call runs in the transaction that you pass. */
export class Outbox {
  readonly #run: Runner;
  readonly #encode: Encoder | undefined;

  constructor({ schema = "postrider", name = "outbox", encode }: OutboxOptions = {}) {
    this.#run = createRunner(schema, name);
    this.#encode = encode;
  }

  /** Appends an event, and returns its id. It is delivered only if `tx` commits. */
  append<Tx extends Transaction>(tx: Tx, event: OutboxEvent, options?: AppendOptions) {
    return this.#run(tx, (driver) => {
      const call = planAppend(driver, [event], this.#encode, options);
      return { ...call, read: (results) => call.read(results).join() };
    });
  }

  /** Appends all events or none, in one statement. Returns their ids in the same order. */
  appendAll<Tx extends Transaction>(tx: Tx, all: Iterable<OutboxEvent>, options?: AppendOptions) {
    return this.#run(tx, (driver) => planAppend(driver, [...all], this.#encode, options));
  }

  /** Removes an event that waits for its time. False if none with this id still waits. */
  cancel<Tx extends Transaction>(tx: Tx, id: string) {
    return this.#run(tx, (driver) => {
      const uuid = parseId(id, "append.invalid");
      const values = [driver.dialect === "sqlite" ? toBytes(uuid) : uuid];
      return { sql: "cancel", values, guard: "append", read: readBoolean };
    });
  }

  /** Records that `consumer` handles the event `id` in `tx`. Returns false if it already has. */
  firstTime<Tx extends Transaction>(tx: Tx, consumer: string, id: string) {
    return this.#run(tx, (driver) => {
      const uuid = parseId(id, "inbox.invalid");
      const values = [checkConsumer(consumer), driver.dialect === "sqlite" ? toBytes(uuid) : uuid];
      return { sql: "firstTime", values, guard: "inbox", read: readBoolean };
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
    return this.#run(tx, () => ({ sql: "appended", read: readListing }));
  }

  /** For tests: lists the whole outbox, whoever has committed it. Not on SQL Server. */
  committed<Tx extends Transaction>(tx: Tx) {
    return this.#run(tx, ({ dialect }) => {
      if (dialect !== "sqlserver") return { sql: "committed", read: readListing };
      throw new TypeError("committed does not work on SQL Server; call appended before the commit");
    });
  }

  /** For tests: empties outbox and inbox. The database's name must have the word `test`. */
  reset<Tx extends Transaction>(tx: Tx) {
    return this.#run(tx, () => ({ sql: "reset", read() {} }));
  }
}

/** The outbox with the default names. */
export const outbox = new Outbox();

function readListing(results: string[]): StoredEvent[] {
  const decode = ({ content_type: contentType, headers, hex, not_before, ...names }: Listed) =>
    toStored({
      ...names,
      contentType,
      headers: headers ?? {},
      payload: toBytes(hex),
      ...(not_before ? { notBefore: new Date(not_before) } : {}),
    });
  return JSON.parse(results.join()).map(decode);
}

function planAppend(
  driver: Driver,
  all: OutboxEvent[],
  encode?: Encoder,
  options?: AppendOptions,
): Call<string[]> {
  const guard = "append";
  if (all.length === 0) return { guard, read: () => [] };
  const onDuplicate = options?.onDuplicate ?? "fail";
  const events = all.map((event) => encodeEvent(event, encode));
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
    let json = JSON.stringify(rows);
    if (driver.dialect === "mysql") json = toAscii(json);
    if (driver.dialect === "postgres" && rows.length === 1) json = markIfUsual(json);
    const values = [json, onDuplicate];
    return { sql: "append", values, guard, read: (results) => results.join().split(",") };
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
  return { sql: "append", values, guard, read: () => rows.map(({ id }) => id) };
}

/** A text of 1 to 255 printable ASCII characters without an escape. */
const PLAIN = /"[ !#-[\]-~]{1,255}"/.source;
const TRACE = `"trace(?:parent|state)":${PLAIN}`;
const USUAL = new RegExp(
  `^\\[\\{"key":${PLAIN},"topic":${PLAIN},"type":${PLAIN},"content_type":${PLAIN},` +
    `(?:"headers":\\{${TRACE}(?:,${TRACE})?\\},)?"base64":"`,
);
const MAX_PAYLOAD_BYTES = 1 << 24;

/** Marks the JSON of one event that PostgreSQL cannot refuse, and so need not parse. */
function markIfUsual(json: string): string {
  return json.length <= MAX_PAYLOAD_BYTES && USUAL.test(json) ? `\t\r\t${json}` : json;
}

/** ASCII survives a connection in latin1 or utf8mb3. */
function toAscii(json: string): string {
  return json.replace(
    /[^ -~]/g,
    (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
}

export function toBytes(hex: string): Buffer {
  return Buffer.from(hex.replaceAll("-", ""), "hex");
}

export function checkConsumer(consumer: string): string {
  if (consumer && Buffer.byteLength(consumer) <= 255) return consumer;
  throw new PostriderError("inbox.invalid", "consumer must have 1 to 255 bytes");
}
