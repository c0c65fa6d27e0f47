import { createHmac, createPublicKey, randomUUID, verify } from "node:crypto";
import { Webhook } from "standardwebhooks";
import { readHttp, unwrap } from "./decode.js";
import { PostriderError } from "./error.js";
import { encodeEvent, type OutboxEvent, parseId, type StoredEvent } from "./event.js";

// The standard's library allows the same for shared secrets.
const TOLERANCE_SECONDS = 300;
// A sink has at most this many keys, and each ed25519 check hashes the whole body.
const MAX_SIGNATURES = 16;

/** The headers of a Node.js request or a Fetch API request. */
export type WebhookHeaders =
  Iterable<[string, string]> | Readonly<Record<string, string | string[] | undefined>>;

/**
 * Returns the event of a request that one of the keys signed in the last five minutes. A key is
 * a shared secret (`whsec_…`) or a public ed25519 key (`whpk_…`).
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
  if (secrets.length === 0 || !secrets.every((key) => /^wh(sec|pk)_/.test(key))) {
    throw new TypeError(
      "a webhook key must begin with whsec_, or with whpk_ for a public ed25519 key",
    );
  }
  const payload = typeof rawBody === "string" ? Buffer.from(rawBody) : rawBody;
  if (!ArrayBuffer.isView(payload)) throw new TypeError("pass the raw body, not the parsed one");
  const pairs = Symbol.iterator in headers ? [...headers] : Object.entries(headers);
  const all = Object.fromEntries(
    pairs.map(([name, text]) => [name.toLowerCase(), `${text ?? ""}`]),
  );
  let cause: unknown;
  const id = all["webhook-id"] ?? "";
  for (const check of secrets.map(createCheck)) {
    try {
      check(payload, all);
      // It refuses a dot in the id, which would move the border between the signed parts.
      parseId(id, "webhook.signature");
    } catch (error) {
      cause = error;
      continue;
    }
    return readHttp({ id, key: "", topic: "", type: "" }, new Map(Object.entries(all)), payload);
  }
  const message = "the request has no valid signature; check the key, the clock and the raw body";
  throw new PostriderError("webhook.signature", message, cause);
}

/** Returns a function that throws unless this key has signed the request. */
function createCheck(text: string): (body: Uint8Array, headers: Record<string, string>) => void {
  if (text.startsWith("whsec_")) {
    const webhook = new Webhook(text);
    return (body, headers) => webhook.verify(body, headers, { jsonParse: false });
  }
  const bytes = Buffer.from(text.slice("whpk_".length), "base64");
  if (bytes.length !== 32) throw new TypeError("a whpk_ key must have 32 bytes in base 64");
  const jwk = { kty: "OKP", crv: "Ed25519", x: bytes.toString("base64url") };
  const key = createPublicKey({ format: "jwk", key: jwk });
  return (body, headers) => {
    const time = Number.parseInt(headers["webhook-timestamp"] ?? "", 10);
    const signed = Buffer.concat([Buffer.from(`${headers["webhook-id"]}.${time}.`), body]);
    const matches = (one: string) =>
      one.startsWith("v1a,") && verify(null, signed, key, Buffer.from(one.slice(4), "base64"));
    const isRecent = Math.abs(Date.now() / 1000 - time) <= TOLERANCE_SECONDS;
    if (!isRecent || !headers["webhook-signature"]?.split(" ", MAX_SIGNATURES).some(matches)) {
      throw new Error("no recent ed25519 signature matches");
    }
  };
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
