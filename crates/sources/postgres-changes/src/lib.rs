//! Every change of PostgreSQL tables as an event, read from the write-ahead log.
//!
//! What lives here: the source, its snapshots and its events. What does not: leases and dead
//! letters, which are the store's.
//! Invariant: whoever applies the events of each key in their order ends with the table's rows.

mod approval;
mod blocked;
mod capture;
mod catalog;
mod checkpoints;
mod chunk;
pub mod codes;
mod config;
mod edition;
mod entry_checks;
mod envelope;
mod filter;
mod footprint;
mod former_columns;
mod former_relays;
mod guard;
mod heap;
mod held_back;
mod history;
mod init;
mod key_advice;
mod key_form;
mod keys;
#[cfg(feature = "kind")]
pub mod kind;
mod layout;
mod matching;
mod member;
mod modes;
mod names;
mod output;
mod past;
mod privacy;
mod publication;
mod reader;
mod remedy;
mod report;
mod request;
mod rights;
mod row_key;
mod rule_sync;
mod rules;
mod sample;
mod script;
mod selection;
mod session;
mod shared;
mod silent;
mod slot;
mod source;
mod state;
mod stored_rules;
mod stream;
mod table;
mod topics;
mod type_cache;
mod values;
mod view;

pub use blocked::BlockedTable;
pub use config::{
    ApplyOn, BigintForm, ChangesConfig, Envelope, PartitionName, SnapshotMode, TableConfig,
    TableConfigs,
};
pub use modes::{BinaryHandling, DecimalHandling, HstoreHandling, IntervalHandling, TimePrecision};
pub use publication::{Plan, PlannedTable, plan_tables, prepare_removal};
pub use report::{ChangesReport, SinkReport, SnapshotProgress, StaleTable};
pub use request::SnapshotRequest;
pub use selection::{UncapturedKind, UncapturedTable};
pub use source::PostgresChanges;
