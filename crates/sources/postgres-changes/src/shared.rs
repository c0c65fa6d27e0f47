//! The state that readers, checkpoints and reports share.
//!
//! Invariant: a consumer has one `Progress` here, that of its newest reader.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use postrider_core::{ConsumerName, Result, lock};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::Connections;
use postrider_postgres_session::log::{LogMark, StallWatch, WalPosition};
use postrider_store_postgres::tables::{Database, Names};
use tokio::sync::watch;
use tokio::time::Instant;
use uuid::Uuid;

use crate::catalog::{self, TableInfo};
use crate::config::{ChangesConfig, TableConfigs};
use crate::rules::guard::{Guard, RuleView};
use crate::session::state::TableState;
use crate::values::type_cache::TypeCache;

pub(crate) struct SharedState {
    pub(crate) store: Database,
    pub(crate) config: ChangesConfig,
    /// The `[[source.table]]` rules in force. They replace the rules in `config`.
    pub(crate) rules: Mutex<Arc<TableConfigs>>,
    /// The `exclude` patterns in force. Right after they change, `rules` gets a new `Arc`, by which
    /// readers notice the change.
    pub(crate) exclude: Mutex<Arc<[String]>>,
    pub(crate) sync_state: Mutex<RuleSyncState>,
    pub(crate) progress: Mutex<HashMap<ConsumerName, Arc<Progress>>>,
    pub(crate) reconnects: AtomicU64,
    pub(crate) types: TypeCache,
    pub(crate) mark: LogMark,
    pub(crate) stalls: StallWatch,
    /// The lock of the task that publishes new tables. It holds the names of the tables for which
    /// that task has logged a warning, each with the last warning.
    pub(crate) capture: tokio::sync::Mutex<HashMap<String, String>>,
}

impl SharedState {
    /// Describes the tables as this source publishes them.
    pub(crate) async fn describe(&self, ids: &[u32]) -> Result<Vec<TableInfo>> {
        catalog::describe(self.store.connections(), ids, &self.config.list_publications()).await
    }

    pub(crate) fn exclude(&self) -> Arc<[String]> {
        Arc::clone(&lock(&self.exclude))
    }

    pub(crate) fn rules(&self) -> Arc<TableConfigs> {
        Arc::clone(&lock(&self.rules))
    }

    /// Combines `rules` with this source's settings and the `exclude` patterns in force.
    pub(crate) fn with_rules<'a>(&'a self, rules: &'a TableConfigs) -> RuleContext<'a> {
        RuleContext {
            connections: self.store.connections(),
            names: self.store.names(),
            config: &self.config,
            rules,
            exclude: self.exclude(),
        }
    }
}

/// `[[source.table]]` rules, with what is needed to check them against the database's tables and
/// to plan the publications. The rules need not be those in force.
pub(crate) struct RuleContext<'a> {
    pub(crate) connections: &'a Connections,
    pub(crate) names: &'a Names,
    pub(crate) config: &'a ChangesConfig,
    pub(crate) rules: &'a TableConfigs,
    pub(crate) exclude: Arc<[String]>,
}

impl RuleContext<'_> {
    /// Returns whether these rules send only what a person has approved.
    pub(crate) fn protects(&self) -> bool {
        self.config.protects(self.rules, &self.exclude)
    }
}

/// How the `[[source.table]]` rules in force compare with those that the last `init` or `reload`
/// stored. Its lock is taken before that of `rules`.
#[derive(Default)]
pub(crate) struct RuleSyncState {
    /// The result of the last comparison. `read_at` is when the stored `[[source.table]]` rules
    /// were last read.
    pub(crate) view: Option<RuleView>,
    pub(crate) read_at: Option<Instant>,
    /// Whether the `[[source.table]]` rules in force have yet to be stored.
    pub(crate) is_pending: bool,
    /// The last `[[source.table]]` rules that were found to fit the tables.
    pub(crate) checked: Option<Arc<TableConfigs>>,
    pub(crate) is_difference_logged: bool,
}

/// The state that a reader shares with the code that writes its consumer's checkpoints.
#[derive(Default)]
pub(crate) struct Progress {
    /// The queued state updates. Each is written with the first checkpoint beyond its position.
    pub(crate) updates: Mutex<VecDeque<(WalPosition, StateUpdate)>>,
    /// The position of the stored checkpoint.
    pub(crate) durable: watch::Sender<Option<WalPosition>>,
    pub(crate) guard: Guard,
    /// The mark of a single run, as it stood when the last complete catalog poll began.
    pub(crate) polled_mark: AtomicU64,
}

impl Progress {
    /// Returns whether a relay uses this reader, and has yet to store what the catalog showed at
    /// `mark`, such as a new table that needs a snapshot.
    pub(crate) fn is_catalog_behind(&self, mark: Lsn) -> bool {
        !self.guard.recall.is_closed()
            && (self.polled_mark.load(Ordering::Acquire) < mark.0
                || !lock(&self.updates).is_empty())
    }
}

/// A change of the stored state.
pub(crate) enum StateUpdate {
    /// Stores a table's state, or deletes it if the value is `None`.
    Table(u32, Option<Box<TableState>>),
    /// Deletes an operator's snapshot request, which has moved into `TableState::jobs`.
    RequestTaken(Uuid),
}
