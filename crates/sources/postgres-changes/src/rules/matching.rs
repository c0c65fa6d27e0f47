//! Decides which `[[source.table]]` rule applies to a table that has parents, and which tables are
//! excluded.
//!
//! Invariant: a child is never sent with less protection than one of its parents, and `exclude`
//! wins over every rule.

use std::borrow::Cow;

use postrider_core::{Notice, Result};
use postrider_postgres_session::{Param, ReadCell};
use tokio_postgres::types::Type;

use crate::catalog::history::TableHistory;
use crate::config::{TableConfig, TableConfigs};
use crate::publication::selection::unfit_error;
use crate::rules::is_any_like;
use crate::shared::RuleContext;

/// Lists each partition whose rows the publications `$1` send under its root's name, with that
/// name.
const PARTITIONS: &str = "SELECT n.nspname || '.' || c.relname, s.nspname || '.' || k.relname
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
    JOIN pg_publication_rel AS r ON r.prrelid = pg_partition_root(c.oid)
    JOIN pg_publication AS p ON p.oid = r.prpubid AND p.pubviaroot AND p.pubname = ANY ($1)
    JOIN pg_class AS k ON k.oid = r.prrelid JOIN pg_namespace AS s ON s.oid = k.relnamespace
    WHERE c.relispartition";

/// Refuses to exclude a partition whose rows a running relay would go on sending.
pub(crate) async fn check_partitions(context: &RuleContext<'_>) -> Result<()> {
    let RuleContext { connections, config, rules, exclude, .. } = context;
    let publications = config.list_publications();
    let params: [Param<'_>; 1] = [(&&publications[..], Type::TEXT_ARRAY)];
    for row in connections.query("list the partitions", PARTITIONS, &params).await? {
        let partition: &str = row.cell(0)?;
        let root: &str = row.cell(1)?;
        let is_sent = rules.find(&[root]).is_some() && !is_any_like(exclude, root);
        if is_sent && is_any_like(exclude, partition) {
            return Err(unfit_error(root, describe_excluded_partition(partition)));
        }
    }
    Ok(())
}

pub(crate) fn describe_excluded_partition(partition: &str) -> Notice {
    Notice::new(
        None,
        format!(
            "`exclude` matches its partition {partition:?}, but the server sends all rows under \
             the table's name"
        ),
    )
    .with_remedy("set partition_name = \"leaf\", or change `exclude`")
}

/// Returns whether `exclude` matches one of a table's names, or a table above it.
pub(crate) fn is_excluded(exclude: &[String], names: &[&str], history: &TableHistory) -> bool {
    let above = history.parents.iter().chain(&history.levels).map(String::as_str);
    let mut all = names.iter().copied().chain(above);
    all.any(|name| is_any_like(exclude, name))
}

/// Returns the `[[source.table]]` rule for a table that is known under `names`. The table's own
/// rule applies if it has an exact name; otherwise the first among its own and its parents' rules
/// applies. The other matching rules add their `columns`, `hide`, `hash` and `filter`. With
/// `edition = 1`, the table needs a rule of its own, and that rule applies.
pub(crate) fn find_entry<'a, 'p>(
    rules: &'a TableConfigs,
    names: &[&str],
    parents: impl IntoIterator<Item = &'p String>,
    is_first_edition: bool,
) -> Option<Cow<'a, TableConfig>> {
    let own = rules.find(names);
    let mut found: Vec<_> = parents.into_iter().filter_map(|name| rules.find(&[name])).collect();
    if found.is_empty() || is_first_edition && own.is_none() {
        return own.map(Cow::Borrowed);
    }
    found.extend(own);
    let mut ordered = rules.0.iter().filter(|rule| found.contains(rule));
    let first =
        own.filter(|own| is_first_edition || !own.is_pattern()).or_else(|| ordered.next())?;
    let mut entry = Cow::Borrowed(first);
    for other in ordered.filter(|other| *other != first) {
        add_protection(entry.to_mut(), other);
    }
    Some(entry)
}

fn has_exact_entry(rules: &TableConfigs, names: &[&str]) -> bool {
    rules.0.iter().any(|rule| names.contains(&rule.name.as_str()))
}

/// Returns a former name of the table that `exclude` matches, so that a rename does not end the
/// exclusion. Returns `None` if a `[[source.table]]` rule spells out one of the current `names`.
pub(crate) fn find_former_exclusion<'f>(
    (rules, exclude): (&TableConfigs, &[String]),
    names: &[&str],
    former: impl IntoIterator<Item = &'f String>,
) -> Option<&'f String> {
    let is_excluded = |name: &&String| is_any_like(exclude, name);
    if has_exact_entry(rules, names) { None } else { former.into_iter().find(is_excluded) }
}

/// Keeps a renamed table's data protected. If a `[[source.table]]` rule for one of the table's
/// `former` names sends less than `entry`, its `columns`, `hide`, `hash` and `filter` are merged
/// into `entry`. Nothing is merged if a rule spells out one of the current `names`.
pub(crate) fn keep_protection<'a, 'f>(
    mut entry: Cow<'a, TableConfig>,
    rules: &TableConfigs,
    names: &[&str],
    former: impl IntoIterator<Item = &'f String>,
) -> Cow<'a, TableConfig> {
    if has_exact_entry(rules, names) {
        return entry;
    }
    for other in former.into_iter().filter_map(|name| rules.find(&[name])) {
        if entry.find_excess(other, &[]).is_some() {
            add_protection(entry.to_mut(), other);
        }
    }
    entry
}

fn add_protection(entry: &mut TableConfig, other: &TableConfig) {
    // The merged rule gets a wildcard name, so that the columns that it names need not exist.
    "*.*".clone_into(&mut entry.name);
    entry.hide.extend_from_slice(&other.hide);
    entry.hash.extend_from_slice(&other.hash);
    if entry.columns.is_empty() {
        entry.columns.clone_from(&other.columns);
    } else if !other.columns.is_empty() {
        entry.columns.retain(|name| other.columns.contains(name));
        // An empty list would mean all columns, so add the empty name, which no column has.
        entry.columns.push(String::new());
    }
    entry.filter = match (entry.filter.take(), &other.filter) {
        (Some(one), Some(two)) if one != *two => Some(format!("({one}\n) AND ({two}\n)")),
        (one, two) => one.or_else(|| two.clone()),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_has_the_protection_of_every_parent_in_any_order() {
        let entries = [
            TableConfig::new("parts.*").columns(vec!["a".into()]),
            TableConfig::new("a.one").hide(vec!["pin".into()]).filter("id > 0"),
            TableConfig::new("a.two").hash(vec!["mail".into()]).columns(vec!["b".into()]),
        ];
        for turn in 0..entries.len() {
            let mut rules = TableConfigs(entries.to_vec());
            rules.0.rotate_left(turn);
            let parents = ["a.one".to_owned(), "a.two".to_owned()];
            let entry = find_entry(&rules, &["parts.child"], &parents, false).unwrap();
            assert_eq!([&entry.hide, &entry.hash, &entry.columns], [&["pin"], &["mail"], &[""]]);
            assert_eq!(entry.filter.as_deref(), Some("id > 0"));
        }
    }
}
