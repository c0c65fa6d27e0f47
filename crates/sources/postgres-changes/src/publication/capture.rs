//! Publishes new tables, and stores the names under which tables and columns are protected, while
//! the relay runs.
//!
//! Invariant: this task never takes a table out of capture, never waits for a lock, and never
//! publishes a table that needs a person's approval (see `held_back`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{DutyTurn, Error, ErrorKind, Result};
use postrider_postgres_session::{ReadCell, only_row};
use tokio::time::{Instant, sleep};

use crate::codes;
use crate::config::{SnapshotMode, TableConfigs};
use crate::publication::comparison::{Scope, Selection};
use crate::publication::matched::MatchedTable;
use crate::publication::{self, held_back};
use crate::rules::past;
use crate::shared::{RuleContext, SharedState};

/// How long a new table waits before it is published. In this time its migration can finish, and an
/// operator can run `init` with stricter `[[source.table]]` rules.
const MIN_TABLE_AGE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause is this many times as long as the last poll took, which matters with many tables.
const POLL_TIME_SHARE: u32 = 20;
/// The longest pause between two polls.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How often tables are checked although [`DIGEST`] is unchanged. The digest does not show
/// everything, for example a new right of the role.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Reads a digest that changes when a table appears, or gets another name, owner, parent, key or
/// publication, and when the columns of an excluded or protected table change. It reads each
/// catalog once, and takes no lock.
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

/// For each table that waits to be published, when it was first seen under its current name.
type FirstSeen = HashMap<(u32, String), Instant>;

struct TableWatch<'a> {
    shared: &'a SharedState,
    /// The tables for which `changes_table_not_published` has been logged, with its last text.
    reported_tables: &'a mut HashMap<String, String>,
    /// The catalog's digest and the `[[source.table]]` rules at the last check.
    last_inputs: Option<(String, Arc<TableConfigs>)>,
    /// When to check the tables even if `last_inputs` is unchanged.
    due_at: Instant,
    first_seen_at: FirstSeen,
}

/// Watches for new tables until the future is dropped. Of the readers of one source, one watches
/// and the others stand by.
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
        // The error is not reported here, because the readers get the same errors and report them.
        if watch.poll().await.is_err() {
            watch.last_inputs = None;
        }
        pause = (began.elapsed() * POLL_TIME_SHARE).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL);
    }
}

/// Checks, for a single run, that every new table is published.
///
/// # Errors
/// `Transient` while [`run`] has yet to publish one. `Permanent`, with the remedy, if only tables
/// are left that a person must publish.
pub(crate) async fn check_done(shared: &SharedState) -> Result<DutyTurn> {
    let rules = shared.rules();
    let context = shared.with_rules(&rules);
    let is_current = shared.sync_rules().await?.is_current;
    if is_current {
        past::record(&context).await?;
    }
    if !shared.config.capture_new_tables {
        return Ok(DutyTurn::Done);
    }
    let mut selection = context.select(Scope::Incomplete).await?;
    selection.matched.retain(MatchedTable::needs_publishing);
    selection.refused.retain(|table| table.lacks_identity);
    for table in selection.matched.iter().filter(|table| is_current && table.chosen.can_publish) {
        if held_back::find_reason(shared, table, &rules).is_none() {
            let name = table.info.name();
            return Err(Error::transient(format!("table {name:?} is too new, or is locked")));
        }
    }
    match selection.list_uncaptured(shared, &rules).pop() {
        Some(table) => Err(table.problem.to_error(ErrorKind::Permanent)),
        None => Ok(DutyTurn::Done),
    }
}

