//! Keeps the log's latest description of each table (its `Relation` message), and what was built
//! from that description.
//!
//! Invariant: a new description drops everything that was built from the former one.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use postrider_core::{ConsumerName, Result};
use postrider_postgres_replication::Lsn;
use postrider_postgres_replication::pgoutput::Relation;
use postrider_postgres_session::log::Snapshot;
use tokio::time::Instant;

use super::filter::RowFilter;
use super::log::{Transaction, describe_stray_message, is_visible};
use super::old_rows::PartitionIdentities;
use crate::table::Table;

/// The transactions for which a table was built. Each limit that is set applies.
#[derive(Default)]
pub(super) struct Validity {
    /// They commit before this LSN.
    pub(super) until: Option<Lsn>,
    /// This snapshot sees them. One that it does not see may have altered a type.
    pub(super) snapshot: Option<Snapshot>,
    /// They are received before this time.
    pub(super) expires_at: Option<Instant>,
}

impl Validity {
    fn covers(&self, open: &Transaction) -> bool {
        self.until.is_none_or(|until| open.commit < until)
            && self.snapshot.as_ref().is_none_or(|snapshot| is_visible(snapshot, open.xid))
            && self.expires_at.is_none_or(|expires_at| open.received_at < expires_at)
    }
}

/// A table as the log last described it.
struct RelationState {
    relation: Relation,
    /// The table, which is built at its first change. The inner `None` means that no
    /// `[[source.table]]` rule matches.
    table: Option<Option<Arc<Table>>>,
    is_schema_sent: bool,
    /// The table is built again for any change that this does not cover.
    validity: Validity,
    /// The `[[source.table]]` rule's filter, which is compiled at the table's first change.
    filter: Option<Box<RowFilter>>,
}

/// The tables that the log has described in this session.
#[derive(Default)]
pub(super) struct Relations {
    by_id: HashMap<u32, RelationState>,
    pub(super) partitions: PartitionIdentities,
    /// The tables for which `changes_key_not_logged` has been logged.
    unlogged_keys: HashSet<u32>,
}

impl Relations {
    pub(super) fn insert(&mut self, relation: Relation) {
        let state = RelationState {
            relation,
            table: None,
            is_schema_sent: false,
            validity: Validity::default(),
            filter: None,
        };
        self.by_id.insert(state.relation.id, state);
    }

    pub(super) fn get(&self, id: u32) -> Result<&Relation> {
        Ok(&self.by_id.get(&id).ok_or_else(describe_stray_message)?.relation)
    }

    /// Returns `None` if the table must be built first, and `Some(None)` if no `[[source.table]]`
    /// rule matches it.
    pub(super) fn find_table(
        &self,
        id: u32,
        open: &Transaction,
    ) -> Result<Option<Option<Arc<Table>>>> {
        let state = self.by_id.get(&id).ok_or_else(describe_stray_message)?;
        Ok(if state.validity.covers(open) { state.table.clone() } else { None })
    }

    /// Keeps a table that was built anew. It may have other columns, so its schema is compared.
    pub(super) fn set_table(&mut self, id: u32, table: Option<Arc<Table>>, validity: Validity) {
        if let Some(state) = self.by_id.get_mut(&id) {
            (state.table, state.validity, state.is_schema_sent) = (Some(table), validity, false);
        }
    }

    /// Makes the table's next change build the table again.
    pub(super) fn invalidate_table(&mut self, id: u32) {
        self.by_id.entry(id).and_modify(|one| (one.table, one.filter) = (None, None));
    }

    /// Makes the next change of each table build that table again, and compare its schema.
    pub(super) fn invalidate_all(&mut self) {
        self.by_id.values_mut().for_each(|one| (one.table, one.is_schema_sent) = (None, false));
    }

    pub(super) fn is_schema_sent(&self, id: u32) -> bool {
        self.by_id.get(&id).is_some_and(|one| one.is_schema_sent)
    }

    pub(super) fn set_schema_sent(&mut self, id: u32, is_sent: bool) {
        self.by_id.entry(id).and_modify(|one| one.is_schema_sent = is_sent);
    }

    /// Returns whether the table is built and has no filter.
    pub(super) fn is_unfiltered(&self, id: u32) -> bool {
        let built = self.by_id.get(&id).and_then(|one| one.table.as_ref());
        built.is_some_and(|table| table.as_ref().is_some_and(|it| it.rule.filter.is_none()))
    }

    pub(super) fn take_filter(&mut self, id: u32) -> Option<Box<RowFilter>> {
        self.by_id.get_mut(&id)?.filter.take()
    }

    pub(super) fn keep_filter(&mut self, id: u32, filter: Box<RowFilter>) {
        self.by_id.entry(id).and_modify(|one| one.filter = Some(filter));
    }

    /// Warns once if the table's replica identity lacks a column of the key.
    pub(super) fn check_key_is_logged(&mut self, table: &Table, sink: &ConsumerName) {
        let Some(state) = self.by_id.get(&table.id) else { return };
        let mut key = table.columns.iter().enumerate().filter(|(_, column)| column.is_key);
        let is_logged = key.all(|(at, _)| self.partitions.is_in_identity(&state.relation, at));
        if !is_logged && self.unlogged_keys.insert(table.id) {
            tracing::warn!(
                event = "changes_key_not_logged",
                sink = %sink, table = table.schema.name,
                "the replica identity of the table or of a partition lacks a column of the key, so \
                 a changed key is not noticed and deletes become dead letters; run ALTER TABLE … \
                 REPLICA IDENTITY FULL on the table and its partitions"
            );
        }
    }
}
