//! Which entry of the settings applies to a table of the stream.
//!
//! What lives here: the names and parents under which a table is known. What does not: the choice
//! among the entries (`matching.rs`).
//! Invariant: a table keeps the entries of its first name, of its name at the last `init` or
//! `reload`, and of every parent that it has had.

use std::borrow::Cow;
use std::collections::HashMap;

use postrider_core::Result;

use super::Stream;
use crate::catalog::PublishedTable;
use crate::catalog::history::{self, TableHistory};
use crate::config::TableConfig;
use crate::shared::lock;

impl Stream<'_> {
    /// `names` are the table's own, and that of the partitioned table that it belongs to.
    pub(super) fn find_rule(
        &self,
        id: u32,
        names: [&str; 2],
        history: &TableHistory,
    ) -> Option<Cow<'_, TableConfig>> {
        let names = self.describe_use(id, names, history).names;
        names.find_unless_excluded(&self.rules, &self.shared.exclude())
    }

    /// Returns the name under which the last `init` or `reload` found the table protected.
    pub(super) fn find_protected_name(&self, id: u32) -> String {
        let book = lock(&self.shared.book);
        let stored = book.view.as_ref().and_then(|view| view.stored.as_ref());
        stored.map_or("", |stored| stored.find_protected_name(self.system.system, id)).to_owned()
    }

    /// A change can arrive before the next look at the catalog has found its table.
    pub(super) async fn find_history(&self, id: u32) -> Result<TableHistory> {
        match self.histories.get(&id) {
            Some(history) => Ok(history.clone()),
            None => self.load_history(id).await,
        }
    }

    pub(super) async fn load_history(&self, id: u32) -> Result<TableHistory> {
        Ok(self.load_histories(&[id]).await?.remove(&id).unwrap_or_default())
    }

    async fn load_histories(&self, ids: &[u32]) -> Result<HashMap<u32, TableHistory>> {
        let store = &self.shared.store;
        history::read(store.connections(), Some(store.names()), ids).await
    }

    /// Takes up and stores the parents that published tables have got.
    pub(super) async fn read_histories(&mut self, members: &[PublishedTable]) -> Result<()> {
        let ids: Vec<u32> = members.iter().map(|member| member.id).collect();
        let histories = self.load_histories(&ids).await?;
        let store = &self.shared.store;
        for (id, history) in &histories {
            if history.has_new_parent {
                let sql = history.format_parents(store.names(), &id.to_string());
                store.connections().query("store a table's parents", &sql, &[]).await?;
            }
            if self.histories.get(id).is_some_and(|known| {
                known.parents != history.parents || known.past.names != history.past.names
            }) {
                self.snapshots.discard_chunk(*id);
                self.described.entry(*id).and_modify(|described| {
                    (described.table, described.is_schema_sent) = (None, false);
                });
            }
        }
        if self.histories.is_empty() && !histories.is_empty()
            || self.histories.keys().any(|id| !histories.contains_key(id))
        {
            history::prune(store.connections(), store.names()).await?;
        }
        self.histories = histories;
        Ok(())
    }

    /// Spares a snapshot if `init` has only moved a column list or a filter to or from the server.
    pub(super) fn carry_membership(&mut self, id: u32, membership: &str) {
        let former = self.histories.get(&id).and_then(|one| one.find_former_membership(membership));
        if let Some(former) = former.filter(|former| former != membership)
            && let Some(state) = self.states.get_mut(&id)
            && state.membership == Some(former)
        {
            state.membership = Some(membership.to_owned());
            self.save(id);
        }
    }
}
