//! Remembers, from one catalog poll to the next, what is needed to find silent changes: DDL that
//! alters a table's values without writing rows to the log.
//!
//! Invariant: nothing here is stored, so a new session starts from the tables' stored states.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use postrider_postgres_replication::Lsn;
use postrider_postgres_session::Connections;
use tokio::time::Instant;

use super::tracker::TableStates;
use crate::catalog::TableInfo;
use crate::catalog::sample::sample_files;
use crate::catalog::silent::{Comparison, SilentChange, SilentKind};

/// How often the transaction id `horizon` is stored. A row older than that id shows that
/// `VACUUM FULL` kept the table's rows, and an older id leaves fewer such rows to find.
const STORE_HORIZON_EVERY: Duration = Duration::from_secs(60);
/// If a table stays locked for this many catalog polls, its old and new metadata are compared
/// without a sample of its rows.
const MAX_POSTPONED_POLLS: u32 = 10;

/// Decides when a difference in a table's metadata means that its values were altered without rows
/// in the log.
#[derive(Default)]
pub(super) struct SilentChangeWatch {
    /// The tables' metadata reflects every transaction below this id. The id does not move while
    /// the comparison of any table is postponed.
    horizon: Option<u64>,
    horizon_stored_at: Option<Instant>,
    /// The tables that the next poll compares again. Each has the end of the log at the first
    /// attempt, and the number of failed attempts to sample its rows.
    postponed: HashMap<u32, (Lsn, u32)>,
}

impl SilentChangeWatch {
    /// Starts a catalog poll's comparison of the tables `ids`. The first call takes `horizon` from
    /// the tables' stored states.
    pub(super) fn begin_poll(&mut self, ids: &[u32], states: &TableStates) {
        let stored = || states.values().filter_map(|state| state.horizon).max();
        self.horizon = self.horizon.or_else(stored);
        self.postponed.retain(|id, _| ids.contains(id));
    }

    /// Returns what has altered the table's values without rows in the log, or `None` if the
    /// comparison is postponed. It is postponed while the table is locked, or while the log may yet
    /// show a truncate that explains its new files.
    pub(super) async fn find_changes(
        &mut self,
        comparison: &mut Comparison<'_>,
        end: Lsn,
        received_lsn: Lsn,
        connections: &Connections,
    ) -> Option<Vec<SilentChange>> {
        if comparison.list_changes().is_empty() {
            return Some(Vec::new());
        }
        let id = comparison.id;
        let files: Vec<u32> = comparison.new.files.keys().copied().collect();
        let sampled = sample_files(connections, id, &files, self.horizon).await;
        let (first_end, failures) = self.postponed.entry(id).or_insert((end, 0));
        match sampled {
            Ok(contents) => comparison.contents = contents,
            Err(error) if error.is_retryable() && *failures < MAX_POSTPONED_POLLS => {
                *failures += 1;
                return None;
            }
            // The table can't be sampled, for example for lack of a right, so the catalog alone
            // decides.
            Err(_) => {}
        }
        let changes = comparison.list_changes();
        let may_be_truncate = changes.iter().any(|change| change.kind == SilentKind::AllFiles);
        (!may_be_truncate || received_lsn >= *first_end).then_some(changes)
    }

    /// Returns whether no table's comparison is postponed.
    pub(super) fn is_complete(&self) -> bool {
        self.postponed.is_empty()
    }

    pub(super) fn finish_table(&mut self, id: u32) {
        self.postponed.remove(&id);
    }

    /// Records that the metadata reflects all transactions below the id `horizon`, unless a table's
    /// comparison is postponed. Returns whether that id should be stored.
    pub(super) fn advance_horizon(&mut self, horizon: u64, has_changes: bool) -> bool {
        if !self.is_complete() {
            return false;
        }
        self.horizon = Some(horizon);
        has_changes || self.horizon_stored_at.is_none_or(|at| at.elapsed() > STORE_HORIZON_EVERY)
    }

    pub(super) fn record_horizon_stored(&mut self) {
        self.horizon_stored_at = Some(Instant::now());
    }
}

/// Schema events for DDL that altered a table's values without writing rows to the log. Each event
/// waits until the stream has passed its change.
#[derive(Default)]
pub(super) struct SchemaEventQueue {
    /// For each table, the LSN at which its event is due, and the table's description.
    events: BTreeMap<u32, (Lsn, TableInfo)>,
    /// No event is due before this LSN.
    first_due: Option<Lsn>,
    /// When the latest event was queued, in the server's microseconds since 1970.
    queued_at_us: i64,
}

impl SchemaEventQueue {
    /// Returns the tables whose state asks for a schema event that is not queued yet.
    pub(super) fn list_missing(&self, states: &TableStates) -> Vec<u32> {
        let asking = states.iter().filter(|(_, state)| state.schema_event.is_some());
        asking.map(|(id, _)| *id).filter(|id| !self.events.contains_key(id)).collect()
    }

    pub(super) fn add(&mut self, tables: Vec<TableInfo>, due: Lsn, at_us: i64) {
        self.queued_at_us = at_us;
        self.events.extend(tables.into_iter().map(|info| (info.id, (due, info))));
        self.first_due.get_or_insert(due);
    }

    pub(super) fn remove(&mut self, id: u32) {
        self.events.remove(&id);
    }

    pub(super) fn is_due(&self, received_lsn: Lsn) -> bool {
        self.first_due.is_some_and(|due| received_lsn >= due)
    }

    /// Removes the events that are due. Returns their tables, and the time for the events.
    pub(super) fn take_due(&mut self, received_lsn: Lsn) -> (Vec<TableInfo>, i64) {
        let (due, waiting): (BTreeMap<_, _>, _) = std::mem::take(&mut self.events)
            .into_iter()
            .partition(|(_, (due, _))| received_lsn >= *due);
        self.events = waiting;
        self.first_due = self.events.values().map(|(due, _)| *due).min();
        (due.into_values().map(|(_, info)| info).collect(), self.queued_at_us)
    }
}
