//! A source that is read from its database's log, as commands see it.
//!
//! What lives here: what can be asked of such a log, and the answers. What does not: any database.
//! Invariant: it holds only plain values, and no type of a database's adapter.

use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{Notice, RelayStore, Result};

/// The log that a source reads.
#[async_trait]
pub trait Log: Send + Sync {
    /// Describes what `init` has set up.
    fn describe_setup(&self) -> String;

    /// Checks that the log can be read. An error names what is missing, with the remedy.
    async fn check_ready(&self) -> Result<()>;

    /// Lets the sinks go on that have stopped because the database is a copy.
    async fn repair_copy(&self) -> Result<()> {
        Ok(())
    }

    /// Reads the current status. The first call may take a second, to see how fast the log grows.
    async fn read_status(&self) -> Result<LogStatus>;

    /// Returns the state of the consumers that read the outbox's table, if there is one.
    fn table_store(&self) -> Option<RelayStore> {
        None
    }

    /// Reads what each mirror of the checkpoints holds.
    async fn read_mirrors(&self) -> Vec<LogMirror> {
        Vec::new()
    }

    /// Returns what this process knows of each mirror without asking it.
    fn list_mirror_states(&self) -> Vec<MirrorState> {
        Vec::new()
    }
}

/// The state of this process's writes to a mirror.
#[derive(Debug, Clone)]
pub struct MirrorState {
    /// The mirror's name.
    pub name: String,
    /// Where, without secrets.
    pub place: String,
    /// For how long it has been behind the checkpoint of each consumer.
    pub behind: Vec<(String, Duration)>,
    /// Whether the last write failed.
    pub is_failing: bool,
}

/// A copy of the checkpoints outside of the database.
#[derive(Debug, Clone)]
pub struct LogMirror {
    /// The mirror's name.
    pub name: String,
    /// Where, without secrets.
    pub place: String,
    /// Consumers, by name.
    pub consumers: Vec<MirrorConsumer>,
    /// Why it can't be read.
    pub problem: Option<String>,
}

/// A consumer in the copy.
#[derive(Debug, Clone)]
pub struct MirrorConsumer {
    /// The consumer's name.
    pub name: String,
    /// Its position in the copy.
    pub place: String,
    /// How long ago that was written.
    pub age: Duration,
}

/// The status of a log. Where each sink has its own slot, the figures are those of the worst one.
#[derive(Debug, Clone)]
pub struct LogStatus {
    /// The server's slot.
    pub slot: String,
    /// The slot's state, in one word.
    pub state: &'static str,
    /// Why, or what to do, where the word does not say it.
    pub detail: Option<String>,
    /// The server's process that reads it.
    pub reader: Option<i32>,
    /// The server's own word for what is left of the log.
    pub wal_status: Option<String>,
    /// The end of the log.
    pub head: String,
    /// Log that is kept for the slot.
    pub retained_bytes: Option<u64>,
    /// Log that may still be written before the slot is lost; none without a bound.
    pub safe_bytes: Option<u64>,
    /// Log that is not yet acknowledged.
    pub lag_bytes: Option<u64>,
    /// When the slot is lost at the present rate.
    pub lost_in: Option<Duration>,
    /// Consumers, by name.
    pub consumers: Vec<LogConsumer>,
    /// Of this process: times that a consumer began to catch up from the table.
    pub catch_ups: Option<u64>,
    /// Of this process: connections that were lost or could not be made.
    pub reconnects: u64,
    /// Of this process: messages of unknown kinds.
    pub unknown_messages: Option<u64>,
    /// Set if the source reads the changes of tables.
    pub tables: Option<TableHealth>,
}

/// What is wrong with the tables of a source.
#[derive(Debug, Clone)]
pub struct TableHealth {
    /// Tables whose updates and deletes fail because they are published.
    pub blocked: usize,
    /// Tables that an entry matches and that could be captured, but are not.
    pub unpublished: usize,
    /// Those that can't be captured.
    pub unsupported: usize,
    /// Why the relay is not ready.
    pub problems: Vec<Notice>,
}

/// A consumer in the log.
#[derive(Debug, Clone)]
pub struct LogConsumer {
    /// The consumer's name.
    pub name: String,
    /// The position of its checkpoint.
    pub place: String,
    /// Log beyond it; none where it can't be compared.
    pub lag_bytes: Option<u64>,
    /// Whether it must catch up from the table, because the slot is ahead of it.
    pub catches_up: bool,
    /// Set where each sink has its own slot.
    pub slot: Option<SinkSlot>,
}

impl LogConsumer {
    /// Returns its unfinished snapshots.
    pub fn snapshots(&self) -> &[Snapshot] {
        self.slot.as_ref().map_or(&[], |slot| &slot.snapshots)
    }
}

/// One sink's own slot. The fields mean what they do in [`LogStatus`].
#[derive(Debug, Clone)]
pub struct SinkSlot {
    /// The slot's name.
    pub name: String,
    /// Its state, in one word.
    pub state: &'static str,
    /// Log that is kept for it.
    pub retained_bytes: Option<u64>,
    /// Log that may still be written before it is lost.
    pub safe_bytes: Option<u64>,
    /// The sink's unfinished snapshots.
    pub snapshots: Vec<Snapshot>,
}

/// A snapshot of one table that is running or waiting.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// The schema and the table.
    pub table: String,
    /// Rows that were delivered.
    pub rows: u64,
    /// The server's estimate of all rows.
    pub estimated_rows: u64,
    /// Why it does not move.
    pub error: Option<String>,
}

/// Every word for a slot, in the order of its number in `/metrics`.
const STATES: &[&str] = &["active", "idle", "missing", "forming", "lost", "foreign"];

/// Returns the number of a slot's state. A higher one is worse.
pub fn rank_state(state: &str) -> usize {
    STATES.iter().position(|one| *one == state).unwrap_or(STATES.len())
}
