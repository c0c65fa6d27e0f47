//! Tracks which columns a filter's names stand for, across migrations.
//!
//! Invariant: a name in the filter refers to the same column, also after a rename, until that
//! column is dropped, the condition changes, or a person approves another column for the name.

use std::collections::{BTreeMap, BTreeSet};

use postrider_postgres_replication::pgoutput::Relation;
use serde::{Deserialize, Serialize};

use crate::catalog::ColumnInfo;

/// The server cuts a name to 63 bytes at a character boundary, which leaves at least this many.
const SHORTEST_CUT_NAME_BYTES: usize = 60;

/// The filter under which a consumer gets a table's rows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FilterState {
    pub(crate) condition: Option<String>,
    /// The columns that the condition may name.
    pub(crate) columns: Vec<BoundColumn>,
    /// Whether the log may have changes to which the publication has applied this condition.
    pub(crate) was_on_server: bool,
    /// Whether the publication had a row filter before the relay first saw this condition. The
    /// server's filter may have followed a column's rename, so the relay relies on it while this
    /// condition does not compile.
    pub(crate) is_adopted: bool,
    /// The earlier conditions, each with the LSN at which it was replaced. A change from before
    /// that LSN must meet them too, because it may precede a backfill that `condition` relies on.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) replaced: Vec<(u64, Self)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BoundColumn {
    /// The column's name in the condition.
    pub(crate) name: String,
    pub(crate) number: i16,
    /// Each name under which the relay has seen the column.
    names: BTreeSet<String>,
}

impl FilterState {
    /// Binds the condition's names to the table's columns. Returns whether a different set of rows
    /// may meet the filter now. A name gets its `approved` column, which may have another name by
    /// now.
    pub(crate) fn bind(
        &mut self,
        condition: Option<&str>,
        present: &[ColumnInfo],
        approved: &BTreeMap<String, i16>,
    ) -> bool {
        let former = self.columns.clone();
        let mut is_changed = self.condition.as_deref() != condition;
        if is_changed {
            let replaced = std::mem::take(&mut self.replaced);
            *self = Self { condition: condition.map(str::to_owned), replaced, ..Self::default() };
        }
        for (name, number) in approved {
            let Some(column) = present.iter().find(|it| it.number == *number) else { continue };
            let new = BoundColumn { name: name.clone(), ..BoundColumn::new(column) };
            match self.columns.iter_mut().find(|bound| bound.name == *name) {
                None => self.columns.push(new),
                Some(bound) if bound.number != *number => (*bound, is_changed) = (new, true),
                Some(_) => {}
            }
        }
        let is_named = |column: &&ColumnInfo| may_name(condition.unwrap_or(""), &column.name);
        for column in present.iter().filter(is_named) {
            match self.columns.iter_mut().find(|bound| bound.name == column.name) {
                None => self.columns.push(BoundColumn::new(column)),
                // The name's column was dropped, and another column has the name now.
                Some(bound) if bound.find(present).is_none() => {
                    *bound = BoundColumn::new(column);
                    is_changed = true;
                }
                Some(_) => {}
            }
        }
        // Older changes have a column's former names, so those outlast a new condition.
        let earlier = self.replaced.iter_mut().flat_map(|(_, filter)| &mut filter.columns);
        for bound in self.columns.iter_mut().chain(earlier) {
            let name = bound.find(present).map(|column| column.name.clone());
            let same = former.iter().filter(|one| one.number == bound.number);
            let names: Vec<_> = same.flat_map(|one| one.names.clone()).chain(name).collect();
            bound.names.extend(names);
        }
        self.was_on_server &= !is_changed;
        is_changed
    }

    /// Keeps the condition for the changes that have committed before the LSN `until`.
    pub(crate) fn keep_until(&mut self, until: u64) {
        self.replaced.push((until, Self { replaced: Vec::new(), ..self.clone() }));
    }

    /// Returns the name in the condition and the present name of each renamed column.
    pub(crate) fn list_renamed<'a>(&'a self, present: &'a [ColumnInfo]) -> Vec<(&'a str, &'a str)> {
        let names = |bound: &'a BoundColumn| Some((&*bound.name, &*bound.find(present)?.name));
        self.columns.iter().filter_map(names).filter(|(old, new)| old != new).collect()
    }
}

impl BoundColumn {
    pub(crate) fn new(column: &ColumnInfo) -> Self {
        let names = BTreeSet::from([column.name.clone()]);
        Self { name: column.name.clone(), number: column.number, names }
    }

