//! The relay's store, and documents, in PostgreSQL.
//!
//! Append with [`app::Outbox`](crate::app::Outbox), and receive with an
//! [`app::Inbox`](crate::app::Inbox).

// Earlier releases had the source of the write-ahead log here.
#[doc(hidden)]
#[expect(deprecated, reason = "`SlotStanding` is a former name")]
pub use postrider_source_postgres_wal::{
    MAX_SLOT_NAME_BYTES, MirrorReport, MirroredConsumer, PostgresWal, Recover, SlotStanding,
    WalAdvice, WalConsumer, WalCounts, WalReport, wal_schema_sql,
};
#[doc(inline)]
pub use postrider_store_postgres::*;

#[doc(hidden)]
#[deprecated(note = "renamed to `postrider::postgres_wal::WalConfig`")]
pub type WalOptions = postrider_source_postgres_wal::WalConfig;
