// The test program of clients/kit: a JSON request on each line of stdin, its answer on stdout.

import { randomUUID } from "node:crypto";
import { createInterface } from "node:readline";
import { context, trace } from "@opentelemetry/api";
import { AsyncLocalStorageContextManager } from "@opentelemetry/context-async-hooks";
import pg from "pg";
import type { OutboxEvent, StoredEvent } from "../src/index.js";
import { cosmosDocuments, Outbox, outbox, PostriderError, verifyWebhook } from "../src/index.js";
import { type Database, drivers, type Scope } from "./drivers.mjs";

type Given = Omit<OutboxEvent, "payload" | "notBefore"> & {
  notBefore?: string;
  json?: unknown;
  base64?: string;
};
type Block = { steps: Step[]; end: "commit" | "rollback" | "none" };
type Step =
  | { do: "append"; event: Given; ignore?: boolean }
  | { do: "appendAll"; events: Given[]; ignore?: boolean; catch?: boolean }
  | ({ do: "savepoint" } & Block)
  | { do: "cancel"; id: string }
  | { do: "sql"; text: string }
  | { do: "firstTime"; consumer: string; id: string }
  | { do: "pruneInbox"; consumer: string; seconds: number }
  | { do: "appended" | "reset" };
interface Work extends Block {
  op: "transaction";
  driver: string;
  db: Database;
  schema?: string;
  outbox?: string;
  traceparent?: string;
  copies?: number;
}
type Request =
  | Work
  | { op: "verify"; keys: string[]; headers: Record<string, string>; base64: string }
  | { op: "cosmos"; events: Given[]; lastSeq: number }
  | { op: "tsql"; schema: string }
  | { op: "bench"; db: Database; event: Given; count: number };

const ROLLBACK = new Error("rollback");

function toEvent({ json, base64, notBefore, ...event }: Given): OutboxEvent {
  return {
    ...event,
    notBefore: notBefore ? new Date(notBefore) : undefined,
    payload: base64 === undefined ? json : Buffer.from(base64, "base64"),
  };
}

function toSeen({ payload, ...event }: StoredEvent) {
  return { ...event, base64: Buffer.from(payload).toString("base64") };
}

function readCode(error: unknown): string {
  return error instanceof PostriderError ? error.code : "other";
}

async function runStep(outbox: Outbox, scope: Scope, step: Step): Promise<unknown> {
  const onDuplicate = "ignore" in step && step.ignore ? "ignore" : "fail";
  switch (step.do) {
    case "append":
      return outbox.append(scope.tx, toEvent(step.event), { onDuplicate });
    case "appendAll":
      try {
        return await outbox.appendAll(scope.tx, step.events.map(toEvent), { onDuplicate });
      } catch (error) {
        if (step.catch) return readCode(error);
        throw error;
      }
    case "cancel":
      return outbox.cancel(scope.tx, step.id);
    case "savepoint":
      return runBlock(outbox, scope, step);
    case "sql":
      await scope.sql(step.text);
      return null;
    case "firstTime":
      return outbox.firstTime(scope.tx, step.consumer, step.id);
    case "pruneInbox":
      return outbox.pruneInbox(scope.tx, step.consumer, { olderThanSeconds: step.seconds });
    case "appended":
      return (await outbox.appended(scope.tx)).map(toSeen);
    case "reset":
      return outbox.reset(scope.tx);
  }
}

async function runBlock(outbox: Outbox, outer: Scope, { steps, end }: Block) {
  const results: unknown[] = [];
  const work = async (scope: Scope) => {
    for (const step of steps) results.push(await runStep(outbox, scope, step));
    if (end === "rollback") throw ROLLBACK;
  };
  await (end === "none" ? work(outer) : outer.nest(work)).catch((error) => {
    if (error !== ROLLBACK) throw error;
  });
  return results;
}

async function runWork(work: Work) {
  const scope = await drivers[work.driver]?.(work.db);
  if (!scope) throw new Error(`unknown driver ${work.driver}`);
  const [, traceId = "", spanId = "", flags] = work.traceparent?.split("-") ?? [];
  const span = trace.setSpanContext(context.active(), {
    traceId,
    spanId,
    traceFlags: Number(flags),
  });
  const outbox = new Outbox({ schema: work.schema, name: work.outbox });
  return context.with(span, () => runBlock(outbox, scope, work)).finally(scope.close);
}

async function runCopies(work: Work) {
  const copies = [];
  while (copies.length < (work.copies ?? 1)) {
    // A second SQLite writer would block the one thread that the first needs to commit.
    copies.push(work.db.kind === "sqlite" ? await runWork(work) : runWork(work));
  }
  return (await Promise.all(copies)).flat();
}

async function recordTsql(schema: string) {
  const sent: string[] = [];
  const query = async (sql: string) => {
    sent.push(sql);
    return { recordset: [{ result: "[]" }] };
  };
  const tx = { commit() {}, request: () => ({ input() {}, query }) };
  const outbox = new Outbox({ schema });
  await outbox.append(tx, { key: 1, topic: "a", type: "b", payload: {} });
  await outbox.cancel(tx, randomUUID());
  await outbox.firstTime(tx, "a", randomUUID());
  await outbox.pruneInbox(tx, "a");
  await outbox.appended(tx);
  await outbox.reset(tx);
  return sent;
}

async function bench(url: string, event: OutboxEvent, count: number) {
  const client = new pg.Client(url);
  const appendRaw = async () => {
    const { key, topic, type, headers, payload } = event;
    const base64 = Buffer.from(JSON.stringify(payload)).toString("base64");
    const row = {
      key: String(key),
      topic,
      type,
      content_type: "application/json",
      headers,
      base64,
    };
    const sql = "SELECT postrider.outbox_append_many($1, $2) AS result";
    return (await client.query(sql, [JSON.stringify([row]), "fail"])).rows[0].result;
  };
  const time = async (append: () => Promise<string>) => {
    const start = process.hrtime.bigint();
    await append();
    return Number(process.hrtime.bigint() - start);
  };
  const packaged = [];
  const raw = [];
  await client.connect();
  try {
    await client.query("BEGIN");
    while (raw.length < count) {
      packaged.push(await time(() => outbox.append(client, event)));
      raw.push(await time(appendRaw));
    }
  } finally {
    await client.end();
  }
  return [packaged, raw];
}

async function answer(request: Request): Promise<unknown[]> {
  switch (request.op) {
    case "transaction":
      return runCopies(request);
    case "verify":
      return [
        toSeen(verifyWebhook(request.keys, request.headers, Buffer.from(request.base64, "base64"))),
      ];
    case "cosmos":
      return cosmosDocuments(request.events.map(toEvent), request.lastSeq);
    case "tsql":
      return recordTsql(request.schema);
    case "bench":
      return bench(request.db.url, toEvent(request.event), request.count);
  }
}

context.setGlobalContextManager(new AsyncLocalStorageContextManager());
for await (const line of createInterface({ input: process.stdin })) {
  const response = await answer(JSON.parse(line)).then(
    (results) => ({ results }),
    (error) => ({ error: readCode(error), message: String(error).slice(0, 2000) }),
  );
  console.log(JSON.stringify(response));
}
