//! Reads every change of PostgreSQL tables from the write-ahead log, and turns it into an event.
//!
//! Invariant: a consumer that applies the events of each key in their order ends with the table's
//! rows.
//!
//! | module | its job |
//! |---|---|
//! | `catalog` | reads the catalog, and finds changes that wrote no row |
//! | `rules` | matches tables against the entries, checks the entries, and stores them |
//! | `publication` | plans and runs `init`, and publishes new tables |
//! | `session` | holds the slot and the replication connection, and writes checkpoints |
//! | `stream` | merges the log and the snapshots into one order |
//! | `snapshot` | has the SQL that reads a snapshot's rows |
//! | `filter` | compiles an entry's condition |
//! | `table`, `values`, `envelope` | write a row, a value and an event as JSON |

mod catalog;
pub mod codes;
mod config;
mod edition;
mod envelope;
mod filter;
#[cfg(feature = "kind")]
pub mod kind;
mod publication;
mod reader;
mod report;
mod rules;
mod session;
mod shared;
mod snapshot;
mod source;
mod stream;
mod table;
mod values;

pub use config::{
    ApplyOn, BigintForm, ChangesConfig, Envelope, PartitionName, SnapshotMode, TableConfig,
    TableConfigs,
};
pub use publication::blocked::BlockedTable;
pub use publication::plan::{Plan, PlannedTable, plan_tables};
pub use publication::remove::prepare_removal;
pub use publication::selection::{UncapturedKind, UncapturedTable};
pub use report::{ChangesReport, SinkReport, SnapshotProgress, StaleTable};
pub use snapshot::request::SnapshotRequest;
pub use source::PostgresChanges;
pub use values::modes::{
    BinaryHandling, DecimalHandling, HstoreHandling, IntervalHandling, TimePrecision,
};
