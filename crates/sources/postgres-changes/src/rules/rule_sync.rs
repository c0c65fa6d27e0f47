//! Compares a relay's own `[[source.table]]` rules with those that the last `init` or `reload`
//! stored in the database, and stores new ones.
//!
//! Invariant: only `init` and a reload store rules. A start never does, so an old configuration
//! file can't loosen them.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::store::Advice;
use postrider_core::{Result, lock};
use tokio::time::{Instant, sleep};

use crate::codes;
use crate::config::TableConfigs;
use crate::publication::held_back;
use crate::rules::approval::{opening, withdraw_approvals};
use crate::rules::guard::RuleView;
use crate::rules::matching::check_partitions;
use crate::rules::past;
use crate::rules::stored_rules::{self, StoredRules, describe_rules};
use crate::shared::{Progress, RuleContext, SharedState};

/// How often the `[[source.table]]` rules of the last `init` or `reload` are read from the database
/// while a stream is blocked by its sink.
const WATCH_EVERY: Duration = Duration::from_secs(1);

impl SharedState {
    /// Stores the `[[source.table]]` rules that were set since the last call, and reads the rules
    /// in the database. Relays then drop the unsent events that those rules don't allow. It usually
    /// costs one small query.
    pub(crate) async fn sync_rules(&self) -> Result<RuleView> {
        self.store_pending_rules().await?;
        let known = self.stored_rules();
        let stored =
            stored_rules::load(self.store.connections(), self.store.names(), known).await?;
        lock(&self.sync_state).read_at = Some(Instant::now());
        Ok(self.check_readers(stored))
    }

    /// Compares the relay's rules with `stored`, and warns once if they differ. Each reader whose
    /// rule is no longer allowed then drops its unsent events.
    fn check_readers(&self, stored: Option<Arc<StoredRules>>) -> RuleView {
        let own = self.rules();
        let readers = self.list_readers();
        let mut sync_state = lock(&self.sync_state);
        // This runs for each batch of events, so the last comparison is reused if neither side is
        // a new `Arc`.
        let address = |stored: &Option<Arc<StoredRules>>| stored.as_ref().map(Arc::as_ptr);
        let same = sync_state.view.take().filter(|view| {
            Arc::ptr_eq(&view.own, &own) && address(&view.stored) == address(&stored)
        });
        let view = same.unwrap_or_else(|| {
            let rules = describe_rules(&own, &self.exclude(), self.config.strict);
            let is_current = stored.as_ref().is_none_or(|stored| stored.rules == rules);
            RuleView { own, stored, is_current }
        });
        let is_different = !view.is_current && !sync_state.is_pending && !readers.is_empty();
        if is_different && !sync_state.is_difference_logged {
            tracing::warn!(
                event = "changes_entries_differ",
                code = codes::TABLES_STORED.id,
                "this relay's [[source.table]] entries are not those of the last init or reload; \
                 give it the right file, and run postrider reload"
            );
        }
        sync_state.is_difference_logged = is_different;
        sync_state.view = Some(view.clone());
        drop(sync_state);
        readers.iter().for_each(|reader| reader.guard.recall_if_outdated(&view));
        view
    }

    /// Returns whether `rules` protect anything, or those of the last `init` or `reload` did.
    pub(crate) fn needs_approval(&self, rules: &TableConfigs) -> bool {
        self.with_rules(rules).protects() || self.stored_rules().is_some_and(|it| it.protects())
    }

    /// Returns the `[[source.table]]` rules of the last `init` or `reload`, as they were last read
    /// from the database.
    pub(crate) fn stored_rules(&self) -> Option<Arc<StoredRules>> {
        lock(&self.sync_state).view.as_ref().and_then(|view| view.stored.clone())
    }

    fn list_readers(&self) -> Vec<Arc<Progress>> {
        lock(&self.progress).values().cloned().collect()
    }