impl TableWatch<'_> {
    /// Checks the tables if the catalog or the rules have changed, or if a check is due.
    async fn poll(&mut self) -> Result<()> {
        let shared = self.shared;
        let rows = shared.store.query("look for new tables", DIGEST, &[]).await?;
        let rules = shared.rules();
        let inputs = Some((only_row(&rows)?.cell(0)?, Arc::clone(&rules)));
        if self.last_inputs == inputs && Instant::now() < self.due_at {
            return Ok(());
        }
        // A relay with an outdated configuration file must not decide what is published.
        if !shared.sync_rules().await?.is_current {
            return Ok(());
        }
        publication::check(shared).await?;
        self.last_inputs = inputs;
        self.due_at = Instant::now() + RETRY_AFTER;
        past::record(&shared.with_rules(&rules)).await?;
        if !shared.config.capture_new_tables {
            return Ok(());
        }
        let context = shared.with_rules(&rules);
        let mut selection = context.select(Scope::Incomplete).await?;
        let first_seen_at = std::mem::take(&mut self.first_seen_at);
        for table in selection.refused.iter().filter(|table| table.lacks_identity) {
            // A migration may add the key after the table. A refused table is known only by name.
            if self.is_old_enough((0, table.table.clone()), &first_seen_at) {
                let text = "the table is not published, so its changes are not sent";
                self.log_once(&table.table, &table.problem.to_string(), text);
            }
        }
        self.keep_publishable(&mut selection.matched, &rules, &first_seen_at);
        self.publish(&context, &selection).await
    }

    /// Keeps in `matched` the tables that the relay may publish now, and warns about those that
    /// only a person can publish.
    fn keep_publishable(
        &mut self,
        matched: &mut Vec<MatchedTable>,
        rules: &TableConfigs,
        first_seen_at: &FirstSeen,
    ) {
        for table in std::mem::take(matched) {
            // A published table that has got a key does not wait like a new table, because the log
            // lacks its deletes until it is published again.
            let is_new = table.info.publication.is_none();
            let key = (table.info.id, table.info.name());
            if !table.needs_publishing() || is_new && !self.is_old_enough(key, first_seen_at) {
                continue;
            }
            // A protection is checked first, because the remedy for a missing right is `init`,
            // which would publish the protected data.
            match held_back::find_reason(self.shared, &table, rules) {
                Some(reason) => self.log_held_back(&table.info.name(), &reason),
                None if table.chosen.can_publish => matched.push(table),
                None => self.log_refused(
                    &table.info.name(),
                    "the relay's role does not own the table and the publications",
                ),
            }
        }
    }

    /// Publishes each table in a transaction of its own. A locked table waits for the next poll.
    async fn publish(&mut self, context: &RuleContext<'_>, selection: &Selection) -> Result<()> {
        let script = context.build_script(selection).await?;
        for change in &script.changes {
            let table = selection.matched.iter().find(|table| table.info.id == change.id);
            let Some(table) = table.map(|table| table.info.name()) else { continue };
            match script.try_change(context.connections, change).await {
                Ok(true) => self.log_published(&table),
                Ok(false) => self.due_at = Instant::now(),
                Err(error) if error.is_retryable() => return Err(error),
                Err(error) => self.log_refused(&table, &error.chain()),
            }
        }
        Ok(())
    }

    /// Returns whether the table has waited long enough, and otherwise schedules a check for then.
    /// `first_seen_at` is from the last check, so a table that has gone since is forgotten.
    fn is_old_enough(&mut self, key: (u32, String), first_seen_at: &FirstSeen) -> bool {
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

    fn log_held_back(&mut self, table: &str, detail: &str) {
        let text = format!("the table {}; {}", held_back::PROBLEM, held_back::format_remedy(table));
        self.log_once(table, detail, &text);
    }

    fn log_refused(&mut self, table: &str, detail: &str) {
        let text = "the relay does not publish this table by itself; check its [[source.table]] \
                    for private data, then run postrider init as the table's owner";
        self.log_once(table, detail, text);
    }

    fn log_once(&mut self, table: &str, detail: &str, text: &str) {
        if self.reported_tables.insert(table.to_owned(), text.to_owned()).as_deref() != Some(text) {
            tracing::warn!(
                event = "changes_table_not_published",
                code = codes::TABLES_UNPUBLISHED.id,
                table,
                detail,
                "{text}"
            );
        }
    }
}
