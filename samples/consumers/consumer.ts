// Consumes events from the broker that $TRANSPORT names. README.md explains it.
// biome-ignore-all lint/style/noNonNullAssertion: the connection string and the session are set.

import { once } from "node:events";
import { setTimeout } from "node:timers/promises";
import { isServiceBusError, ServiceBusClient, type ServiceBusSessionReceiver } from "@azure/service-bus";
import { Kafka } from "kafkajs";
import pg from "pg";
import { fromKafka, fromServiceBus, type Handler, Inbox, type StoredEvent } from "postrider-client";

// Without a listener for `error`, a restart of the database ends the process.
const pool = new pg.Pool().on("error", (error) => console.warn(error.message));
const inbox = new Inbox(pool, "shipping");
const ship: Handler<pg.Pool> = (tx, event) =>
  tx.query("INSERT INTO shipments (details) VALUES ($1)", [event.json()]);

const stopping = new AbortController();
for (const name of ["SIGINT", "SIGTERM"]) process.once(name, () => stopping.abort());

/** Returns nothing when the event is handled, or else the reason to set the message aside. */
async function handle(place: string, decode: () => StoredEvent, keepAlive: () => Promise<unknown>) {
  const timer = setInterval(() => keepAlive().catch(console.warn), 1000);
  return retry(place, decode).finally(() => clearInterval(timer));
}

async function retry(place: string, decode: () => StoredEvent) {
  let event: StoredEvent | undefined;
  let tries = 0;
  while (!stopping.signal.aborted) {
    try {
      event = decode();
      await inbox.handleOnce(event, (tx, one) => {
        tries++;
        return ship(tx, one);
      });
      return undefined;
    } catch (error) {
      const reason = `${event ? `event ${event.id} of key ${event.key}` : "the message"} at ${place}: ${error}`;
      if (!event || tries >= 10) {
        console.error(`gave up on ${reason}`);
        return reason;
      }
      console.warn(`will retry ${reason}`);
    }
    const pauseMs = Math.min(2 ** tries, 30) * 1000;
    await setTimeout(pauseMs, 0, { signal: stopping.signal }).catch(() => {});
  }
  throw new Error("the consumer is stopping");
}

if (process.env.TRANSPORT === "kafka") {
  const kafka = new Kafka({ brokers: ["localhost:9092"] });
  const producer = kafka.producer();
  const consumer = kafka.consumer({
    groupId: "shipping", sessionTimeout: 6_000, heartbeatInterval: 1_000, rebalanceTimeout: 1_800_000,
  });
  // Without this, an error that KafkaJS does not retry stops the consumer, but does not fail the process.
  consumer.on(consumer.events.CRASH, ({ payload }) => payload.restart || process.exit(1));
  await producer.connect();
  await consumer.subscribe({ topic: "orders", fromBeginning: true });
  await consumer.run({
    async eachMessage({ topic, partition, message, heartbeat }) {
      const { key, value, headers, offset } = message;
      if (await handle(`${topic}[${partition}]@${offset}`, () => fromKafka(message), heartbeat)) {
        await producer.send({ topic: "orders-dead", messages: [{ key, value, headers }] });
      }
    },
  });
  if (!stopping.signal.aborted) await once(stopping.signal, "abort");
  await consumer.disconnect();
  await producer.disconnect();
} else {
  const retryOptions = { timeoutInMs: 10_000 }; // It bounds the wait for a session.
  const client = new ServiceBusClient(process.env.SERVICEBUS_CONNECTION_STRING!, { retryOptions });
  while (!stopping.signal.aborted) {
    let session: ServiceBusSessionReceiver | undefined;
    try {
      session = await client.acceptNextSession("orders", { skipParsingBodyAsJson: true });
      for (const m of await session.receiveMessages(30, { maxWaitTimeInMs: 1000 })) {
        const reason = await handle(`sequence ${m.sequenceNumber}`, () => fromServiceBus(m), () => session!.renewSessionLock());
        if (!reason) await session.completeMessage(m);
        else await session.deadLetterMessage(m, { deadLetterReason: "unhandled", deadLetterErrorDescription: reason.slice(0, 1000) });
      }
    } catch (error) {
      const isIdle = isServiceBusError(error) && ["ServiceTimeout", "SessionCannotBeLocked"].includes(error.code);
      if (!isIdle && !stopping.signal.aborted) throw error;
    } finally {
      await session?.close();
    }
  }
  await client.close();
}
await pool.end();
