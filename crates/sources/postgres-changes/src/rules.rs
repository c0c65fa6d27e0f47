//! Which entry of the settings applies to a table, and the checks of the settings.
//!
//! What lives here: patterns, operations, and default names. What does not: the settings themselves
//! (`config.rs`).
//! Invariant: the first entry that matches any of a table's names applies.

use postrider_core::{Error, Result, Topic};
use postrider_settings::Settings;
use postrider_source_postgres_wal::MAX_SLOT_NAME_BYTES;

use crate::config::{ChangesConfig, Envelope, PartitionName, TableConfig, TableConfigs};

/// Ends the name of the publication for tables whose updates and deletes are not published.
pub(crate) const INSERTS_SUFFIX: &str = "_inserts";
/// Leaves room in a slot's name for a part of the sink's name and a hash.
const MAX_SLOT_PREFIX_BYTES: usize = 40;
const OPERATIONS: [&str; 4] = ["insert", "update", "delete", "truncate"];

impl ChangesConfig {
    /// Refuses impossible settings without connecting.
    ///
    /// # Errors
    /// `Permanent`, starting with the key.
    pub fn check(&self, outbox: &str) -> Result<()> {
        self.clone().complete(outbox).map(drop)
    }

    /// Fills in the default names, and checks all settings.
    pub(crate) fn complete(mut self, outbox: &str) -> Result<Self> {
        self.check_ranges()?;
        if self.slot.is_empty() {
            self.slot = to_slot_name(&format!("postrider_{outbox}"));
            self.slot.truncate(MAX_SLOT_PREFIX_BYTES);
        }
        if self.slot.len() > MAX_SLOT_PREFIX_BYTES || self.slot != to_slot_name(&self.slot) {
            return Err(Error::permanent(format!(
                "slot: use up to {MAX_SLOT_PREFIX_BYTES} lower-case letters, digits and _"
            )));
        }
        if self.publication.is_empty() {
            self.publication = format!("postrider_{outbox}");
        }
        let longest = MAX_SLOT_NAME_BYTES - INSERTS_SUFFIX.len();
        if self.publication.len() > longest || self.publication.contains(char::is_control) {
            return Err(Error::permanent(format!(
                "publication: use a name of up to {longest} bytes, without control characters"
            )));
        }
        if let Some(Err(error)) = self.transaction_topic.as_deref().map(Topic::new) {
            return Err(Error::permanent(format!("transaction_topic: {error}")));
        }
        if self.table_events && self.envelope != Envelope::Native {
            return Err(Error::permanent(
                "table_events: not supported with Debezium's envelope or the flat one; remove \
                 table_events",
            ));
        }
        if let Some(problem) = self.find_ignored_mode() {
            return Err(Error::permanent(problem));
        }
        self.check_tables(&self.tables)?;
        check_exclude(&self.tables, &self.exclude)?;
        Ok(self)
    }

    pub(crate) fn check_tables(&self, tables: &TableConfigs) -> Result<()> {
        if tables.0.is_empty() {
            return Err(Error::permanent("table: add at least one [[source.table]] with a name"));
        }
        for (index, rule) in tables.0.iter().enumerate() {
            if let Some(problem) = rule.find_problem(self) {
                return Err(Error::permanent(format!("table[{index}].{problem}")));
            }
            // A partition that was detached or dropped no longer names its root.
            let is_protected =
                !(rule.hide.is_empty() && rule.hash.is_empty() && rule.columns.is_empty());
            let is_overlapped = tables.0[index + 1..].iter().any(TableConfig::is_pattern);
            if self.partition_name == PartitionName::Leaf && is_protected && is_overlapped {
                return Err(Error::permanent(format!(
                    "table[{index}].name: a later entry has a pattern as its name. With \
                     partition_name = \"leaf\", that entry could expose the hidden columns of a \
                     detached partition; use exact names in the entries after this one"
                )));
            }
        }
        Ok(())
    }

    /// Returns the publication of all operations, and that of inserts and truncates.
    pub(crate) fn list_publications(&self) -> [String; 2] {
        [self.publication.clone(), format!("{}{INSERTS_SUFFIX}", self.publication)]
    }
}

/// Replaces each character that a slot's name can't have.
pub(crate) fn to_slot_name(text: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '_' };
    text.chars().map(plain).collect()
}

