//! Appends events in your own transaction, and handles each received event once.
//!
//! This is the crate for applications. It brings no relay, driver, runtime or TLS. Add the crate
//! `postrider` only to embed the relay, or for SQL Server and Cosmos DB.
//!
//! # Send
//!
//! First create the tables: `postrider init --sql --database postgres` prints a script for your
//! migration tool. The program `postrider` then runs beside your application, and delivers each
//! committed event: call `postrider config new env:DATABASE_URL https://…/events` once, and then
//! `postrider run`. These examples need the feature `sqlx`.
//!
//! ```no_run
//! use postrider_app::{BoxError, DomainEvent, Outbox};
//!
//! #[derive(serde::Serialize, DomainEvent)]
//! #[event(topic = "orders", name = "OrderPlaced", version = 1)]
//! struct OrderPlaced {
//!     #[event(key)] // Events with the same key keep their order.
//!     order: i64,
//! }
//!
//! # #[cfg(feature = "sqlx")]
//! #[tokio::main]
//! async fn main() -> Result<(), BoxError> {
//!     let pool = sqlx::PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
//!     let mut tx = pool.begin().await?;
//!     sqlx::query("INSERT INTO orders VALUES (42)").execute(&mut *tx).await?;
//!     Outbox::new().append(&mut tx, &[OrderPlaced { order: 42 }.to_event()?]).await?;
//!     Ok(tx.commit().await?) // The order and its event are saved together, or neither is.
//! }
//! # #[cfg(not(feature = "sqlx"))] fn main() {}
//! ```
//!
//! On SQLite, begin with `pool.begin_with("BEGIN IMMEDIATE")`, or Diesel's `immediate_transaction`.
//! Otherwise a transaction that reads first fails if the relay writes meanwhile.
//!
//! # Receive
//!
//! An event can arrive twice. An [`Inbox`] records its id in your handler's transaction, so that it
//! takes effect once. This service gets events from the relay's webhook sink, and needs the feature
//! `webhook` too. For a broker's message, get the event from [`decode`] instead.
//!
//! In the receiver's database, apply `postrider init --sql --inbox --database postgres`. Give the
//! relay and the service the same `WEBHOOK_KEY="whsec_$(openssl rand -base64 32)"`.
//!
//! ```no_run
//! # #[cfg(all(feature = "sqlx", feature = "webhook"))] mod service {
//! use std::sync::Arc;
//!
//! use axum::http::{HeaderMap, StatusCode};
//! use axum::{Router, body::Bytes, extract::State, routing::post};
//! use postrider_app::{BoxError, DomainEvent, Inbox, Received, webhook::Verifier};
//! use sqlx::{PgConnection, PgPool};
//!
//! #[derive(serde::Serialize, serde::Deserialize, DomainEvent)]
//! #[event(topic = "orders", name = "OrderPlaced", version = 1)]
//! struct OrderPlaced {
//!     #[event(key)]
//!     order: i64,
//! }
//!
//! struct App {
//!     verifier: Verifier,
//!     inbox: Inbox<PgPool>,
//!     carrier: String,
//! }
//!
//! async fn ship(tx: &mut PgConnection, event: &Received, app: &App) -> Result<(), BoxError> {
//!     if OrderPlaced::matches(event) {
//!         let insert = sqlx::query("INSERT INTO shipments VALUES ($1, $2)");
//!         insert.bind(OrderPlaced::read(event)?.order).bind(&app.carrier).execute(tx).await?;
//!     }
//!     Ok(())
//! }
//!
//! async fn receive(State(app): State<Arc<App>>, headers: HeaderMap, body: Bytes) -> StatusCode {
//!     // In its own task, a slow handler finishes even if the relay has stopped waiting for it.
//!     let task = tokio::spawn(async move {
//!         let event = app.verifier.verify(&headers, &body)?;
//!         app.inbox.handle_once(&event, async |tx, event| ship(tx, event, &app).await).await
//!     });
//!     let error = match task.await {
//!         Ok(Ok(_)) => return StatusCode::NO_CONTENT,
//!         Ok(Err(error)) => error,
//!         Err(_panic) => return StatusCode::INTERNAL_SERVER_ERROR,
//!     };
//!     eprintln!("{error:?}");
//!     match error.code_id() {
//!         Some("webhook.signature") => StatusCode::UNAUTHORIZED,
//!         Some("message.invalid") => StatusCode::UNPROCESSABLE_ENTITY, // The relay parks it.
//!         _ => StatusCode::INTERNAL_SERVER_ERROR,                      // The relay retries it.
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), BoxError> {
//!     let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
//!     let verifier = Verifier::new([std::env::var("WEBHOOK_KEY")?])?;
//!     let app = App { verifier, inbox: Inbox::new(pool, "shipping"), carrier: "post".into() };
//!     let routes = Router::new().route("/events", post(receive)).with_state(Arc::new(app));
//!     let routes = routes.layer(axum::extract::DefaultBodyLimit::max(16 << 20));
//!     Ok(axum::serve(tokio::net::TcpListener::bind("127.0.0.1:3000").await?, routes).await?)
//! }
//! # }
//! # fn main() {}
//! ```
//!
//! # Features
//!
//! Turn on the feature of your driver. Its own features choose the database, runtime and TLS. For
//! any other driver, write an [`adapter`].
//!
//! | feature | transactions | pools for the inbox |
//! |---|---|---|
//! | `sqlx`, `sqlx-0-8` | sqlx 0.9, or 0.8 | `Pool` |
//! | `sea-orm` | SeaORM 2 | `DatabaseConnection` |
//! | `diesel-postgres`, `-mysql`, `-mariadb`, `-sqlite` | Diesel 2.4 | feature `r2d2` |
//! | `diesel-async`, with one of those | diesel-async 0.10 | `deadpool`, `diesel-async-bb8` |
//! | `tokio-postgres` | tokio-postgres 0.7 | feature `deadpool` |
//! | `rusqlite` | rusqlite 0.32 to 0.44 | a `Mutex`, or feature `r2d2` |
//!
//! The feature `webhook` verifies webhooks, and `feed` reads the HTTP feed with `reqwest`.

#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod adapter;
mod batch;
#[cfg(feature = "blocking")]
mod blocking;
pub mod decode;
// Callers never name a driver's type, but the compiler infers it, so it cannot be private.
#[doc(hidden)]
pub mod drivers;
mod error;
#[cfg(feature = "feed")]
mod feed;
mod inbox;
mod outbox;
mod pool;
mod session;
mod statements;
mod transaction;
pub mod types;
#[cfg(feature = "webhook")]
pub mod webhook;

#[cfg(feature = "feed")]
pub use feed::Feed;
pub use inbox::{Decision, Failure, Inbox, Outcome};
pub use outbox::Outbox;
#[doc(inline)]
pub use postrider_core::{Error, EventId, NewEvent, Received, Result};
#[doc(inline)]
pub use postrider_macros::DomainEvent;
#[doc(inline)]
pub use postrider_unit_of_work::{BoxError, DomainEvent};
