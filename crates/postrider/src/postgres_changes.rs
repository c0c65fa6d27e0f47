//! A source that reads every change of PostgreSQL tables from the write-ahead log, and turns it
//! into an event.

pub use postrider_source_postgres_changes::{
    BigintForm, BinaryHandling, ChangesConfig, DecimalHandling, Envelope, HstoreHandling,
    IntervalHandling, PartitionName, PostgresChanges, SnapshotMode, TableConfig, TableConfigs,
    TimePrecision,
};
