// Reads the event from what a broker's client or the HTTP feed delivers. The page "Receive events"
// has the mapping. No broker's library is imported.

import { PostriderError } from "./error.js";
import { parseId, type StoredEvent, toStored } from "./event.js";

/** Names and values, as an object or as pairs. A value may be text, bytes or a list of either. */
export type PlainHeaders = Iterable<readonly [unknown, unknown]> | object | null | undefined;
type Body = Uint8Array | string | null | undefined;
type Texts = Map<string, string>;
type Known = Record<string, string | undefined>;

const isTrace = (name: string) => name === "traceparent" || name === "tracestate";

function toText(value: unknown): string | undefined {
  if (Array.isArray(value)) return toText(value[0]);
  if (value instanceof Uint8Array) return Buffer.from(value).toString();
  return typeof value === "string" ? value : undefined;
}

function listPairs(headers: PlainHeaders): (readonly [unknown, unknown])[] {
  return headers && Symbol.iterator in headers ? [...headers] : Object.entries(headers ?? {});
}

/** Leaves out other values than texts, such as the counters that brokers add. */
export function readTexts(headers: PlainHeaders): Texts {
  return new Map(
    listPairs(headers).flatMap(([name, value]) => {
      const text = toText(value);
      return text === undefined ? [] : [[String(name).toLowerCase(), text] as const];
    }),
  );
}

function refuse(problem: string, known: Known, cause?: unknown): never {
  const names = ["id", "key"]
    .filter((name) => known[name])
    .map((name) => `${name} ${known[name]?.slice(0, 255)}`)
    .join(", ");
  const message = `the message is not one of Postrider's, or is damaged: ${problem}`;
  throw new PostriderError("message.invalid", names ? `${message} (${names})` : message, cause);
}

function readPart<T>(part: string, known: Known, read: () => T): T {
  try {
    return read();
  } catch (cause) {
    return refuse(`cannot read its ${part}`, known, cause);
  }
}

function refuseDamage(decode: () => StoredEvent): StoredEvent {
  try {
    return decode();
  } catch (cause) {
    if (cause instanceof PostriderError) throw cause;
    return refuse("cannot read its content", {}, cause);
  }
}

/** Node.js would skip what is not base 64, and so return a wrong payload. */
function decodeBase64(text: string): Buffer {
  if (/[^\w\s+/=-]/.test(text)) throw new SyntaxError("the text is not base 64");
  return Buffer.from(text, "base64");
}

/** A header `postrider-NAME` takes precedence over `known[NAME]`. */
function build(known: Known, texts: Texts, isOwn: (name: string) => boolean, body: Body) {
  const own: Texts = new Map();
  for (const [name, value] of texts) {
    const [, header, field] = /^postrider-(?:header-(.+)|(.+))/.exec(name) ?? [];
    if (field) known[field] = value;
    else if (header || isOwn(name)) own.set(header ?? name, value);
  }
  const need = (name: string) => known[name] ?? refuse(`it lacks its ${name}`, known);
  const [topic, id, key, type] = [need("topic"), need("id"), need("key"), need("type")];
  const { time, headers = "{}" } = known;
  if (time && Number.isNaN(Date.parse(time))) refuse("cannot read its time", known);
  const packed = readPart("headers", known, () => readTexts(JSON.parse(headers)));
  return toStored({
    id: readPart("id", known, () => parseId(id, "message.invalid")),
    key,
    topic,
    type,
    ...(time ? { time: new Date(time) } : {}),
    contentType: known["content-type"] ?? "",
    headers: Object.fromEntries([...own, ...packed]),
    payload: body instanceof Uint8Array ? body : Buffer.from(body ?? ""),
  });
}

export function readHttp(known: Known, texts: Texts, body: Body): StoredEvent {
  const decoded = new Map(texts);
  for (const [name, text] of texts) {
    if (name.startsWith("postrider-"))
      decoded.set(
        name,
        readPart("headers", known, () => decodeURIComponent(text)),
      );
  }
  return build({ ...known, "content-type": texts.get("content-type") }, decoded, isTrace, body);
}

/** Returns an array's elements or an object's members as written, which a parser would not. */
export function splitJson(text: string): string[] {
  const parts = [];
  let depth = 0;
  for (let at = 0, start = 0; at < text.length; at++) {
    const mark = text.charAt(at);
    if (mark === '"') while (++at < text.length && text[at] !== '"') at += +(text[at] === "\\");
    if (depth === 1 && ",]}".includes(mark)) parts.push(text.slice(start, at).trim());
    depth += +"[{".includes(mark) - +"]}".includes(mark);
    if (depth === 1 && ",[{".includes(mark)) start = at + 1;
  }
  if (depth !== 0 || parts.length === 0) throw new SyntaxError("the JSON is incomplete");
  return parts.filter(Boolean);
}

export function readCloudEvent(text: string): { attributes: Known; data: Buffer } {
  const members = splitJson(text);
  const data = members.find((member) => member.startsWith('"data":'));
  const others = members.filter((member) => member !== data).join();
  const { data_base64: base64, ...attributes } = JSON.parse(`{${others}}`);
  const bytes = data ? Buffer.from(data.slice(7).trim()) : decodeBase64(base64);
  return { attributes, data: bytes };
}

