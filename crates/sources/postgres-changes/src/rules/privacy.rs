//! Compares how much of a table two `[[source.table]]` rules send.
//!
//! Invariant: if two rules have different filters, each counts as sending more than the other.

use crate::config::TableConfig;

/// What a consumer gets of a column, from the least to the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Exposure {
    Hidden,
    Hashed,
    Shown,
}

impl TableConfig {
    /// Returns whether `columns` and `hide` allow the column. A key column is sent regardless.
    pub(crate) fn has_column(&self, name: &String) -> bool {
        (self.columns.is_empty() || self.columns.contains(name)) && !self.hide.contains(name)
    }

    /// Returns whether the `[[source.table]]` rule keeps any column or row from the consumers.
    pub(crate) fn is_protective(&self) -> bool {
        self.filter.is_some() || self.list_named().next().is_some()
    }

    /// Returns each column in `hide`, `hash` and `columns`, paired with the name of its list.
    pub(crate) fn list_named(&self) -> impl Iterator<Item = (&'static str, &String)> {
        let lists = [("hide", &self.hide), ("hash", &self.hash), ("columns", &self.columns)];
        lists.into_iter().flat_map(|(list, names)| names.iter().map(move |name| (list, name)))
    }

    /// Returns whether the column is in `hide` or `hash`.
    pub(crate) fn is_protected(&self, column: &String) -> bool {
        self.hide.contains(column) || self.hash.contains(column)
    }

    fn find_exposure(&self, column: &String, key: &[String]) -> Exposure {
        let is_key = key.contains(column) || self.key.contains(column);
        if !is_key && !self.has_column(column) {
            Exposure::Hidden
        } else if self.is_protected(column) {
            Exposure::Hashed
        } else {
            Exposure::Shown
        }
    }

    /// Describes something that this `[[source.table]]` rule could send and `other` would not.
    /// `key` is the table's key.
    pub(crate) fn find_excess(&self, other: &Self, key: &[String]) -> Option<String> {
        let mut named = other.list_named().chain(self.list_named()).map(|(_, name)| name);
        let is_laxer = |name: &String, key: &[String]| {
            self.find_exposure(name, key) > other.find_exposure(name, key)
        };
        // A column in this `[[source.table]]` rule's `key` may not be a key column for `other`, so
        // compare it without the table's key.
        let as_key = self.key.iter().find(|name| is_laxer(name, &[]));
        if let Some(column) = as_key.or_else(|| named.find(|name| is_laxer(name, key))) {
            Some(format!("column {column:?}"))
        } else if self.columns.is_empty() && !other.columns.is_empty() {
            Some("columns that are not in `columns`".to_owned())
        } else {
            let is_other = other.filter.is_some() && self.filter != other.filter;
            is_other.then(|| "rows that do not meet the `filter`".to_owned())
        }
    }

    /// Describes what this `[[source.table]]` rule sends of a table, although a `later` rule for
    /// that table would not. Columns are not reported if this rule has its own `columns`, nor rows
    /// if it has its own `filter`, because the difference is then deliberate.
    pub(crate) fn find_overruled(
        &self,
        later: &Self,
        columns: &[String],
        key: &[String],
    ) -> Option<String> {
        let is_exposed = |column: &&String| {
            self.columns.is_empty()
                && self.find_exposure(column, key) == Exposure::Shown
                && later.find_exposure(column, key) != Exposure::Shown
        };
        if let Some(column) = columns.iter().find(is_exposed) {
            return Some(format!("column {column:?}"));
        }
        if self.filter.is_some() {
            return None;
        }
        // If a wildcard rule's filter names no column of this table, it was not meant for this
        // table.
        let filter = fold(later.filter.as_ref()?);
        let is_word = |c: char| c.is_alphanumeric() || c == '_';
        let is_used = |column: String| {
            filter.match_indices(&column).any(|(at, _)| {
                !filter[..at].ends_with(is_word)
                    && !filter[at + column.len()..].starts_with(is_word)
            })
        };
        let is_meant = !later.is_pattern() || columns.iter().map(|name| fold(name)).any(is_used);
        is_meant.then(|| "rows that do not meet the `filter`".to_owned())
    }
}

/// Removes what people get wrong in a name: the case, quotes, and spaces around it.
pub(crate) fn fold(name: &str) -> String {
    name.trim().replace(['"', '\'', '`'], "").to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn an_entry_is_laxer_if_it_sends_any_value_that_the_other_does_not() {
        let plain = || TableConfig::new("a.*");
        let hide = |name| plain().hide(texts(&[name]));
        let hash = |name| plain().hash(texts(&[name]));
        let only = |names| plain().columns(texts(names));
        for (own, other, is_laxer) in [
            (plain(), hide("x"), true),
            (hash("x"), hide("x"), true),
            (hash("y"), hash("x"), true),
            (hide("x"), only(&["y"]), true),
            (only(&["x", "y"]), only(&["y"]), true),
            (only(&["x"]), hash("x"), true),
            (only(&["x"]), only(&["x"]).hash(texts(&["id"])), true),
            (plain(), plain().filter("x"), true),
            (plain().filter("y"), plain().filter("x"), true),
            (only(&["y"]).key(texts(&["x"])), only(&["y"]), true),
            (only(&["y"]).key(texts(&["x"])), only(&["y"]).key(texts(&["x"])), false),
            (hide("x"), plain(), false),
            (hide("x"), hash("x"), false),
            (only(&["y"]), hash("x"), false),
            (only(&["y", "id"]), only(&["y"]), false),
            (plain().filter("x").topic("t"), plain().filter("x"), false),
        ] {
            let found = own.find_excess(&other, &texts(&["id"]));
            assert_eq!(found.is_some(), is_laxer, "{own:?} {other:?}");
        }
    }

    #[test]
    fn an_earlier_entry_overrules_a_later_one_only_on_purpose() {
        let plain = || TableConfig::new("a.*");
        let hide = |name| plain().hide(texts(&[name]));
        for (first, later, is_refused) in [
            (plain(), hide("mail"), true),
            (plain(), plain().columns(texts(&["id"])), true),
            (plain(), plain().filter("\"MAIL\" <> ''"), true),
            (plain(), hide("card"), false),
            (plain(), plain().filter("email <> ''"), false),
            (plain().hash(texts(&["mail"])), hide("mail"), false),
            (plain().columns(texts(&["mail"])), hide("mail"), false),
            (plain().filter("true"), plain().filter("mail <> ''"), false),
        ] {
            let found = first.find_overruled(&later, &texts(&["id", "mail"]), &texts(&["id"]));
            assert_eq!(found.is_some(), is_refused, "{first:?} {later:?}");
        }
    }
}
