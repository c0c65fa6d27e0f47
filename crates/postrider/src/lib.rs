//! Reliable, ordered events out of your database.
//!
//! Your application saves its data and an event in *one* transaction. A relay then delivers every
//! committed event to a broker, at least once and in order for each key. This is the transactional
//! outbox pattern.
//!
//! **An application uses the crate [`postrider-app`](app).** It adds this crate only to embed the
//! relay, or for SQL Server and Cosmos DB. Choose your database and sink by [features](#features).
//!
//! This program saves an order with its event, and delivers the event as a line of JSON:
//!
//! ```no_run
#![cfg_attr(
    all(feature = "jsonl", feature = "relay", feature = "sqlite"),
    doc = include_str!("../examples/hello_outbox.rs")
)]
//! ```
//!
//! # 1. Define an event
//!
//! A [`DomainEvent`] is a type with a topic, a name and a version. One field is its key. Events
//! with the same key keep their order.
//!
//! # 2. Append it in your transaction
//!
//! Pass your own transaction to [`app::Outbox`]. The events exist only if that transaction commits.
//! For SQL Server and Cosmos DB, use [`sqlserver::Outbox`] and [`cosmos::Outbox`] instead.
//!
//! If you store entities as documents, a [`UnitOfWork`] saves them and their events in one commit.
//!
//! # 3. Deliver it
//!
//! Choose one of these:
//!
//! - Run the program `postrider` next to your application.
//! - Run a relay inside your application with [`relay::embedded`], and give it some [`sinks`].
//! - Handle the events in a closure with a [`Subscription`]. This needs no broker.
//!
//! The relay retries a failed event. If a sink refuses it permanently, the relay parks it as a dead
//! letter. Later events of that key wait, and other keys continue.
//!
//! # 4. Handle duplicates
//!
//! After a crash, an event can arrive again with the same [`EventId`]. An
//! [inbox](app::Inbox) records the id in the same transaction as the handler's changes, so
//! each event takes effect once.
//!
//! # Go further
//!
//! - Every [`Error`] has an [`ErrorKind`], which says whether a retry can help.
//! - To deliver somewhere else, implement [`adapter::Sink`].
//! - The crate's `examples` folder has a complete program for each store.
//! - Only this crate, `postrider-app` and `postrider-conformance` are public. Any release may
//!   change the other `postrider-…` crates.
//!
//! # Features
//!
//! To build without SQLite, set `default-features = false` and name the features that you need.
//! Do so, too, if you use another version of `libsqlite3-sys`: Cargo allows only one in a program.
//! TLS always needs a C compiler, for `aws-lc`.
//!
//! The [features of `postrider-app`](app#features), such as `sqlx`, work on this crate too.
//!
//! | feature | default | gives |
//! |---|---|---|
//! | `sqlite` | yes | [`sqlite`]: the relay's store and documents in SQLite, by `rusqlite` |
//! | `sqlite-sqlx` | no | the same, and `sqlx` for [`app`] |
//! | `postgres` | no | [`postgres`]: the same in PostgreSQL, by `tokio-postgres` and `deadpool` |
//! | `postgres-sqlx` | no | the same, and `sqlx` for [`app`] |
//! | `postgres-changes` | no | [`postgres_changes`]: reads every change of tables from the log |
//! | `postgres-wal` | no | [`postgres_wal`]: reads that outbox from the write-ahead log |
//! | `mysql` | no | [`mysql`]: the same in MySQL and MariaDB, by `mysql_async` |
//! | `mysql-sqlx` | no | the same, and `sqlx` for [`app`] |
//! | `sqlserver` | no | [`sqlserver`]: store, outbox and inbox in SQL Server and Azure SQL |
//! | `sqlserver-entra` | no | the same with tokens of Microsoft Entra ID |
//! | `cosmos` | no | [`cosmos`]: documents, feed and inbox in Azure Cosmos DB, by Microsoft's SDK |
//! | `cosmos-entra` | no | the same with tokens of Microsoft Entra ID |
//! | `auth-aws` | no | [`auth`]: logins with AWS IAM for PostgreSQL, Kafka and Redis |
//! | `auth-entra` | no | the same with Microsoft Entra ID |
//! | `auth-oauth` | no | the same with OAuth client credentials |
//! | `relay` | yes | [`relay`]: the relay and subscriptions |
//! | `host` | no | [`host`]: runs routes from configuration files, with controls and reload |
//! | `console` | no | [`console`]: a route's console, as routes of your axum service |
//! | `doctor` | no | [`doctor`]: the checks of `postrider doctor` |
//! | `telemetry` | no | [`telemetry`]: the binary's logs and its recorder of metrics |
//! | `otlp` | no | the same with export by OpenTelemetry's protocol |
//! | `serve` | no | [`serve`]: the feed over HTTP, as routes of your axum service |
//! | `http` | no | [`http`]: a server for your axum service, with limits and origin checks |
//! | `toml` | no | [`settings`]: reads the settings of a store or sink from TOML |
//! | `feed-client` | no | [`feed_client`]: reads a feed over HTTP, with a durable cursor |
//! | `jsonl` | yes | [`sinks::jsonl`]: events as JSON lines |
//! | `webhook` | no | [`sinks::webhook`](sinks): events as signed HTTP requests |
//! | `kafka` | no | [`sinks::kafka`](sinks): events as records of Apache Kafka; built with C |
//! | `schema-registry` | no | `kafka`, with records for the clients of a schema registry |
//! | `sqs` | no | [`sinks::aws`](sinks): events as messages of Amazon SQS |
//! | `sns` | no | the same for Amazon SNS |
//! | `nats` | no | [`sinks::nats`](sinks): events as messages of NATS JetStream |
//! | `rabbitmq` | no | [`sinks::rabbitmq`](sinks): events as messages of RabbitMQ |
//! | `redis` | no | [`sinks::redis`](sinks): events as entries of Redis streams |
//! | `servicebus` | no | [`sinks::servicebus`](sinks): events as Azure Service Bus messages |
//! | `servicebus-entra` | no | the same with tokens of Microsoft Entra ID |

