//! Records the tables' past, and publishes new tables, while the relay runs.
//!
//! What lives here: noticing them, and when they are added. What does not: which tables the
//! settings match, and their statements (`publication.rs`).
//! Invariant: it never takes a table out of capture, never waits for a lock, and never publishes
//! what is held back for a person.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use postrider_core::Result;
use postrider_postgres_session::{ReadCell, only_row};
use tokio::time::{Instant, sleep};

use crate::codes;
use crate::config::{SnapshotMode, TableConfigs};
use crate::publication::{self, MatchedTable, PublicationSetup, Scope, held_back};
use crate::rules::past;
use crate::shared::SharedState;

/// A migration can finish in this time, and an operator's `init` with stricter rules come first.
const MIN_TABLE_AGE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// With many tables the look takes at most one part in so many of the time,
const POLL_TIME_SHARE: u32 = 20;
/// but comes at least this often.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// For what [`DIGEST`] does not show, such as a new right of the role.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Changes when a table appears, or gets another name, owner, parent, key or publication, and
/// when a column of a protected table does. It reads each catalog once, and takes no lock.
const DIGEST: &str = "SELECT concat_ws(' ',
    (SELECT sum(hashtext(concat_ws(' ', c.oid, c.relname, c.relnamespace, c.relowner, c.relnatts,
            c.relreplident, c.relpersistence, i.indexrelid, i.indisvalid)))
        FROM pg_class AS c
        LEFT JOIN pg_index AS i ON i.indrelid = c.oid AND (i.indisprimary OR i.indisreplident)
        WHERE c.relkind IN ('r', 'p') AND c.relpersistence <> 't'),
    (SELECT sum(hashtext(nspname::text)) FROM pg_namespace),
    (SELECT sum(inhrelid::bigint + inhparent::bigint) FROM pg_inherits),
    (SELECT sum(hashtext(attname || attnum::text)) FROM pg_attribute WHERE attrelid IN
        (SELECT relation FROM {schema}.change_setup WHERE kind = 'past')),
    (SELECT sum(oid::bigint) FROM pg_publication_rel))";

struct TableWatch<'a> {
    shared: &'a SharedState,
    /// What the log has said already.
    reported_tables: &'a mut HashSet<String>,
    /// The catalog and the entries at the last look.
    last_inputs: Option<(String, Arc<TableConfigs>)>,
    /// When to look even if those are the same.
    due_at: Instant,
    /// Since when each waiting table has had its name.
    first_seen_at: HashMap<(u32, String), Instant>,
}

/// Runs until it is dropped. Of the readers of one source, one watches and the others stand by.
pub(crate) async fn run(shared: Arc<SharedState>) {
    let mut reported_tables = shared.capture.lock().await;
    let mut watch = TableWatch {
        shared: &shared,
        reported_tables: &mut reported_tables,
        last_inputs: None,
        due_at: Instant::now(),
        first_seen_at: HashMap::new(),
    };
    let mut pause = POLL_INTERVAL;
    loop {
        sleep(pause).await;
        let began = Instant::now();
        // The readers meet the same failures of the database, and report them.
        if watch.poll().await.is_err() {
            watch.last_inputs = None;
        }
        pause = (began.elapsed() * POLL_TIME_SHARE).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL);
    }
}

impl TableWatch<'_> {
    async fn poll(&mut self) -> Result<()> {
        let shared = self.shared;
        let connections = shared.store.connections();
        let rows = connections
            .query("look for new tables", &shared.store.names().fill(DIGEST), &[])
            .await?;
        let rules = shared.rules();
        let inputs = Some((only_row(&rows)?.cell(0)?, Arc::clone(&rules)));
        if self.last_inputs == inputs && Instant::now() < self.due_at {
            return Ok(());
        }
        if !shared.has_current_rules().await? {
            return Ok(());
        }
        publication::check(shared).await?;
        self.last_inputs = inputs;
        self.due_at = Instant::now() + RETRY_AFTER;
        past::record(connections, shared.store.names(), &rules, &shared.exclude()).await?;
        if !shared.config.capture_new_tables {
            return Ok(());
        }
        let setup = PublicationSetup::new(shared);
        let mut selection = setup.select(&rules, Scope::Incomplete).await?;
        let first_seen_at = std::mem::take(&mut self.first_seen_at);
        for table in std::mem::take(&mut selection.matched) {
            // Until a table that has got a key is published anew, the log lacks its deletes.
            let is_new = table.info.publication.is_none();
            if !table.needs_publishing() || is_new && !self.is_old_enough(&table, &first_seen_at) {
                continue;
            }
            let reason = if table.chosen.can_publish {
                held_back::find_reason(shared, &table, &rules).await?
            } else {
                Some("the relay's role does not own the table and the publications".to_owned())
            };
            match reason {
                Some(reason) => self.log_refused(&table.info.name(), &reason),
                None => selection.matched.push(table),
            }
        }
        let script = setup.build_script(&selection).await?;
        for change in &script.changes {
            let table = selection.matched.iter().find(|table| table.info.id == change.id);
            let Some(table) = table.map(|table| table.info.name()) else { continue };
            match script.try_change(connections, change).await {
                Ok(true) => self.log_published(&table),
                Ok(false) => self.due_at = Instant::now(),
                Err(error) if error.is_retryable() => return Err(error),
                Err(error) => self.log_refused(&table, &error.chain()),
            }
        }
        Ok(())
    }

    fn is_old_enough(
        &mut self,
        table: &MatchedTable,
        first_seen_at: &HashMap<(u32, String), Instant>,
    ) -> bool {
        let key = (table.info.id, table.info.name());
        let since = first_seen_at.get(&key).copied().unwrap_or_else(Instant::now);
        self.first_seen_at.insert(key, since);
        if since.elapsed() < MIN_TABLE_AGE {
            self.due_at = self.due_at.min(since + MIN_TABLE_AGE);
            return false;
        }
        true
    }

    fn log_published(&mut self, table: &str) {
        self.reported_tables.remove(table);
        if self.shared.config.snapshot == SnapshotMode::Never {
            tracing::warn!(
                event = "changes_table_published_late",
                table,
                "published the table, but its earlier changes are not sent, because snapshot is \
                 \"never\"; run postrider snapshot to send its rows"
            );
        } else {
            tracing::info!(event = "changes_table_published", table, "published the table");
        }
    }

    fn log_refused(&mut self, table: &str, detail: &str) {
        if self.reported_tables.insert(table.to_owned()) {
            tracing::warn!(
                event = "changes_table_not_published",
                code = codes::TABLES_UNPUBLISHED.id,
                table,
                detail,
                "the relay does not publish this table by itself; check its [[source.table]], and \
                 run postrider init as the table's owner"
            );
        }
    }
}
