//! Matches tables against the `[[source.table]]` rules, and checks the settings.
//!
//! Invariant: the first rule that matches any of a table's names applies.

pub(crate) mod approval;
pub(crate) mod entry_checks;
pub(crate) mod guard;
pub(crate) mod matching;
pub(crate) mod past;
pub(crate) mod privacy;
pub(crate) mod rule_sync;
pub(crate) mod stored_rules;

use std::collections::BTreeSet;

use postrider_core::{Error, Notice, Result, Topic};
use postrider_settings::Settings;
use postrider_source_postgres_wal::MAX_SLOT_NAME_BYTES;

use crate::codes;
use crate::config::{ChangesConfig, Envelope, PartitionName, TableConfig, TableConfigs};
use crate::table::row_key;

/// The suffix of the publication for tables whose updates and deletes are not published.
pub(crate) const INSERTS_SUFFIX: &str = "_inserts";
/// The longest slot prefix. It leaves room in a slot's name for part of the sink's name and a hash.
const MAX_SLOT_PREFIX_BYTES: usize = 40;
pub(crate) const OPERATIONS: [&str; 4] = ["insert", "update", "delete", "truncate"];

impl ChangesConfig {
    /// Refuses impossible settings without connecting.
    ///
    /// # Errors
    /// `Permanent`, with a message that starts with the setting's name.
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
            let text =
                format!("use up to {MAX_SLOT_PREFIX_BYTES} lower-case letters, digits and _");
            return Err(Error::for_setting("slot", text));
        }
        if self.publication.is_empty() {
            self.publication = format!("postrider_{outbox}");
        }
        let longest = MAX_SLOT_NAME_BYTES - INSERTS_SUFFIX.len();
        if self.publication.len() > longest || self.publication.contains(char::is_control) {
            let text = format!("use a name of up to {longest} bytes, without control characters");
            return Err(Error::for_setting("publication", text));
        }
        if let Some(Err(error)) = self.transaction_topic.as_deref().map(Topic::new) {
            return Err(Error::for_setting("transaction_topic", error.problem())
                .with_remedy(error.remedy().unwrap_or_default()));
        }
        if self.table_events && self.envelope != Envelope::Native {
            let text = "not supported with Debezium's envelope or the flat one";
            return Err(Error::for_setting("table_events", text).with_remedy("remove table_events"));
        }
        self.check_modes()?;
        self.check_tables(&self.tables, &self.exclude)?;
        Ok(self)
    }

    pub(crate) fn check_tables(&self, tables: &TableConfigs, exclude: &[String]) -> Result<()> {
        check_exclude(tables, exclude)?;
        self.check_entries(tables)
    }

    fn check_entries(&self, tables: &TableConfigs) -> Result<()> {
        if tables.0.is_empty() {
            return Err(Error::for_setting(
                "table",
                "add at least one [[source.table]] with a name",
            ));
        }
        for (index, rule) in tables.0.iter().enumerate() {
            let refuse = |key: &str, problem: &str| {
                Error::for_setting(&format!("table[{index}].{key}"), problem)
            };
            if let Some((key, found)) = rule.find_problem(self) {
                return Err(
                    refuse(key, found.problem()).with_remedy(found.remedy().unwrap_or_default())
                );
            }
            if let Some((earlier, first)) = tables.find_cover(index)
                && let Some(excess) = first.find_excess(rule, &[])
            {
                let problem = format!(
                    "this entry can never apply: table[{earlier}] ({:?}) comes first and would \
                     send {excess}",
                    first.name
                );
                return Err(refuse("name", &problem)
                    .with_remedy("move this entry before that one, or merge the two")
                    .with_code(codes::TABLES_PRIVACY));
            }
            // A partition that was detached or dropped no longer names its root, so a later pattern
            // could match it instead of this `[[source.table]]` rule.
            let is_protected = rule.list_named().next().is_some();
            let is_overlapped = tables.0[index + 1..].iter().any(TableConfig::is_pattern);
            if self.partition_name == PartitionName::Leaf && is_protected && is_overlapped {
                let problem = "a later entry has a pattern as its name. With partition_name = \
                     \"leaf\", that entry could expose the hidden columns of a detached partition";
                return Err(refuse("name", problem)
                    .with_remedy("use exact names in the entries after this one"));
            }
        }
        Ok(())
    }

    /// Returns whether these settings keep anything from the consumers. Only what a person has
    /// approved is then sent.
    pub(crate) fn protects(&self, tables: &TableConfigs, exclude: &[String]) -> bool {
        self.strict || tables.protects(exclude)
    }

    /// Returns the names of the publication of all operations, and of that of inserts and
    /// truncates.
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
    let rest = match rest {
        Some(rest) if !name.is_empty() => rest,
        _ => return false,
    };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    let rest = parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1));
    rest.is_some_and(|rest| rest.ends_with(last))
}