#![cfg_attr(docsrs, feature(doc_cfg))]

extern crate self as postrider;

pub mod adapter;
#[cfg(any(feature = "auth-aws", feature = "auth-entra", feature = "auth-oauth"))]
pub mod auth;
#[cfg(feature = "console")]
pub mod console;
#[cfg(feature = "cosmos")]
pub mod cosmos;
#[cfg(feature = "doctor")]
pub mod doctor;
#[cfg(feature = "feed-client")]
pub mod feed_client;
#[cfg(feature = "host")]
pub mod host;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(feature = "postgres-changes")]
pub mod postgres_changes;
#[cfg(feature = "postgres-wal")]
pub mod postgres_wal;
#[cfg(feature = "relay")]
pub mod relay;
#[cfg(feature = "serve")]
pub mod serve;
#[cfg(feature = "toml")]
pub mod settings;
pub mod sinks;
#[cfg(feature = "sqlite")]
pub mod sqlite;
#[cfg(feature = "sqlserver")]
pub mod sqlserver;
#[cfg(feature = "telemetry")]
pub mod telemetry;
pub mod unit_of_work;

#[doc(inline)]
pub use postrider_app as app;
pub use postrider_core::{
    Clock, Code, ConsumerName, ContentType, DocumentError, DocumentStore, ETag, EntraCredential,
    Error, ErrorKind, Event, EventId, EventType, GroupName, Handled, Headers, InboxOptions, Key,
    Level, NewEvent, NewEventBuilder, Notice, OnDuplicate, PartitionId, Position, Received, Record,
    Result, SchemaOnOpen, Secret, TRACEPARENT, TRACESTATE, Timestamp, Topic, TraceContext,
    Unroutable,
};
pub use postrider_macros::{DomainEvent, Entity};
pub use postrider_unit_of_work::{
    CommitError, DomainEvent, Entity, EntityRead, EventOf, PendingEvents, Removal, Repository,
    UnitOfWork,
};
#[cfg(feature = "relay")]
#[doc(inline)]
pub use relay::{Relay, Subscription, SystemClock};

/// The guides' code blocks are compiled and run as tests.
#[cfg(all(doctest, feature = "relay", feature = "sqlite", feature = "jsonl"))]
#[doc = include_str!("../../../samples/rust-unit-of-work/README.md")]
mod unit_of_work_guide {}

#[cfg(all(doctest, feature = "feed-client"))]
#[doc = include_str!("../../../samples/rust-feed-client/README.md")]
mod feed_client_guide {}

#[cfg(all(doctest, feature = "sqlserver"))]
#[doc = include_str!("../../stores/sqlserver/README.md")]
mod sqlserver_guide {}
