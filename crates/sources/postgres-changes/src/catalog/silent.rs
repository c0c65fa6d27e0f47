//! Compares a table's metadata at two polls to find silent changes, which alter values without
//! writing rows to the log.
//!
//! Invariant: if the metadata can't show whether values were altered, a silent change is reported.

use std::collections::BTreeMap;

use tokio_postgres::types::Type;

use crate::catalog::metadata::{
    ColumnMetadata, Content, FileMetadata, TableMetadata, TypeMetadata,
};

/// A change that altered a table's values without writing rows to the log.
pub(crate) struct SilentChange {
    /// What happened, as a phrase for messages.
    pub(crate) cause: String,
    pub(crate) kind: SilentKind,
    /// Whether rows may have other keys now.
    pub(crate) alters_key: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SilentKind {
    /// A column is new or has another type, so the log's description of the table shows the change.
    Column,
    /// All partitions have new files. The log may yet show that the whole table was truncated.
    AllFiles,
    /// Rows are gone, and all others are as they were.
    Removal,
    Other,
}

/// How the schema that a consumer sees has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SchemaChange {
    /// Columns are new, or have other types. If that has altered values, it is a silent change too.
    Widened,
    /// The name or the key is another, or a column was renamed or dropped.
    Reshaped,
}

/// One table's metadata at two catalog polls, and what else is needed to compare them.
pub(crate) struct Comparison<'a> {
    pub(crate) id: u32,
    pub(crate) old: &'a TableMetadata,
    pub(crate) new: &'a TableMetadata,
    /// The columns that are neither sent nor filtered by. A change to them can't make the
    /// consumer's copy of the table wrong.
    pub(crate) unsent: Vec<String>,
    /// The columns of the events' key.
    pub(crate) key: Vec<String>,
    /// Whether the log has shown a truncate of the whole table between the two polls.
    pub(crate) was_truncated: bool,
    /// What a search of the first pages has found in each data file, by the `oid` of its table or
    /// partition.
    pub(crate) contents: BTreeMap<u32, Content>,
}