pub(crate) fn is_any_like(patterns: &[String], name: &str) -> bool {
    patterns.iter().any(|pattern| is_like(pattern, name))
}

/// Refuses a pattern of `exclude` that can match nothing, or that excludes every table of a
/// `[[source.table]]` rule.
fn check_exclude(tables: &TableConfigs, exclude: &[String]) -> Result<()> {
    for pattern in exclude {
        if !pattern.contains('.') {
            return Err(Error::for_setting("exclude", format!("{pattern:?} lacks the schema"))
                .with_remedy("write it as in \"public.orders\""));
        }
        if let Some(index) = tables.0.iter().position(|rule| is_like(pattern, &rule.name)) {
            let problem = format!("{pattern:?} in `exclude` cancels this entry");
            return Err(Error::for_setting(&format!("table[{index}].name"), problem)
                .with_remedy("remove one of the two"));
        }
    }
    Ok(())
}

impl TableConfigs {
    /// Returns whether any table, column or row is left out or hashed.
    pub(crate) fn protects(&self, exclude: &[String]) -> bool {
        !exclude.is_empty() || self.0.iter().any(TableConfig::is_protective)
    }

    /// Returns whether the rule for a table of this name keeps any column or row from consumers.
    pub(crate) fn is_protective(&self, name: &str) -> bool {
        self.find(&[name]).is_some_and(TableConfig::is_protective)
    }

    /// Returns the tables that the `[[source.table]]` rules name without a pattern.
    pub(crate) fn list_exact(&self) -> BTreeSet<String> {
        self.0.iter().filter(|rule| !rule.is_pattern()).map(|rule| rule.name.clone()).collect()
    }

    /// Returns the `[[source.table]]` rule for a table that is known under these names.
    pub(crate) fn find(&self, names: &[&str]) -> Option<&TableConfig> {
        self.0.iter().find(|rule| names.iter().any(|name| rule.is_match(name)))
    }

    /// Returns the first earlier `[[source.table]]` rule that matches every table that rule `index`
    /// can match. A `*` in the later name is matched only by a `*` in the earlier name.
    fn find_cover(&self, index: usize) -> Option<(usize, &TableConfig)> {
        self.0[..index].iter().enumerate().find(|(_, first)| first.is_match(&self.0[index].name))
    }

    /// Returns a notice for each `[[source.table]]` rule that can never apply, because an earlier
    /// rule matches all its tables.
    pub(crate) fn list_unreachable(&self) -> Vec<Notice> {
        let describe = |(index, entry): (usize, &TableConfig)| {
            Some(
                codes::TABLES_IDLE
                    .notice(format!(
                        "[[source.table]] {:?} has no effect so far: {:?} comes first and matches \
                         all its tables",
                        entry.name,
                        self.find_cover(index)?.1.name
                    ))
                    .with_remedy("move it before that entry, or remove it"),
            )
        };
        self.0.iter().enumerate().filter_map(describe).collect()
    }