    /// Makes `tables` and `exclude` the relay's `[[source.table]]` rules. With `is_pending`, the
    /// next `sync_rules` stores them in the database.
    pub(crate) fn set_rules(
        &self,
        tables: Arc<TableConfigs>,
        exclude: Arc<[String]>,
        is_pending: bool,
    ) {
        let mut sync_state = lock(&self.sync_state);
        let mut own = lock(&self.rules);
        let former = std::mem::replace(&mut *lock(&self.exclude), exclude);
        // Readers take a new `Arc` for new rules, and build all their tables again.
        if *own != tables || former != self.exclude() {
            *own = tables;
        }
        sync_state.is_pending = is_pending;
        let stored = sync_state.view.as_ref().and_then(|view| view.stored.clone());
        drop((own, sync_state));
        self.check_readers(stored);
    }

    async fn store_pending_rules(&self) -> Result<()> {
        while lock(&self.sync_state).is_pending {
            let rules = self.rules();
            let statements = self.with_rules(&rules).plan_store(false).await?.join(";\n");
            past::record(&self.with_rules(&rules)).await?;
            opening::approve_published(&self.with_rules(&rules)).await?;
            held_back::refuse_release(&self.with_rules(&rules), |_| false).await?;
            withdraw_approvals(&self.with_rules(&rules)).await?;
            self.store.connections().run_batch("store the entries", statements).await?;
            self.record_stored(&rules);
        }
        Ok(())
    }

    /// Records that `rules` were checked and stored. Newer `[[source.table]]` rules may have been
    /// set meanwhile.
    pub(crate) fn record_stored(&self, rules: &Arc<TableConfigs>) {
        let mut sync_state = lock(&self.sync_state);
        sync_state.is_pending = !Arc::ptr_eq(rules, &self.rules());
        sync_state.checked = Some(Arc::clone(rules));
    }

    /// Checks, stores and applies new `[[source.table]]` rules. After an error the former rules
    /// stay in force.
    pub(crate) async fn replace_rules(
        &self,
        tables: TableConfigs,
        exclude: Arc<[String]>,
    ) -> Result<()> {
        self.config.check_tables(&tables, &exclude)?;
        let context = RuleContext { exclude: Arc::clone(&exclude), ..self.with_rules(&tables) };
        context.plan_store(false).await?;
        context.check_new_filters(&self.rules()).await?;
        let former = self.rules();
        let former_exclude = self.exclude();
        if exclude != former_exclude {
            check_partitions(&context).await?;
        }
        past::record(&context).await?;
        opening::approve_published(&context).await?;
        self.set_rules(Arc::new(tables), exclude, true);
        if let Err(error) = self.sync_rules().await {
            self.set_rules(former, former_exclude, false);
            return Err(error);
        }
        self.wait_for_recalls().await;
        Ok(())
    }

    /// Waits until each relay in this process has dropped the unsent events whose
    /// `[[source.table]]` rule is outdated.
    pub(crate) async fn wait_for_recalls(&self) {
        for reader in self.list_readers().iter().filter(|reader| reader.guard.is_recalled()) {
            reader.guard.recall.closed().await;
        }
    }

    /// Keeps reading the `[[source.table]]` rules of the last `init` or `reload` while the stream
    /// can't, because it waits for its sink.
    pub(crate) async fn watch_rules(self: Arc<Self>) {
        loop {
            sleep(WATCH_EVERY).await;
            if lock(&self.sync_state).read_at.is_none_or(|at| at.elapsed() >= WATCH_EVERY) {
                // The error is ignored, because the stream gets the same error and reports it.
                let _ = self.sync_rules().await;
            }
        }
    }

    /// Adds advice about `[[source.table]]` rules that have no effect, and about a difference from
    /// the rules of the last `init` or `reload`.
    pub(crate) async fn advise_on_rules(&self, advice: &mut Advice) -> Result<()> {
        let view = self.sync_rules().await?;
        if !view.is_current {
            advice.attention.push(
                codes::TABLES_STORED
                    .notice(
                        "the [[source.table]] entries of this file are not those of the last init \
                         or reload",
                    )
                    .with_remedy(
                        "if this file is the right one, run postrider init and postrider reload",
                    ),
            );
        }
        let stored = view.stored.as_deref();
        let checked = self.with_rules(&view.own).check_rules(stored, &[].into()).await?;
        advice.weaker.extend(checked.warnings);
        Ok(())
    }
}
