//! Outbox, feed and everything a relay keeps, in MySQL and MariaDB. It never reads the binlog.
//!
//! An application appends and receives with the `Outbox` and the `Inbox` of `postrider-app`. This
//! crate is for embedding the relay.
//!
//! Invariant: an event gets its position after its commit, when a reader moves it from the outbox
//! to the feed. Only one such move runs at a time (`mover.rs`).
//!
//! # Rare waits
//!
//! Writers of different keys normally do not wait for each other. These cases can still slow or
//! fail an append:
//!
//! - Two transactions that wait for a new or long unused key can deadlock if the key's first
//!   writer rolls back.
//! - When retention deletes a key's last event, it locks that key for one short transaction. If a
//!   stalled semisynchronous replica holds up that commit, an append to the key waits too.
//! - A dump without `--single-transaction` locks all tables in the order of their names. A
//!   transaction that writes in another order, such as `users` or the inbox before an append, can
//!   deadlock with it.
//!
//! During a long transaction, such as a dump, InnoDB cannot purge deleted outbox rows, so the
//! relay's queries use more processor time.

mod address;
mod advice;
mod append;
mod bounds;
mod bridge;
mod checkpoint_round;
mod checkpoints;
pub mod codes;
mod commit_probe;
mod config;
mod connections;
mod dead_letters;
mod documents;
mod error;
mod feed;
mod history;
mod idle_keys;
#[cfg(feature = "kind")]
pub mod kind;
mod later;
mod leases;
mod losses;
#[cfg(feature = "kind")]
mod member_query;
mod migrate;
mod mover;
mod platform;
#[cfg(feature = "kind")]
mod probe;
mod progress;
mod records;
#[cfg(feature = "kind")]
mod removal;
mod retention;
mod row;
mod script;
mod state;
mod store;
mod tail;

pub use config::MySqlConfig;
pub use error::mysql_error;
pub use mysql_async;
pub use postrider_core::SchemaOnOpen;
pub use postrider_transport::{AuthConfig, AuthMethod, TlsConfig};
pub use script::schema_sql;
pub use store::MySqlStore;
