export { type CosmosDocument, type CosmosOptions, cosmosDocuments } from "./cosmos.js";
export {
  fromFeed,
  fromKafka,
  fromNats,
  fromRabbitMQ,
  fromRedis,
  fromServiceBus,
  fromSqs,
  type PlainHeaders,
} from "./decode.js";
export type { CustomTransaction, Dialect, Result, Transaction } from "./drivers.js";
export { type ErrorCode, PostriderError } from "./error.js";
export { EventType, type OutboxEvent, type StoredEvent } from "./event.js";
export type { FeedOptions } from "./feed.js";
export { type Decision, type Failure, type Handler, Inbox, type InboxOptions } from "./inbox.js";
export { type AppendOptions, Outbox, type OutboxOptions, outbox } from "./outbox.js";
export { tableNames } from "./tables.js";
export type { CustomDatabase, Database, TransactionOf } from "./transact.js";
export { fromWebhook, signWebhook, verifyWebhook, type WebhookHeaders } from "./webhook.js";
