//! The state of one table for one consumer, as it is stored with the checkpoint.
//!
//! Invariant: the stored state describes the table as of the checkpoint's position.

use std::collections::{BTreeMap, BTreeSet};

use postrider_core::Position;
use serde::{Deserialize, Serialize};

use crate::catalog::metadata::{Ownership, TableMetadata};
use crate::filter::FilterState;

/// The most causes that are kept in `TableState::stale`, which says why a table's rows changed
/// without an event.
const MAX_CAUSES: usize = 5;
/// The most single rows that wait to be read again. Beyond this number the whole table is read.
pub(crate) const MAX_REREAD_KEYS: usize = 256;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TableState {
    /// The name under which a `[[source.table]]` rule first matched the table. It survives a
    /// rename.
    pub(crate) first_name: String,
    /// The `oid`s and `xmin`s of the catalog rows that publish the table. If this text changes, the
    /// publication may have left changes out. `None` while the table is not captured.
    pub(crate) membership: Option<String>,
    /// Whether the table's publication sends no deletes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lacks_deletes: bool,
    /// Whether the consumer may have rows whose delete was not published.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) needs_truncate: bool,
    /// A hash of the table's definition. `partitions` is a hash of its partitions.
    pub(crate) definition: String,
    pub(crate) partitions: String,
    /// The schema that was last sent to the consumer.
    pub(crate) schema: Option<TableSchema>,
    /// The table's filter; `None` in a state of the first format, whose filter is in the
    /// publication.
    pub(crate) filter: Option<FilterState>,
    /// The `[[source.table]]` rule's `columns`, `hide` and `hash` at the last catalog poll. A state
    /// of the first format lacks them.
    pub(crate) lists: Option<[Vec<String>; 3]>,
    /// The numbers of the approved columns at the last catalog poll, if an approval was needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) approved: Option<BTreeSet<i16>>,
    /// The LSN from which the newest of those columns is approved.
    pub(crate) approved_at: u64,
    /// The log's end when a catalog poll last found that no approval is needed any more.
    pub(crate) approved_until: u64,
    /// The position at which the columns or the format of the table's key last changed. Older keys
    /// in `change_key` have the former columns or format.
    pub(crate) key_since: Option<Position>,
    /// The snapshots that are still to be read. The first one is in progress.
    pub(crate) jobs: Vec<SnapshotJob>,
    /// The keys of single rows that must be read again, for example because they were sent without
    /// their large values. Each key is the texts of its columns.
    pub(crate) reread: Vec<Vec<String>>,
    /// The error that keeps the snapshot from progressing.
    pub(crate) error: Option<String>,
    /// The table's metadata at the last catalog poll. A stored state may lack it.
    #[serde(rename = "footprint")]
    pub(crate) metadata: Option<TableMetadata>,
    /// The owner of the table's publication at the last catalog poll.
    pub(crate) ownership: Option<Ownership>,
    /// The stored metadata of all tables reflects every transaction below this id.
    pub(crate) horizon: Option<u64>,
    /// Whether the log has shown a truncate of all the table's partitions since the last catalog
    /// poll.
    pub(crate) was_truncated: bool,
    /// The partitions that had changes in the log but that the last catalog poll did not find, with
    /// their names.
    pub(crate) new_partitions: BTreeMap<u32, String>,
    /// What has changed the table's rows without an event since its last whole snapshot.
    pub(crate) stale: Vec<String>,
    /// The schema event that is due because rows have changed without an event.
    #[serde(rename = "notice")]
    pub(crate) schema_event: Option<SchemaEvent>,
    /// The names of a table that is no longer captured. They let a report recognise a table that is
    /// created again under such a name. The other fields are then empty.
    pub(crate) former_names: Vec<String>,
}

/// Whether to send a schema event after DDL has altered a table's values without writing rows to
/// the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SchemaEvent {
    /// Send the event unless a later change has caused one already, as it does if the columns
    /// differ.
    UnlessSent,
    Always,
}

/// What a consumer sees of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TableSchema {
    pub(crate) name: String,
    pub(crate) topic: String,
    /// A text that changes with the settings that decide how values are written.
    pub(crate) form: String,
    /// The name, type and type modifier of each column that is sent.
    pub(crate) columns: Vec<(String, u32, i32)>,
    pub(crate) key: Vec<String>,
    /// The key's columns in Debezium's order; empty if the key is written in the table's column
    /// order and in the stable form (`table/key_form.rs`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) key_order: Vec<String>,
    /// The JSON of each default in the key's schema, by column; `None` if they were never read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) key_defaults: Option<BTreeMap<String, String>>,
    /// The columns that are hidden or hashed.
    pub(crate) protected: Vec<String>,
    /// The columns that are hidden because they may be a protected column under a new name.
    #[serde(rename = "inherited")]
    pub(crate) maybe_renamed: Vec<String>,
    /// The number of each column that has had a protected name, with that name.
    pub(crate) numbers: BTreeSet<(i16, String)>,
}

