//! Records the `[[source.table]]` rules under which one reader has encoded rows. When such a rule
//! is no longer allowed, the reader's events are recalled: the relay drops those that it has not
//! sent, and reads again from its checkpoint.
//!
//! Invariant: a rule is recorded before a row is encoded under it, and a recall is final.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use postrider_core::{Error, Result, lock};
use tokio::sync::watch;

use crate::codes;
use crate::config::TableConfigs;
use crate::rules::stored_rules::{StoredRules, TableNames};

/// A relay's own `[[source.table]]` rules and those that the last `init` or `reload` stored, at one
/// moment.
#[derive(Clone)]
pub(crate) struct RuleView {
    pub(crate) own: Arc<TableConfigs>,
    pub(crate) stored: Option<Arc<StoredRules>>,
    /// Whether `own` equals the `[[source.table]]` rules that the last `init` or `reload` stored,
    /// or nothing is stored.
    pub(crate) is_current: bool,
}

/// One table, and the `[[source.table]]` rules under which a stream sends it.
pub(crate) struct EntryUse {
    pub(crate) rules: Arc<TableConfigs>,
    pub(crate) names: TableNames,
    pub(crate) key: Vec<String>,
}

impl EntryUse {
    fn has_entry_of(&self, rules: &Arc<TableConfigs>) -> bool {
        Arc::ptr_eq(&self.rules, rules) || self.names.find(&self.rules) == self.names.find(rules)
    }
}

impl RuleView {
    /// Fails if the `[[source.table]]` rule in use would send more of its table than the rules that
    /// the last `init` or `reload` stored.
    pub(crate) fn check(&self, used: &EntryUse) -> Result<()> {
        let is_stored = self.is_current && Arc::ptr_eq(&used.rules, &self.own);
        let stored = if is_stored { None } else { self.stored.as_ref() };
        let excess = stored.and_then(|all| all.find_excess(&used.rules, &used.names, &used.key));
        let Some(excess) = excess else { return Ok(()) };
        Err(Error::permanent(format!(
            "this relay's entry for table {:?} would send {excess}, which the last init or reload \
             does not allow; the relay waits, and nothing is lost",
            used.names.own[0]
        ))
        .with_remedy(
            "give it the right file and run postrider reload, or run postrider init with its file",
        )
        .with_code(codes::TABLES_STORED))
    }
}

#[derive(Default)]
pub(crate) struct Guard {
    used: Mutex<HashMap<TableNames, EntryUse>>,
    /// Becomes true when the reader's unsent events must be dropped, because their
    /// `[[source.table]]` rule is outdated. A consumer that has promised to drop such events holds
    /// a receiver until it has done so.
    pub(crate) recall: watch::Sender<bool>,
}

impl Guard {
    pub(crate) fn record(&self, new: EntryUse) {
        let mut used = lock(&self.used);
        if used.get(&new.names).is_some_and(|old| !old.has_entry_of(&new.rules)) {
            self.recall.send_replace(true);
        }
        used.insert(new.names.clone(), new);
    }

    /// Makes the relay drop the reader's unsent events if a `[[source.table]]` rule in use was
    /// replaced, or sends more than the last `init` or `reload` allows.
    pub(crate) fn recall_if_outdated(&self, view: &RuleView) {
        let used = lock(&self.used);
        let is_outdated = |one: &EntryUse| !one.has_entry_of(&view.own) || view.check(one).is_err();
        if !self.is_recalled() && used.values().any(is_outdated) {
            self.recall.send_replace(true);
        }
    }

    pub(crate) fn is_recalled(&self) -> bool {
        *self.recall.borrow()
    }

    /// Waits until the reader's unsent events must be dropped, because their `[[source.table]]`
    /// rule is outdated. Cancel-safe.
    pub(crate) async fn wait_for_recall(&self) {
        let _ = self.recall.subscribe().wait_for(|is_recalled| *is_recalled).await;
    }
}