    pub(crate) fn find<'a>(&self, present: &'a [ColumnInfo]) -> Option<&'a ColumnInfo> {
        present.iter().find(|column| column.number == self.number)
    }

    /// Returns the column's index in `relation`, which may be older than `present`. Both are in the
    /// order of the columns' numbers. Returns `None` if the column is missing or its index is
    /// uncertain.
    pub(crate) fn locate(&self, relation: &Relation, present: &[ColumnInfo]) -> Option<usize> {
        let all: Vec<_> = present.iter().collect();
        let published: Vec<_> = present.iter().filter(|column| column.is_published).collect();
        // Usually the rows have the columns that the table has now.
        for columns in [&all, &published] {
            let logged = relation.columns.iter().map(|column| &column.name);
            if logged.eq(columns.iter().map(|column| &column.name)) {
                return columns.iter().position(|column| column.number == self.number);
            }
        }
        let below =
            Vec::from_iter(published.iter().copied().filter(|one| one.number < self.number));
        if let Some(index) = self.locate_by_name(relation, below.len()) {
            return Some(index);
        }
        let has_same_count = relation.columns.len() == published.len();
        if has_same_count { self.locate_by_place(relation, present, &below) } else { None }
    }

    /// Finds the one column of `relation` that has a name under which this column was seen.
    /// `count_below` columns with lower numbers still exist.
    fn locate_by_name(&self, relation: &Relation, count_below: usize) -> Option<usize> {
        let has_name = |index: &usize| self.names.contains(&relation.columns[*index].name);
        let mut indexes = Vec::from_iter((0..relation.columns.len()).filter(has_name));
        if indexes.len() > 1 {
            // Several columns have had one of these names. Only dropped columns can have shifted
            // this column's index, which limits the candidates.
            let number = usize::from(self.number.unsigned_abs());
            indexes.retain(|index| (count_below..number).contains(index));
        }
        if let [index] = indexes[..] { Some(index) } else { None }
    }

    /// Finds the column under a name that the relay never saw. It must directly follow the column
    /// with the previous number, have this column's type, and have no other column's name. `below`
    /// has the published columns with lower numbers.
    fn locate_by_place(
        &self,
        relation: &Relation,
        present: &[ColumnInfo],
        below: &[&ColumnInfo],
    ) -> Option<usize> {
        let index = below.len();
        let logged = relation.columns.get(index)?;
        let is_next = match below.last() {
            Some(last) => {
                last.number + 1 == self.number && relation.columns[index - 1].name == last.name
            }
            None => self.number == 1,
        };
        let has_free_name = present.iter().all(|one| one.name != logged.name);
        let has_type = self.find(present)?.type_id == logged.type_id;
        (is_next && has_free_name && has_type).then_some(index)
    }
}

/// Returns whether the SQL may name the column. It can return a false yes, but never a false no.
pub(crate) fn may_name(sql: &str, name: &str) -> bool {
    let sql = sql.to_lowercase();
    let word = name.to_lowercase().replace('"', "\"\"");
    let is_part = |c: char| c.is_ascii_alphabetic() || c == '_';
    let is_whole = |(at, _): (usize, char)| {
        let Some(rest) = sql[at..].strip_prefix(&word) else { return false };
        !sql[..at].ends_with(is_part)
            && (!rest.starts_with(is_part) || name.len() >= SHORTEST_CUT_NAME_BYTES)
    };
    sql.contains("u&\"") || sql.char_indices().any(is_whole)
}

#[cfg(test)]
mod tests {
    use postrider_postgres_replication::pgoutput::Column;

    use super::*;

    /// A word for each column; `-` is a dropped one.
    fn to_present(names: &str) -> Vec<ColumnInfo> {
        let columns = names.split(' ').zip(1..).filter(|(name, _)| *name != "-");
        let parse = |(name, number): (&str, i16)| {
            let column = serde_json::json!({"name": name, "number": number, "type_id": 23,
                "modifier": -1, "generated": "", "is_published": true,
                "can_read": true, "is_not_null": false});
            serde_json::from_value(column).unwrap()
        };
        columns.map(parse).collect()
    }

    #[test]
    fn a_column_is_found_in_older_descriptions() {
        for (first, current, logged, expected) in [
            ("id a b", "id z b", "id z b", Some(1)),
            ("id a b", "id z b", "id a b", Some(1)),
            ("id a b", "id z b", "id y b", Some(1)),
            ("id z b", "id a b", "id z b", Some(1)),
            ("id a b", "id b a", "id a b", Some(1)),
            ("id a b", "id b a", "id b a", Some(1)),
            ("id a", "id old a c", "id old a", Some(1)),
            ("id x a", "id - a", "id x a", Some(2)),
            ("id a b", "id - b", "id a b", Some(1)),
            ("id a b", "id - b", "id b", None),
            ("id a b", "id - b a", "id a b", Some(1)),
            ("id - a", "id - a", "id z", None),
            ("id a b", "id a b", "id b", None),
        ] {
            let mut state = FilterState::default();
            state.bind(Some("a > 0"), &to_present(first), &BTreeMap::new());
            state.bind(Some("a > 0"), &to_present(current), &BTreeMap::new());
            let column =
                |name: &str| Column { name: name.into(), type_id: 23, modifier: -1, key: false };
            let relation = Relation {
                id: 1,
                namespace: "s".into(),
                name: "t".into(),
                replica_identity: b'f',
                columns: logged.split(' ').map(column).collect(),
            };
            let found = state.columns[0].locate(&relation, &to_present(current));
            assert_eq!(found, expected, "{first} / {current} / {logged}");
        }
    }

    #[test]
    fn each_spelling_of_a_name_counts() {
        for sql in ["N>0", "t.n>0", "\"n\" > 0", "U&\"\\006e\" > 0"] {
            assert!(may_name(sql, "n"), "{sql}");
        }
        assert!(may_name("\"a\"\"B\" > 0", "a\"B"));
        assert!(!may_name("a and not b", "n"));
    }
}