impl TableSchema {
    /// Returns whether a row has the same key under both schemas.
    pub(crate) fn has_same_key(&self, other: &Self) -> bool {
        self.has_same_key_values(other)
            && self.key_order == other.key_order
            && self.key_defaults.iter().flatten().eq(other.key_defaults.iter().flatten())
    }

    /// Returns whether the keys have the same columns, types and `form`, in whatever order.
    pub(crate) fn has_same_key_values(&self, other: &Self) -> bool {
        self.form == other.form && self.list_key_types().eq(other.list_key_types())
    }

    fn list_key_types(&self) -> impl Iterator<Item = &(String, u32, i32)> {
        self.columns.iter().filter(|(name, ..)| self.key.contains(name))
    }

    /// Returns whether this schema sends a column that `old` hid as a possibly renamed one.
    pub(crate) fn sends_suspect_of(&self, old: &Self) -> bool {
        let sends = |schema: &Self, name| schema.columns.iter().any(|(sent, ..)| sent == name);
        let mut cleared =
            old.maybe_renamed.iter().filter(|name| !self.maybe_renamed.contains(name));
        cleared.any(|name| sends(self, name) && !sends(old, name))
    }

    /// Returns whether this schema has the name and the key of `old`, and the names of its columns.
    pub(crate) fn has_all_of(&self, old: &Self) -> bool {
        let has = |name: &String| self.columns.iter().any(|(own, ..)| own == name);
        self.name == old.name && self.has_same_key(old) && old.columns.iter().all(|it| has(&it.0))
    }

    /// Returns whether a consumer can see no difference between the two schemas.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        self.name == other.name && self.columns == other.columns && self.has_same_key(other)
    }
}

/// One snapshot of a table.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SnapshotJob {
    /// An operator's SQL condition. Without one the whole table is read.
    pub(crate) filter: Option<String>,
    /// Whether the job must wait for the transactions that wrote to the table before it was
    /// published.
    pub(crate) awaits_writers: bool,
    pub(crate) step: SnapshotStep,
    /// The position at which the snapshot began.
    pub(crate) since: Option<Position>,
    pub(crate) rows: u64,
    /// Whether rows have changed without an event since the snapshot began.
    pub(crate) is_outdated: bool,
}

/// What a snapshot does next.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SnapshotStep {
    #[default]
    Begin,
    /// Reads the rows after this key. Each pair is an index column's name with its collation, and
    /// its value as text.
    Rows(Vec<(String, String)>),
    /// Searches the keys that `find_deletes` has stored, after this hash, for rows that are gone.
    Deletes(Vec<u8>),
    End,
}

impl TableState {
    /// Restarts the pending snapshots and empties `reread`, because both hold key values that a
    /// change of the key makes invalid. Returns whether `reread` had any key.
    pub(crate) fn forget_keys(&mut self) -> bool {
        self.jobs.iter_mut().for_each(|job| (job.step, job.rows) = (SnapshotStep::Begin, 0));
        !std::mem::take(&mut self.reread).is_empty()
    }

    /// Replaces all snapshots of the whole table by a single new one.
    pub(crate) fn restart_snapshot(&mut self, awaits_writers: bool) {
        let awaits_writers = awaits_writers || self.jobs.iter().any(|job| job.awaits_writers);
        self.jobs.retain(|job| job.filter.is_some());
        self.jobs.insert(0, SnapshotJob { awaits_writers, ..SnapshotJob::default() });
    }

    /// Adds a snapshot, unless a snapshot that has not begun covers the same rows.
    pub(crate) fn queue_snapshot(&mut self, filter: Option<String>) {
        if !self.has_new_job(filter.as_deref()) {
            self.jobs.push(SnapshotJob { filter, ..SnapshotJob::default() });
        }
    }

    /// Queues one row to be read again.
    pub(crate) fn queue_row(&mut self, key: Vec<String>) {
        if self.reread.len() >= MAX_REREAD_KEYS {
            self.queue_snapshot(None);
        } else if !self.has_new_job(None) {
            self.reread.push(key);
        }
    }

    pub(crate) fn has_new_job(&self, filter: Option<&str>) -> bool {
        let covers = |job: &SnapshotJob| job.filter.is_none() || job.filter.as_deref() == filter;
        self.jobs.iter().any(|job| job.step == SnapshotStep::Begin && covers(job))
    }

    /// Records that the consumer's copy of the table may be wrong until the next whole snapshot.
    pub(crate) fn mark_stale(&mut self, cause: &str) {
        self.jobs.iter_mut().for_each(|job| job.is_outdated = true);
        if self.stale.len() < MAX_CAUSES && !self.stale.iter().any(|known| known == cause) {
            self.stale.push(cause.to_owned());
        }
    }

    /// Returns the names under which the table is or was captured.
    pub(crate) fn list_names(&self) -> impl Iterator<Item = &String> {
        let present = self.metadata.iter().map(|metadata| &metadata.name);
        let names = present.chain([&self.first_name]).chain(&self.former_names);
        names.filter(|name| !name.is_empty())
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.jobs.is_empty() || !self.reread.is_empty()
    }

    pub(crate) fn cancel_work(&mut self) {
        (self.jobs, self.reread, self.error) = (Vec::new(), Vec::new(), None);
    }
}
