//! Works out which columns of an old row the log really has.
//!
//! The log marks a partition's old row as full or not by the partitioned table's replica identity,
//! but fills it by the partition's own identity. The log describes each partition before its first
//! change, and does not say which partition a later change belongs to.
//!
//! Invariant: after [`PartitionIdentities::follow`], a null in a full old row is SQL's NULL.

use std::collections::{HashMap, HashSet};

use postrider_postgres_replication::Value;
use postrider_postgres_replication::pgoutput::{Message, OldRow, Relation};

/// Returns whether `value`, a column of `old`, is the row's real old value. An index that is a
/// replica identity has no NULLs, so in an old row that is not full, each null stands for an
/// unknown value.
pub(crate) fn is_known(old: &OldRow, value: Value<'_>) -> bool {
    old.is_full || value != Value::Null
}

/// A partition's replica identity.
#[derive(PartialEq, Eq, Hash)]
enum Identity {
    Full,
    /// For each column of the partitioned table, whether an old row has it.
    Index(Vec<bool>),
}

impl Identity {
    fn new(root: &Relation, partition: &Relation) -> Self {
        if partition.replica_identity == b'f' {
            return Self::Full;
        }
        // Columns are matched by name, with the root's flag as a fallback. With a column list, the
        // server describes a partition that has another column order with the wrong columns.
        Self::Index(Vec::from_iter(root.columns.iter().map(|column| {
            partition.columns.iter().find(|own| own.name == column.name).unwrap_or(column).key
        })))
    }

    fn is_index_of(&self, old: &OldRow) -> bool {
        let has_values = old.values.values().map(|value| value != Value::Null);
        matches!(self, Self::Index(columns) if has_values.eq(columns.iter().copied()))
    }
}

/// The replica identities of partitions, as of the stream's position.
#[derive(Default)]
pub(super) struct PartitionIdentities {
    /// The `Relation` messages that the log has sent since the last change.
    descriptions: Vec<Relation>,
    /// For each partitioned table, the partitions that have each identity.
    roots: HashMap<u32, HashMap<Identity, HashSet<u32>>>,
}

impl PartitionIdentities {
    /// Returns whether the log has an old row for each update that changes the column at `index`.
    pub(super) fn is_in_identity(&self, table: &Relation, index: usize) -> bool {
        // A partition with another number of columns is described again before its next change.
        let has_column = |identity: &Identity| match identity {
            Identity::Index(columns) if columns.len() == table.columns.len() => columns[index],
            Identity::Index(_) | Identity::Full => true,
        };
        let own = || table.columns[index].key;
        self.roots.get(&table.id).map_or_else(own, |all| all.keys().all(has_column))
    }

    /// Records a `Relation` message, or corrects whether a change's old row is marked as full. For
    /// a change that follows a partition's `Relation` message, returns the table's id and that
    /// partition. Call it for every message.
    pub(super) fn follow(&mut self, message: &mut Message) -> Option<(u32, Relation)> {
        let (id, old) = match message {
            Message::Relation { relation, .. } => {
                self.descriptions.push(relation.clone());
                return None;
            }
            Message::Truncate { .. } => {
                self.descriptions.clear();
                return None;
            }
            Message::Insert { relation, .. } => (*relation, None),
            Message::Update { relation, old, .. } => (*relation, old.as_mut()),
            Message::Delete { relation, old, .. } => (*relation, Some(old)),
            _ => return None,
        };
        // Before a partition's first change, the log describes its root and then the partition.
        let mut written = None;
        if let [.., root, partition] = &self.descriptions[..]
            && root.id == id
            && partition.id != id
        {
            let identities = self.roots.entry(id).or_default();
            identities.retain(|_, ids| {
                ids.remove(&partition.id);
                !ids.is_empty()
            });
            identities.entry(Identity::new(root, partition)).or_default().insert(partition.id);
            written = Some((id, partition.clone()));
        }
        self.descriptions.clear();
        if let Some(old) = old
            && let Some(identities) = self.roots.get(&id)
        {
            // The row is full only if some partition's identity is, and no index could have given
            // exactly these values.
            old.is_full = identities.contains_key(&Identity::Full)
                && !identities.keys().any(|identity| identity.is_index_of(old));
        }
        written
    }
}
