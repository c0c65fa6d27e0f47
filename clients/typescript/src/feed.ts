// Requests to the HTTP feed. It uses HTTP Feeds, whose one cursor covers all partitions.

import { setTimeout as sleep } from "node:timers/promises";
import { fromFeed, readCloudEvent, splitJson } from "./decode.js";
import { PostriderError } from "./error.js";
import type { StoredEvent } from "./event.js";

export interface FeedOptions {
  /** The reader's token. */
  token?: string | undefined;
  /** If events after the saved cursor were deleted, start at the oldest instead of failing. */
  restartWhenGone?: boolean | undefined;
  /** Ends the reader after the current event. */
  signal?: AbortSignal | undefined;
}

/** A cursor, and the event that comes with it. */
export type Step = { cursor: string; event?: StoredEvent };

export function warn(message: string): void {
  process.emitWarning(message, "PostriderWarning");
}

/** Returns the same text for all addresses that select the same events of a feed. */
export function readFilter(address: string | URL): string {
  const parts = new URL(address).search.slice(1).split("&");
  const filters = parts.filter((one) => /^(?!pagesizehint=|timeout=)./.test(one));
  return `?${filters.sort().join("&")}`;
}

/** Returns a function that fetches the steps after a committed cursor, or none after a failure. */
export function openFeed(address: string | URL, options: FeedOptions) {
  const url = new URL(address);
  if (!/^https?:$/.test(url.protocol) || url.password) {
    throw new TypeError("the feed's URL must be like https://orders.example/feed");
  }
  url.pathname = url.pathname.replace(/\/*$/, "/cloudevents");
  url.searchParams.set("timeout", "15000");
  const headers = new Headers(options.token ? { authorization: `Bearer ${options.token}` } : {});
  let pauseMs = 0;
  let mustAcknowledge = false;
  let acknowledged = "";
  const acknowledge = async (cursor: string, signal: AbortSignal) => {
    if (!mustAcknowledge || !cursor || cursor === acknowledged) return;
    // The next answer sets this again, so an acknowledgement that hangs cannot block reading.
    mustAcknowledge = false;
    const target = new URL(`ack?cursor=${encodeURIComponent(cursor)}`, url);
    const response = await fetch(target, { method: "POST", headers, signal });
    await response.body?.cancel();
    if (response.ok) acknowledged = cursor;
    else warn(`cannot acknowledge the feed's cursor: status ${response.status}`);
  };
  return async (cursor: string): Promise<Step[]> => {
    url.searchParams.set("lastEventId", cursor);
    const request = new AbortController();
    const abort = () => request.abort();
    let leastMs = 250;
    options.signal?.addEventListener("abort", abort);
    const timer = setTimeout(abort, pauseMs + 60_000);
    try {
      options.signal?.throwIfAborted();
      await sleep(pauseMs, undefined, { signal: request.signal });
      await acknowledge(cursor, request.signal);
      const response = await fetch(url, { headers, signal: request.signal });
      mustAcknowledge = response.headers.has("postrider-keep-cursor");
      leastMs = 1000 * Math.min(Number(response.headers.get("retry-after")), 3600) || leastMs;
      const steps = await readSteps(response, cursor, options);
      // A proxy may answer at once instead of waiting for an event.
      pauseMs = steps.length > 0 ? 0 : 100;
      return steps;
    } catch (error) {
      if (error instanceof PostriderError) throw error;
      if (options.signal?.aborted) return [];
      pauseMs = Math.max(leastMs, Math.min(2 * pauseMs, 30_000));
      warn(`cannot read the feed; retrying in ${pauseMs} ms: ${(error as Error).cause ?? error}`);
      return [];
    } finally {
      clearTimeout(timer);
      options.signal?.removeEventListener("abort", abort);
    }
  };
}

async function readSteps(response: Response, before: string, options: FeedOptions) {
  const { status } = response;
  const text = await response.text();
  if (status === 200) {
    const steps: Step[] = splitJson(text).map((one) => ({
      cursor: String(readCloudEvent(one).attributes.id),
      event: fromFeed(one),
    }));
    const cursor = response.headers.get("postrider-cursor");
    return cursor && cursor !== (steps.at(-1)?.cursor ?? before) ? [...steps, { cursor }] : steps;
  }
  if (status === 503 && text.includes('"no_match_yet"')) {
    return [{ cursor: String(JSON.parse(text).cursor) }];
  }
  const message = `the feed answered ${status}: ${text.slice(0, 500).trim()}`;
  if ([408, 425, 429].includes(status) || status >= 500) throw new Error(message);
  if (status !== 410) throw new PostriderError("reader.refused", message);
  if (!options.restartWhenGone) throw new PostriderError("reader.gone", message);
  warn("the feed has lost the saved cursor; reading it from its oldest event");
  return [{ cursor: "" }];
}