    /// Fails if `first` sends something of a table that another matching `[[source.table]]` rule
    /// protects.
    pub(crate) fn check_overruled(
        &self,
        first: &TableConfig,
        names: &[&str],
        columns: &[String],
        key: &[String],
    ) -> Result<()> {
        for later in self.0.iter().filter(|entry| names.iter().any(|name| entry.is_match(name))) {
            if let Some(excess) = first.find_overruled(later, columns, key) {
                return Err(Error::permanent(format!(
                    "[[source.table]] {:?} can never apply to table {:?}: entry {:?} applies \
                     instead, and would send {excess}",
                    later.name,
                    names.first().unwrap_or(&""),
                    first.name
                ))
                .with_remedy(
                    "repeat the protection there, or send it on purpose by giving that entry its \
                     own `columns` or `filter`",
                )
                .with_code(codes::TABLES_PRIVACY));
            }
        }
        Ok(())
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

    /// Returns the first of the rule's settings that is wrong, and why.
    fn find_problem(&self, config: &ChangesConfig) -> Option<(&'static str, Notice)> {
        let has_unknown = |template: &str, known: &[&str]| {
            let rest = known.iter().fold(template.to_owned(), |text, one| text.replace(one, ""));
            rest.contains(['{', '}']) || template.is_empty()
        };
        let unknown = self.operations.iter().find(|word| !OPERATIONS.contains(&word.as_str()));
        let note = |problem: &str| Notice::new(None, problem);
        Some(if !self.name.contains('.') {
            ("name", note("the schema is missing").with_remedy("write it as in \"public.orders\""))
        } else if let Some(word) = unknown {
            let remedy = format!("use {}", OPERATIONS.join(", "));
            ("operations", note(&format!("{word:?} is not an operation")).with_remedy(remedy))
        } else if !self.hash.is_empty() && config.hash_secret.is_none() {
            (
                "hash",
                note("set hash_secret in [source]; without a secret, short values can be guessed"),
            )
        } else if self.find_deletes && !self.has_operation("delete") {
            ("find_deletes", note("add \"delete\" to operations"))
        } else if self.changed_only && config.envelope != Envelope::Native {
            (
                "changed_only",
                note("needs envelope = \"native\"; Debezium's consumers expect whole rows"),
            )
        } else if has_unknown(&self.topic, &["{schema}", "{table}"]) {
            ("topic", note("only the placeholders {schema} and {table} are allowed"))
        } else if has_unknown(&self.event_type, &["{schema}", "{table}", "{op}"]) {
            ("type", note("only the placeholders {schema}, {table} and {op} are allowed"))
        } else {
            ("key", row_key::find_problem(self)?)
        })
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
    fn an_entry_behind_one_that_covers_it_is_refused_if_it_protects_more() {
        let hiding = |name| TableConfig::new(name).hide(vec!["card".into()]);
        for (first, later, is_refused, is_idle) in [
            (TableConfig::new("a.*"), hiding("a.b"), true, true),
            (TableConfig::new("*.*"), hiding("a.b*"), true, true),
            (TableConfig::new("a.b"), hiding("a.b"), true, true),
            (TableConfig::new("a.*"), TableConfig::new("a.b").filter("n > 0"), true, true),
            (TableConfig::new("a.*"), TableConfig::new("a.b").topic("t"), false, true),
            (hiding("a.*"), hiding("a.b"), false, true),
            (TableConfig::new("a.b"), hiding("a.*"), false, false),
            (TableConfig::new("a.b*c"), hiding("a.b*"), false, false),
        ] {
            let tables = TableConfigs(vec![first, later]);
            assert_eq!(tables.list_unreachable().len(), usize::from(is_idle), "{tables:?}");
            let error = ChangesConfig::new(tables.clone()).check("x").err();
            let has_prefix = error.map(|error| error.chain().starts_with("table[1].name: this"));
            assert_eq!(has_prefix, is_refused.then_some(true), "{tables:?}");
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
            (table().key(vec!["a".into(), "a".into()]), "key: column \"a\" is named twice"),
            (table().key(vec!["a".into()]).hide(vec!["a".into()]), "key: column \"a\" is hidden"),
            (table().topic("{op}"), "topic: only the"),
            (table().event_type("{key}"), "type: only the"),
        ] {
            let text = ChangesConfig::new(TableConfigs(vec![rule])).check("x").unwrap_err().chain();
            assert!(text.contains(words) && text.starts_with("table[0]."), "{text}");
        }
    }
}
