//! Reads every change of PostgreSQL tables from the write-ahead log, and turns it into an event.
//!
//! Invariant: a consumer that applies the events of each key in their order ends with the table's
//! rows.
//!
//! # The way of a change
//!
//! ```text
//!  replication slot ─▶ session ─▶ stream ─▶ reader ─▶ relay ─▶ sink
//!                                  ▲  ▲                 │
//!        the tables' rows (snapshot)  the catalog       └─▶ checkpoint, with each table's state
//! ```
//!
//! Each sink has its own slot, session and stream. `docs/design/postgres-changes.md` explains how
//! the stream puts the log and the snapshots into one order.
//!
//! # The parts
//!
//! | part | module | its job |
//! |---|---|---|
//! | entrance | `source`, `kind` | [`PostgresChanges`], and its `kind` for the configuration file |
//! | | `config`, `edition`, `codes` | the settings, the set of rules that applies, error codes |
//! | | `report` | what `postrider status` and `doctor` show |
//! | setting up | `rules` | matches tables against the entries, checks them, and stores them |
//! | | `publication` | plans and runs `init`, and publishes new tables |
//! | reading | `session` | holds the slot and its connection, and writes checkpoints |
//! | | `stream` | merges the log and the snapshots into one order |
//! | | `reader` | hands the stream's events to the relay |
//! | | `shared` | the state that these three and the reports share |
//! | asking the server | `catalog` | describes tables, and finds changes that wrote no row |
//! | | `snapshot` | has the SQL that reads a snapshot's rows |
//! | | `filter` | compiles and evaluates an entry's condition |
//! | writing JSON | `table`, `values`, `envelope` | write a row, a value and an event |
//!
//! # Where to start
//!
//! | you wonder | start at |
//! |---|---|
//! | which tables are captured | `publication/selection.rs` |
//! | which columns are hidden or hashed, also after a rename | `table/build.rs` |
//! | which values a source with private data lets out | `rules/approval.rs` |
//! | which rows a filter lets out | `stream/changes/filtered.rs` |
//! | what a migration or a new entry causes | `stream/poll.rs` |
//! | why a snapshot's row never overwrites a newer change | `stream/snapshots.rs` |
//! | why a restart or a lost slot hides no gap | `session/slot.rs`, `session/checkpoints.rs` |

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
    BigintForm, ChangesConfig, Envelope, PartitionName, SnapshotMode, TableConfig, TableConfigs,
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
