import { createHmac, randomUUID } from "node:crypto";
import { Webhook } from "standardwebhooks";
import { readHttp, unwrap } from "./decode.js";
import { PostriderError } from "./error.js";
import { encodeEvent, type OutboxEvent, type StoredEvent } from "./event.js";

/** The headers of a Node.js request or a Fetch API request. */
export type WebhookHeaders =
  Iterable<[string, string]> | Readonly<Record<string, string | string[] | undefined>>;

/**
 * Returns the event of a request that one of the `whsec_…` keys signed in the last five minutes.
 * The signature covers the id and the body, but not the other headers.
 *
 * @throws PostriderError `webhook.signature` for any other request. Answer it with 401.
 */
export function fromWebhook(
  keys: string | readonly string[],
  headers: WebhookHeaders,
  rawBody: Uint8Array | string,
): StoredEvent {
  return unwrap(verifyWebhook(keys, headers, rawBody));
}

/** Like `fromWebhook`, but a structured CloudEvent stays in the payload. */
export function verifyWebhook(
  keys: string | readonly string[],
  headers: WebhookHeaders,
  rawBody: Uint8Array | string,
): StoredEvent {
  const secrets = [keys].flat();
  if (secrets.length === 0 || !secrets.every((key) => key?.startsWith("whsec_"))) {
    throw new TypeError("a webhook key must begin with whsec_; pass the sink's signing_keys");
  }
  const payload = typeof rawBody === "string" ? Buffer.from(rawBody) : rawBody;
  if (!ArrayBuffer.isView(payload)) throw new TypeError("pass the raw body, not the parsed one");
  const pairs = Symbol.iterator in headers ? [...headers] : Object.entries(headers);
  const all = Object.fromEntries(
    pairs.map(([name, text]) => [name.toLowerCase(), `${text ?? ""}`]),
  );
  let cause: unknown;
  for (const webhook of secrets.map((key) => new Webhook(key))) {
    try {
      webhook.verify(payload, all, { jsonParse: false });
      // It refuses a dot in the id, which would move the border between the signed parts.
      return readHttp(all["webhook-id"], new Map(Object.entries(all)), payload);
    } catch (error) {
      cause = error;
    }
  }
  const message = "the request has no valid signature; check the key, the clock and the raw body";
  throw new PostriderError("webhook.signature", message, cause);
}

/** For tests: returns the headers and the body with which the relay would send the event. */
export function signWebhook(secret: string, event: OutboxEvent) {
  const {
    id = randomUUID(),
    key,
    topic,
    type,
    content_type,
    headers,
    payload,
  } = encodeEvent(event);
  const now = new Date();
  const seconds = String(Math.floor(now.getTime() / 1000));
  const hmac = createHmac("sha256", Buffer.from(secret.replace(/^whsec_/, ""), "base64"));
  const own = Object.entries(headers).map(([name, text]) => [`header-${name}`, text] as const);
  const fields = { key, topic, type, time: now.toISOString(), headers: JSON.stringify(headers) };
  const all: Record<string, string> = {
    "content-type": content_type,
    "webhook-id": id,
    "webhook-timestamp": seconds,
    "webhook-signature": `v1,${hmac.update(`${id}.${seconds}.`).update(payload).digest("base64")}`,
  };
  for (const [name, text] of [...Object.entries(fields), ...own]) {
    all[`postrider-${name}`] = encodeURIComponent(text);
  }
  return { headers: all, body: new Uint8Array(payload) };
}
