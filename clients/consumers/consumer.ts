// The application around the pages' consumers. Each block goes below its name.

import { isServiceBusError, ServiceBusClient } from "@azure/service-bus";
import { Kafka } from "kafkajs";
import pg from "pg";
import { fromKafka, fromServiceBus, type Handler, Inbox } from "./src/index.js";

const inbox = new Inbox(new pg.Pool(), "shipping");
const ship: Handler<pg.Pool> = (tx, event) =>
  tx.query("INSERT INTO shipments (details) VALUES ($1)", [event.json()]);

if (process.env.TRANSPORT === "feed") {
  // block: feed
} else if (process.env.TRANSPORT === "kafka") {
  // block: kafka
} else {
  // block: servicebus
}
