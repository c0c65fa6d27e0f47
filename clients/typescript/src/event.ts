import { isBoxedPrimitive, isDate } from "node:util/types";
import { type ErrorCode, PostriderError } from "./error.js";
import { traceHeaders } from "./trace.js";

/** An event to append. */
export interface OutboxEvent<Payload = unknown> {
  /** What the event is about. Events of one key are delivered in commit order. */
  key: string | number | bigint;
  topic: string;
  type: string;
  /** Bytes are sent as they are. Anything else, even a string, is serialised as JSON. */
  payload: Payload;
  /** Default: `application/json`, or `application/octet-stream` for bytes. */
  contentType?: string | undefined;
  headers?: Readonly<Record<string, string>> | undefined;
  /** Your own UUID. By default the event gets a new one. */
  id?: string | undefined;
  /** The event waits in the database until this time, and can be cancelled while it does. */
  notBefore?: Date | null | undefined;
}

/** An event that was appended or delivered. */
export interface StoredEvent {
  id: string;
  key: string;
  topic: string;
  type: string;
  contentType: string;
  /** A received event has the names in lower case. */
  headers: Record<string, string>;
  payload: Uint8Array;
  /** Set for a received event: when it was appended. */
  time?: Date;
  /** Set by `appended`, for an event that waits. */
  notBefore?: Date;
  /** Parses the payload. It does not check that the value is a `T`. */
  json<T = unknown>(): T;
}

/** Ties a topic and a name to a payload's type. `parse` may check it, as a schema's does. */
export class EventType<Payload> {
  constructor(
    readonly topic: string,
    readonly name: string,
    private readonly parse: (json: unknown) => Payload = (json) => json as Payload,
  ) {}

  /** Returns an event to append. */
  create(key: OutboxEvent["key"], payload: Payload): OutboxEvent<Payload> {
    return { key, topic: this.topic, type: this.name, payload };
  }

  /** Returns whether the event has this topic and name. */
  matches(event: StoredEvent): boolean {
    return event.topic === this.topic && event.type === this.name;
  }

  /** Decodes the payload of an event that matches. */
  read(event: StoredEvent): Payload {
    if (this.matches(event)) return this.parse(event.json());
    throw new PostriderError("message.invalid", `the event is no ${this.name}; ask matches first`);
  }
}

/** Returns the JSON of a payload that is not bytes. */
export type Encoder = (payload: unknown) => string;

export function toStored(event: Omit<StoredEvent, "json">): StoredEvent {
  const json = () => {
    try {
      return JSON.parse(new TextDecoder().decode(event.payload));
    } catch {
      // The parser's own error quotes the payload.
      throw new SyntaxError(`the payload of event ${event.id} is not valid JSON`);
    }
  };
  return { ...event, json };
}

export function refuse(message: string, cause?: unknown): never {
  throw new PostriderError("append.invalid", message, cause);
}

export function parseId(id: string, code: ErrorCode): string {
  if (/^[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/i.test(id)) return id.toLowerCase();
  throw new PostriderError(code, "id is not a UUID; write it as 8-4-4-4-12 hex digits");
}

export function viewBytes(value: unknown): Buffer | undefined {
  if (ArrayBuffer.isView(value))
    return Buffer.from(value.buffer, value.byteOffset, value.byteLength);
  return value instanceof ArrayBuffer ? Buffer.from(value) : undefined;
}

/** Returns whether JSON would write `{}` for the value, and so lose what it holds. */
function isLost(value: unknown): boolean {
  if (typeof value !== "object" || value === null || Array.isArray(value)) return false;
  if ("then" in value && typeof value.then === "function") return true;
  if (value instanceof Map || value instanceof Set) return true;
  if (Object.keys(value).length > 0 || isBoxedPrimitive(value)) return false;
  const inherited = Object.getOwnPropertyDescriptors(Object.getPrototypeOf(value) ?? {});
  const hasGetter = Object.entries(inherited).some(
    ([name, one]) => one.get && name !== "__proto__",
  );
  return hasGetter || Object.prototype.toString.call(value) !== "[object Object]";
}

let hasWarnedOfNull = false;

/** Such a value depends on the data, so a refusal would first show in production. */
function warnOfNull(name: string): void {
  if (hasWarnedOfNull) return;
  hasWarnedOfNull = true;
  const message = `JSON has no form for the number or date in "${name}", so the event has null`;
  process.emitWarning(message, "PostriderWarning");
}

function checkValue(this: Record<string, unknown>, name: string, value: unknown): unknown {
  if (typeof value === "number" ? !Number.isFinite(value) : value === null && isDate(this[name])) {
    warnOfNull(name || "payload");
  }
  if (isLost(value)) {
    const kind = Object(this[name]).constructor?.name;
    throw new TypeError(
      `JSON would lose the ${kind} in "${name || "payload"}"; convert or await it`,
    );
  }
  // As a number, a BigInt would lose digits in most readers of JSON.
  return typeof value === "bigint" ? value.toString() : value;
}

function serialise(payload: unknown, encode?: Encoder): Buffer {
  try {
    const text = encode ? encode(payload) : JSON.stringify(payload, checkValue);
    if (typeof text !== "string") throw new TypeError(`it is ${typeof payload}`);
    return Buffer.from(text);
  } catch (cause) {
    refuse(`payload has no JSON form: ${(cause as Error).message}`, cause);
  }
}

function checkText(what: string, text: unknown): string {
  if (typeof text !== "string") refuse(`${what} must be a string, not ${typeof text}`);
  if (/\p{Cs}/u.test(text)) refuse(`${what} has half of a surrogate pair; remove it`);
  return text;
}

/** A string may lack its zone, and a number may be seconds or milliseconds. */
function formatTime(time: unknown): string {
  if (isDate(time) && !Number.isNaN(time.getTime())) return time.toISOString();
  refuse("notBefore must be a valid Date, such as new Date(Date.now() + 60_000)");
}

/** Turns an event into text and bytes, and adds the trace context. Checks no limit. */
export function encodeEvent(event: OutboxEvent, encode?: Encoder) {
  const { key, id } = event;
  const given = Object.entries(event.headers ?? {});
  for (const [name, value] of given) checkText(`header ${name}`, value);
  const isTraced = given.some(([name]) => name.toLowerCase() === "traceparent");
  const isInteger = typeof key === "bigint" || Number.isSafeInteger(key);
  const bytes = viewBytes(event.payload);
  return {
    id: id == null ? undefined : parseId(id, "append.invalid"),
    key: isInteger ? String(key) : checkText("a key that is not a safe integer", key),
    topic: checkText("topic", event.topic),
    type: checkText("type", event.type),
    content_type: event.contentType ?? `application/${bytes ? "octet-stream" : "json"}`,
    headers: { ...(isTraced ? {} : traceHeaders()), ...event.headers },
    not_before: event.notBefore == null ? undefined : formatTime(event.notBefore),
    payload: bytes ?? serialise(event.payload, encode),
  };
}
