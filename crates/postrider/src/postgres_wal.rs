//! A source that reads a PostgreSQL outbox from the write-ahead log. If the replication slot is
//! lost, it reads the outbox's table.

pub use postrider_source_postgres_wal::{MirrorTargets, PostgresWal, Recover, WalConfig};