impl Comparison<'_> {
    /// Returns how the table's name, key and columns differ, if they do.
    pub(crate) fn compare_schemas(&self) -> Option<SchemaChange> {
        let list = |table: &TableMetadata| {
            let sent = table.columns.iter().filter(|(_, column)| self.is_sent(column));
            Vec::from_iter(sent.map(|(at, it)| ((*at, it.name.clone()), (it.type_id, it.modifier))))
        };
        let (old, new) = (list(self.old), list(self.new));
        let kept = new.iter().filter(|((number, _), _)| self.old.columns.contains_key(number));
        if self.old.name != self.new.name
            || self.old.key != self.new.key
            || !old.iter().map(|it| &it.0).eq(kept.map(|it| &it.0))
        {
            return Some(SchemaChange::Reshaped);
        }
        (old != new).then_some(SchemaChange::Widened)
    }

    /// Returns the silent changes of the columns, and then those of the partitions.
    pub(crate) fn list_changes(&self) -> Vec<SilentChange> {
        let columns = self.new.columns.iter().filter(|(_, column)| self.is_sent(column));
        let mut changes: Vec<_> = columns
            .filter_map(|(number, new)| self.compare_column(self.old.columns.get(number), new))
            .collect();
        // A rewrite of a column replaces all files.
        let are_files_explained = !changes.is_empty();
        changes.extend(describe_partitions(&self.list_attached(), "attached", SilentKind::Other));
        let gone = self.old.files.iter().filter(|(id, _)| !self.new.files.contains_key(id));
        let gone = Vec::from_iter(gone.map(|(_, file)| &*file.name));
        changes.extend(describe_partitions(&gone, "detached or dropped", SilentKind::Removal));
        // A truncate of the whole table replaces all files too, and the log has an event for it.
        let kind = if self.has_only_new_files() { SilentKind::AllFiles } else { SilentKind::Other };
        let is_logged_truncate = kind == SilentKind::AllFiles && self.was_truncated;
        if !are_files_explained && !is_logged_truncate {
            changes.extend(describe_partitions(
                &self.list_emptied(),
                "truncated or rewritten",
                kind,
            ));
        }
        changes
    }

    fn is_sent(&self, column: &ColumnMetadata) -> bool {
        !self.unsent.contains(&column.name)
    }

    fn has_content(&self, id: u32, content: Content) -> bool {
        self.contents.get(&id) == Some(&content)
    }

    /// Returns the old and new metadata of each table or partition that has a file at both polls.
    fn list_kept(&self) -> impl Iterator<Item = (u32, &FileMetadata, &FileMetadata)> {
        let files = self.new.files.iter().filter(|(_, new)| new.node != 0);
        files.filter_map(|(id, new)| Some((*id, self.old.files.get(id)?, new)))
    }

    /// Returns the tables whose file was replaced, unless the new file has a row from before the
    /// last catalog poll. `VACUUM FULL` and `CLUSTER` make a new file too, but keep the rows as
    /// they are.
    fn list_replaced(&self) -> impl Iterator<Item = (u32, &FileMetadata, &FileMetadata)> {
        self.list_kept().filter(|(id, old, new)| {
            old.node != new.node && !self.has_content(*id, Content::OldRow)
        })
    }

    fn are_all_replaced(&self) -> bool {
        let count = self.list_replaced().count();
        count > 0 && count == self.list_kept().count()
    }

    /// Returns whether one transaction has given every partition a new file.
    fn has_only_new_files(&self) -> bool {
        let first = self.list_kept().next().map(|(.., new)| new.version);
        self.list_kept().all(|(_, old, new)| old.node != new.node && Some(new.version) == first)
    }

    /// Returns the partitions that may have brought rows with them: those that were detached and
    /// attached again, and new ones that began as tables of their own and may have rows.
    fn list_attached(&self) -> Vec<&str> {
        let attached = self.new.files.iter().filter(|(id, new)| match self.old.files.get(id) {
            Some(old) => old.attached_by.zip(new.attached_by).is_some_and(|(old, new)| old != new),
            None => {
                !new.began_as_partition
                    && (new.node == 0 || !self.has_content(**id, Content::Empty))
            }
        });
        attached.map(|(_, file)| &*file.name).collect()
    }

    /// Returns the partitions that may have been truncated. The table itself is left out, because
    /// the log has its truncates.
    fn list_emptied(&self) -> Vec<&str> {
        let partitions = self.list_replaced().filter(|(id, ..)| *id != self.id);
        let emptied = partitions.filter(|(_, old, new)| old.has_rows || !new.has_all_rows);
        emptied.map(|(.., new)| &*new.name).collect()
    }

    /// Compares a column with the column of the same number at the last poll, if there was one.
    fn compare_column(
        &self,
        old: Option<&ColumnMetadata>,
        new: &ColumnMetadata,
    ) -> Option<SilentChange> {
        let name = &new.name;
        let alters_key = self.key.contains(name) || self.new.key.contains(name);
        let mut files = self.new.files.iter().filter(|(_, file)| file.node != 0);
        // An empty table has no value that could have changed. A changed key column is still
        // reported: a row that was deleted under its new key remains in the consumer's copy of the
        // table under its old key.
        if !alters_key && files.all(|(id, _)| self.has_content(*id, Content::Empty)) {
            return None;
        }
        let is_same = |one: &ColumnMetadata| one.name == *name;
        if !old.is_some_and(is_same) && self.old.columns.values().any(is_same) {
            let cause = format!("column {name:?} was replaced by another of that name");
            return Some(SilentChange { cause, kind: SilentKind::Other, alters_key });
        }
        let Some(old) = old else {
            // `VACUUM FULL` writes a default into the rows, and the catalog then no longer shows
            // that the column was filled. So a new data file also means that old rows may have
            // values in the column.
            let is_filled =
                new.is_filled || self.list_kept().any(|(_, old, new)| old.node != new.node);
            let cause = format!("column {name:?} was added with values for the existing rows");
            return is_filled.then_some(SilentChange {
                cause,
                kind: SilentKind::Column,
                alters_key,
            });
        };
        let cause = self.find_alteration(old, new)?;
        let has_other_type = (old.type_id, old.modifier) != (new.type_id, new.modifier);
        let kind = if has_other_type { SilentKind::Column } else { SilentKind::Other };
        Some(SilentChange { cause, kind, alters_key })
    }

    /// Describes what has altered the values of a column that the table had at both polls.
    fn find_alteration(&self, old: &ColumnMetadata, new: &ColumnMetadata) -> Option<String> {
        let name = &new.name;
        let is_rewritten = old.version != new.version && self.are_all_replaced();
        // If its time zone is UTC, the server converts between these two types without a rewrite.
        let is_time = |id| id == Type::TIMESTAMP.oid() || id == Type::TIMESTAMPTZ.oid();
        let is_converted =
            old.type_id != new.type_id && is_time(old.type_id) && is_time(new.type_id);
        if is_rewritten || is_converted {
            return Some(format!("column {name:?} was rewritten"));
        }
        let pair = |id| self.old.types.get(id).zip(self.new.types.get(id));
        let mut types = new.types.iter().filter_map(pair);
        let change = types.find_map(|(old, new)| compare_type(old, new))?;
        Some(format!("{change}, which column {name:?} uses"))
    }
}

/// Describes what has happened to these partitions, if there are any.
fn describe_partitions(names: &[&str], what: &str, kind: SilentKind) -> Option<SilentChange> {
    let cause = match names {
        [] => return None,
        [name] => format!("partition {name} was {what}"),
        [name, ..] => format!("{} partitions were {what}, such as {name}", names.len()),
    };
    Some(SilentChange { cause, kind, alters_key: false })
}

/// Describes a change of a type that alters stored values. The text names no enum label, because a
/// label may be a value of a hashed column.
fn compare_type(old: &TypeMetadata, new: &TypeMetadata) -> Option<String> {
    // The server also rewrites a label's row when a new label needs room in the order. If the order
    // is the same, the label was renamed, even if it has its former text again.
    let is_renamed = old.labels.iter().any(|(id, old)| {
        new.labels.get(id).is_none_or(|new| {
            old.text != new.text || old.version != new.version && old.order == new.order
        })
    });
    if is_renamed {
        Some(format!("a label was renamed in type {}", new.name))
    } else {
        (old.attributes != new.attributes)
            .then(|| format!("an attribute was changed in type {}", new.name))
    }
}