/// Returns whether a name matches a pattern, in which `*` stands for any characters.
pub(crate) fn is_like(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let rest = parts.next().and_then(|first| name.strip_prefix(first));
    let Some(rest) = rest.filter(|_| !name.is_empty()) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    let rest = parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1));
    rest.is_some_and(|rest| rest.ends_with(last))
}

/// Refuses a pattern of `exclude` that can match nothing, or that cancels an entry.
pub(crate) fn check_exclude(tables: &TableConfigs, exclude: &[String]) -> Result<()> {
    for pattern in exclude {
        if !pattern.contains('.') {
            return Err(Error::permanent(format!(
                "exclude: {pattern:?} lacks the schema; write it as in \"public.orders\""
            )));
        }
        if let Some(index) = tables.0.iter().position(|rule| is_like(pattern, &rule.name)) {
            return Err(Error::permanent(format!(
                "table[{index}].name: {pattern:?} in `exclude` cancels this entry; remove one of \
                 the two"
            )));
        }
    }
    Ok(())
}

impl TableConfigs {
    /// Returns the entry for a table that is known under these names.
    pub(crate) fn find(&self, names: &[&str]) -> Option<&TableConfig> {
        self.0.iter().find(|rule| names.iter().any(|name| rule.is_match(name)))
    }
}

impl TableConfig {
    pub(crate) fn is_match(&self, name: &str) -> bool {
        is_like(&self.name, name)
    }

    pub(crate) fn is_pattern(&self) -> bool {
        self.name.contains('*')
    }

    pub(crate) fn has_operation(&self, word: &str) -> bool {
        self.operations.is_empty() || self.operations.iter().any(|given| given == word)
    }

    fn find_problem(&self, config: &ChangesConfig) -> Option<String> {
        let has_unknown = |template: &str, known: &[&str]| {
            let rest = known.iter().fold(template.to_owned(), |text, one| text.replace(one, ""));
            rest.contains(['{', '}']) || template.is_empty()
        };
        let unknown = self.operations.iter().find(|word| !OPERATIONS.contains(&word.as_str()));
        let text = if !self.name.contains('.') {
            "name: the schema is missing; write it as in \"public.orders\""
        } else if let Some(word) = unknown {
            &format!("operations: {word:?} is not an operation; use {}", OPERATIONS.join(", "))
        } else if !self.hash.is_empty() && config.hash_secret.is_none() {
            "hash: set hash_secret in [source]; without a secret, short values can be guessed"
        } else if self.find_deletes && !self.has_operation("delete") {
            "find_deletes: add \"delete\" to operations"
        } else if self.changed_only && config.envelope != Envelope::Native {
            "changed_only needs envelope = \"native\"; Debezium's consumers expect whole rows"
        } else if has_unknown(&self.topic, &["{schema}", "{table}"]) {
            "topic: only the placeholders {schema} and {table} are allowed"
        } else if has_unknown(&self.event_type, &["{schema}", "{table}", "{op}"]) {
            "type: only the placeholders {schema}, {table} and {op} are allowed"
        } else {
            return None;
        };
        Some(text.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_any_characters() {
        for (pattern, name, is_match) in [
            ("public.orders", "public.orders", true),
            ("public.orders", "public.orders2", false),
            ("public.*", "public.orders", true),
            ("public.*", "publics.orders", false),
            ("*.order_*_old", "shop.order_1_old", true),
            ("*.order_*_old", "shop.order_old", false),
            ("a.b*b", "a.b", false),
            ("*.*", "", false),
        ] {
            assert_eq!(TableConfig::new(pattern).is_match(name), is_match, "{pattern} {name}");
        }
    }

    #[test]
    fn impossible_entries_are_refused_with_their_place() {
        let table = || TableConfig::new("a.b");
        for (rule, words) in [
            (TableConfig::new("orders"), "the schema is missing"),
            (table().operations(vec!["upsert".into()]), "not an operation"),
            (table().hash(vec!["mail".into()]), "hash_secret"),
            (table().operations(vec!["insert".into()]).find_deletes(true), "find_deletes"),
            (table().topic("{op}"), "topic: only the"),
            (table().event_type("{key}"), "type: only the"),
        ] {
            let text = ChangesConfig::new(TableConfigs(vec![rule])).check("x").unwrap_err().chain();
            assert!(text.contains(words) && text.starts_with("table[0]."), "{text}");
        }
    }
}
