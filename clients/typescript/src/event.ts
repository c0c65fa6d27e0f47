import { isDate } from "node:util/types";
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
  headers: Record<string, string>;
  payload: Uint8Array;
  /** Set by `appended`, for an event that waits. */
  notBefore?: Date;
  /** Parses the payload. It does not check that the value is a `T`. */
  json<T = unknown>(): T;
}

export function toStored(event: Omit<StoredEvent, "json">): StoredEvent {
  return { ...event, json: () => JSON.parse(new TextDecoder().decode(event.payload)) };
}

export function refuse(message: string, cause?: unknown): never {
  throw new PostriderError("append.invalid", message, cause);
}

export function parseId(id: string, code: ErrorCode): string {
  if (/^[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/i.test(id)) return id.toLowerCase();
  throw new PostriderError(code, "id is not a UUID; write it as 8-4-4-4-12 hex digits");
}

function viewBytes(value: unknown): Buffer | undefined {
  if (ArrayBuffer.isView(value))
    return Buffer.from(value.buffer, value.byteOffset, value.byteLength);
  return value instanceof ArrayBuffer ? Buffer.from(value) : undefined;
}

/** As a number, a BigInt would lose digits in most readers of JSON. */
function spellBigInt(_key: string, value: unknown): unknown {
  return typeof value === "bigint" ? value.toString() : value;
}

function serialise(payload: unknown): Buffer {
  try {
    return Buffer.from(JSON.stringify(payload, spellBigInt));
  } catch (cause) {
    refuse("payload has no JSON form; it must be defined, and have no cycle", cause);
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
export function encodeEvent(event: OutboxEvent) {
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
    payload: bytes ?? serialise(event.payload),
  };
}