/** Opens the relay's CloudEvent. One that is the application's own payload stays closed. */
export function unwrap(event: StoredEvent): StoredEvent {
  if (event.contentType !== "application/cloudevents+json") return event;
  try {
    const { attributes, data } = readCloudEvent(Buffer.from(event.payload).toString());
    if (attributes.id !== event.id || attributes.partitionkey !== event.key) return event;
    return toStored({ ...event, contentType: attributes.datacontenttype ?? "", payload: data });
  } catch {
    return event;
  }
}

function readFlat(known: Known, texts: Texts, others: RegExp, body: Body): StoredEvent {
  return refuseDamage(() => unwrap(build(known, texts, (name) => !others.test(name), body)));
}

/** Reads a record of Kafka. */
export function fromKafka(record: { key?: Body; headers?: PlainHeaders; value?: Body }) {
  const texts = readTexts(record.headers);
  const known = { key: toText(record.key), "content-type": texts.get("content-type") };
  return readFlat(known, texts, /^ce_|^content-type$/, record.value);
}

/** Reads a message of Azure Service Bus. Its receiver needs `skipParsingBodyAsJson`. */
export function fromServiceBus(message: {
  messageId?: unknown;
  sessionId?: string | undefined;
  subject?: string | undefined;
  contentType?: string | undefined;
  applicationProperties?: PlainHeaders;
  body: unknown;
}): StoredEvent {
  const { messageId, sessionId: key, subject: type, contentType, body } = message;
  const known = { id: toText(messageId), key, type, "content-type": contentType };
  const texts = readTexts(message.applicationProperties);
  if (!(body instanceof Uint8Array)) {
    // Another sender's body may be an AMQP value, whatever the receiver's options are.
    if (!texts.has("postrider-topic")) refuse("it lacks its topic", known);
    throw new TypeError("set skipParsingBodyAsJson to true");
  }
  return readFlat(known, texts, /^cloudevents[:_]|^diagnostic-id$/, body);
}

/** Reads a message of RabbitMQ's queues or streams. */
export function fromRabbitMQ(
  properties: {
    messageId?: unknown;
    type?: unknown;
    contentType?: unknown;
    headers?: PlainHeaders;
  },
  body: Body,
): StoredEvent {
  const { messageId, type, contentType, headers } = properties;
  const known = { id: toText(messageId), type: toText(type), "content-type": toText(contentType) };
  return readFlat(known, readTexts(headers), /^cloudevents[:_]/, body);
}

/** Reads a message of JetStream. */
export function fromNats(headers: PlainHeaders, data: Body): StoredEvent {
  const texts = readTexts(headers);
  return refuseDamage(() => unwrap(readHttp({ id: texts.get("nats-msg-id") }, texts, data)));
}

/** Reads the fields of a stream's entry. A binary payload needs a client that returns bytes. */
export function fromRedis(fields: PlainHeaders): StoredEvent {
  // ioredis alternates names and values.
  const isFlat = Array.isArray(fields) && !Array.isArray(fields[0]);
  const pairs = isFlat
    ? fields.flatMap((one, at) => (at % 2 ? [] : [[one, fields[at + 1]]]))
    : listPairs(fields);
  const values = new Map(pairs.map(([name, value]) => [String(name), value]));
  const payload = values.get("payload") as Body;
  values.delete("payload");
  const named = [...values].map(([name, value]) => [
    isTrace(name) ? name : `postrider-${name}`,
    value,
  ]);
  return refuseDamage(() => unwrap(build({}, readTexts(named), isTrace, payload)));
}

/** Reads a message of SQS, with its attributes as AWS's client or Lambda has them. */
export function fromSqs(attributes: PlainHeaders, body: string | undefined = ""): StoredEvent {
  const read = (one: unknown) => Object(one).StringValue ?? Object(one).stringValue ?? one;
  const texts = readTexts(listPairs(attributes).map(([name, one]) => [name, read(one)]));
  const names = { id: texts.get("postrider-id"), key: texts.get("postrider-key") };
  const json = texts.get("postrider-attributes") ?? "{}";
  const packed = readPart("attributes", names, () => readTexts(JSON.parse(json)));
  for (const [name, value] of packed) texts.set(name, value);
  const encoding = texts.get("postrider-body");
  const payload =
    encoding === "empty" ? "" : encoding ? readPart("body", names, () => decodeBase64(body)) : body;
  const known = { "content-type": texts.get("content-type") };
  return readFlat(known, texts, /^ce-|^content-type$/, payload);
}

/** Reads the JSON text of one event of the HTTP feed. */
export function fromFeed(text: string): StoredEvent {
  return refuseDamage(() => {
    const { attributes, data } = readCloudEvent(text);
    const { id, eventid, subject: key, datacontenttype } = attributes;
    const known = { ...attributes, id: eventid ?? id, key, "content-type": datacontenttype };
    return build(known, readTexts(attributes), isTrace, data);
  });
}
