//! Reads a PostgreSQL outbox from the write-ahead log, and from its table if the replication slot
//! is lost.
//!
//! To read the code, start at `delivery.rs`: it explains why a lost slot loses no event.

mod adopted;
mod advice;
mod catch_up;
mod checkpoints;
mod chunk_builder;
pub mod codes;
mod config;
mod counts;
mod delivery;
mod emitted;
mod events;
mod history;
mod hub;
mod id_watch;
#[cfg(feature = "kind")]
pub mod kind;
mod mapped;
mod mapping;
mod mirror;
pub mod origin;
mod platform;
mod reader;
mod remove;
mod report;
mod session;
mod setup;
mod shared;
mod slot;
mod slot_name;
mod source;
mod start;
mod store;
mod time_zone;
mod xids;

pub use config::{MAX_SLOT_NAME_BYTES, MirrorTarget, MirrorTargets, Recover, WalConfig};
pub use counts::WalCounts;
pub use mirror::{MirrorReport, MirrorState, MirroredConsumer};
pub use remove::prepare_removal;
pub use report::{SlotStatus, WalConsumer, WalReport};
pub(crate) use setup::wal_schema_sql;
pub use source::PostgresWal;
