//! Named records: small texts that relays and commands keep in the source's own database.
//!
//! Invariant: a write succeeds only if the record still has the version that the writer has read.

use std::time::Duration;

use async_trait::async_trait;

use crate::Result;

/// A record as a store keeps it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedRecord {
    /// The record's name, which is unique within its kind.
    pub name: String,
    /// It is 1 after the first write, and rises by one with each further write.
    pub version: u64,
    /// The content, which the store does not parse.
    pub text: String,
    /// How far the database's clock is from the time of the last write. A store for which that
    /// costs a request gives zero for the kind [`WANTED_KIND`](crate::WANTED_KIND).
    pub age: Duration,
}

/// Stores the named records of one outbox.
///
/// A kind has up to 64 ASCII characters, a name up to 255 bytes, and a text up to
/// [`MAX_RECORD_BYTES`](crate::limits::MAX_RECORD_BYTES).
#[async_trait]
pub trait NamedRecords: Send + Sync {
    /// Returns all records of a kind, in any order.
    async fn read_records(&self, kind: &str) -> Result<Vec<NamedRecord>>;

    /// Replaces the record if it has `version`, and returns whether it had. Version 0 stands for a
    /// record that does not exist.
    async fn write_record(&self, kind: &str, name: &str, version: u64, text: &str) -> Result<bool>;

    /// Deletes the record if it has `version`.
    async fn delete_record(&self, kind: &str, name: &str, version: u64) -> Result<()>;
}
