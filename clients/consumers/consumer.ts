// The application around the pages' consumers. Each block goes below its name.
// biome-ignore-all lint/correctness/noUnusedImports: the blocks use them.
// biome-ignore-all lint/correctness/noUnusedVariables: the blocks use them.

import { once } from "node:events";
import { setTimeout } from "node:timers/promises";
import { isServiceBusError, ServiceBusClient, type ServiceBusSessionReceiver } from "@azure/service-bus";
import { Kafka } from "kafkajs";
import pg from "pg";
import { fromKafka, fromServiceBus, type Handler, Inbox, type StoredEvent } from "./src/index.js";

const pool = new pg.Pool().on("error", (error) => console.warn(error.message));
const inbox = new Inbox(pool, "shipping");
const ship: Handler<pg.Pool> = (tx, event) =>
  tx.query("INSERT INTO shipments (details) VALUES ($1)", [event.json()]);

// block: handle

if (process.env.TRANSPORT === "feed") {
  // block: feed
} else if (process.env.TRANSPORT === "kafka") {
  // block: kafka
} else {
  // block: servicebus
}
await pool.end();
