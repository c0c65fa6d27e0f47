//! Finds the tables that the `[[source.table]]` rules match, and those among them that can't be
//! captured.
//!
//! Invariant: each table that holds rows and matches a rule is chosen, excluded, or reported with a
//! remedy. No query here locks a table.

use std::collections::HashMap;

use postrider_core::{Error, ErrorKind, Notice, Result};
use postrider_postgres_session::{Param, ReadCell};
use postrider_store_postgres::tables::Names;
use tokio_postgres::types::Type;

use crate::catalog::TableInfo;
use crate::catalog::history::{self, TableHistory};
use crate::codes;
use crate::config::{ChangesConfig, PartitionName, TableConfig, TableConfigs};
use crate::edition::Edition;
use crate::rules::matching::{
    describe_excluded_partition, find_entry, find_former_exclusion, is_excluded, keep_protection,
};
use crate::shared::RuleContext;
use crate::table::names::fill_topic;
use crate::table::topics::{TableTopic, TopicOwners};

/// Lists the tables that a `[[source.table]]` rule can match. It leaves out the system's tables,
/// Postrider's own (in schema `$1`), and the work tables of pg_repack, which hold whole rows. The
/// three booleans say whether this role may publish the table, whether the owner of publication
/// `$2` may, and whether it is published.
const CANDIDATES: &str = "SELECT c.oid, n.nspname || '.' || c.relname, c.relkind::text,
        CASE WHEN c.relispartition THEN pg_partition_root(c.oid)::oid END,
        pg_has_role(c.relowner, 'USAGE') AND coalesce(pg_has_role(p.pubowner, 'USAGE'), true),
        coalesce(pg_has_role(p.pubowner, c.relowner, 'USAGE'), false),
        c.oid IN (SELECT r.prrelid FROM pg_publication_rel AS r JOIN pg_publication AS o
            ON o.oid = r.prpubid AND o.pubname IN ($2, $2 || '_inserts')),
        n.nspname::text, c.relname::text
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
    LEFT JOIN pg_publication AS p ON p.pubname = $2
    WHERE c.relkind IN ('r', 'p', 'f', 'm', 'v') AND c.relpersistence <> 't'
        AND n.nspname NOT IN ('pg_catalog', 'information_schema', $1)
        AND NOT (n.nspname = 'repack'
            AND EXISTS (SELECT FROM pg_extension WHERE extname = 'pg_repack'))
    ORDER BY 2";

/// Why changes of a table are not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum UncapturedKind {
    /// A `[[source.table]]` rule names a table, without a wildcard, that does not exist.
    Missing,
    /// No publication can send the table's rows, for example because it is unlogged or foreign.
    Unsupported,
    /// The table is in no publication.
    Unpublished,
    /// The table is published, but not as its `[[source.table]]` rule asks: without updates and
    /// deletes, for example.
    Partial,
}

impl UncapturedKind {
    /// Returns the reason that applies to a table that is not published as configured.
    pub(crate) fn of(info: &TableInfo) -> Self {
        match info.publication {
            _ if !info.is_logged => Self::Unsupported,
            None => Self::Unpublished,
            Some(_) => Self::Partial,
        }
    }
}

/// A table that a `[[source.table]]` rule asks for, and that is not captured as configured.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UncapturedTable {
    /// The schema and the table, without quotes.
    pub table: String,
    /// Why the table's changes are not sent.
    pub kind: UncapturedKind,
    /// One sentence with the name, the reason and the remedy.
    pub problem: Notice,
    /// Whether a relay should count as not ready: the table is unpublished, and a
    /// `[[source.table]]` rule has its exact name or a sink has captured a table of that name.
    pub is_required: bool,
    /// Whether a `[[source.table]]` rule has exactly this name. If so, `init` fails, unless the
    /// table only needs to be published.
    pub(crate) is_exact: bool,
    /// Whether the table is unpublished, and could not send the updates or deletes that are wanted.
    pub(crate) lacks_identity: bool,
}

impl UncapturedTable {
    fn new(name: &str, kind: UncapturedKind, is_exact: bool, problem: Notice) -> Self {
        let table = name.to_owned();
        Self { table, kind, problem, is_required: false, is_exact, lacks_identity: false }
    }

    pub(crate) fn unfit(name: &str, kind: UncapturedKind, is_exact: bool, problem: Notice) -> Self {
        let other = (!is_exact).then_some("to leave it out, add it to `exclude`");
        let remedy = Vec::from_iter(problem.remedy().into_iter().chain(other)).join("; ");
        let mut problem = describe_unfit(name, problem).with_remedy(remedy);
        let is_lasting = kind == UncapturedKind::Unsupported && !is_exact;
        problem.code = Some(if is_lasting { codes::TABLES_SKIPPED } else { codes::TABLES_ENTRY });
        Self::new(name, kind, is_exact, problem)
    }

    /// Describes a table that `init` would publish. `state` continues a sentence after its name.
    pub(crate) fn unpublished(info: &TableInfo, is_exact: bool, state: Notice) -> Self {
        let name = info.name();
        let mut problem = state.prefixed(&format!("table {name:?} "));
        problem.code = Some(codes::TABLES_UNPUBLISHED);
        Self::new(&name, UncapturedKind::of(info), is_exact, problem)
    }

    fn unsupported(name: &str, is_exact: bool, problem: Notice) -> Self {
        Self::unfit(name, UncapturedKind::Unsupported, is_exact, problem)
    }

    fn missing(name: &str) -> Self {
        let problem =
            codes::TABLES_ENTRY.notice(format!("there is no table {name:?}")).with_remedy(
                "correct its [[source.table]]; for a partition, name the partitioned table instead",
            );
        Self::new(name, UncapturedKind::Missing, true, problem)
    }
}

fn describe_unfit(table: &str, problem: Notice) -> Notice {
    problem.prefixed(&format!("table {table:?} can't be published: "))
}

/// Returns the error for a table that can't be published because of `problem`.
pub(crate) fn unfit_error(table: &str, problem: Notice) -> Error {
    describe_unfit(table, problem).to_error(ErrorKind::Permanent).with_code(codes::TABLES_ENTRY)
}

struct Candidate {
    id: u32,
    name: String,
    /// The letter in `pg_class.relkind`.
    kind: String,
    /// For a partition, the `oid` of the partitioned table at the top.
    root: Option<u32>,
    can_publish: bool,
    can_owner_publish: bool,
    is_published: bool,
    /// The names of the schema and of the table.
    names: [String; 2],
}

/// A table that a `[[source.table]]` rule matches.
pub(crate) struct ChosenTable {
    /// The table's `[[source.table]]` rule, including what the rules of its parents hide, hash and
    /// filter.
    pub(crate) rule: TableConfig,
    pub(crate) is_exact: bool,
    pub(crate) history: TableHistory,
    /// Whether this role may add the table to the publications.
    pub(crate) can_publish: bool,
    /// Whether this role or the publications' owner may add the table to the publications.
    pub(crate) is_owned: bool,
}

/// Returns the chosen tables by `oid`, and the tables that can't be captured. `stored` has the
/// outbox's names if Postrider's table `change_setup` can be read, and is `None` otherwise.
pub(crate) async fn choose(
    context: &RuleContext<'_>,
    stored: Option<&Names>,
    edition: &Edition,
) -> Result<(HashMap<u32, ChosenTable>, Vec<UncapturedTable>)> {
    let RuleContext { connections, config, rules, .. } = *context;
    let exclude = &*context.exclude;
    let candidates = list_candidates(context).await?;
    let ids: Vec<u32> = candidates.iter().map(|one| one.id).collect();
    let mut histories = history::read(connections, stored, &ids).await?;
    let (partitions, tables): (Vec<_>, Vec<_>) =
        candidates.iter().partition(|one| one.root.is_some());
    let mut uncaptured = Vec::new();
    for rule in rules.0.iter().filter(|rule| !rule.is_pattern()) {
        if tables.iter().all(|table| table.name != rule.name) {
            uncaptured.push(UncapturedTable::missing(&rule.name));
        }
    }
    let mut chosen = HashMap::new();
    for table in &tables {
        let history = histories.remove(&table.id).unwrap_or_default();
        match judge_table(table, history, (rules, exclude), edition) {
            Choice::Chosen(one) => drop(chosen.insert(table.id, *one)),
            Choice::Uncaptured(one) => uncaptured.push(one),
            Choice::Ignored => {}
        }
    }
    for partition in partitions {
        let history = histories.remove(&partition.id).unwrap_or_default();
        let root = tables.iter().find(|one| Some(one.id) == partition.root);
        let Some(root) = root else { continue };
        if !is_excluded(exclude, &[&partition.name], &history) {
            uncaptured.extend(check_partition(partition, root, rules));
        } else if config.partition_name == PartitionName::Root
            && let Some(withdrawn) = chosen.remove(&root.id)
        {
            // The excluded partition's rows would be sent under its root's name.
            let problem = describe_excluded_partition(&partition.name);
            uncaptured.push(UncapturedTable::unsupported(&root.name, withdrawn.is_exact, problem));
        }
    }
    uncaptured.extend(remove_collisions(&mut chosen, tables, config, edition));
    Ok((chosen, uncaptured))
}

/// What becomes of a table that is no partition.
enum Choice {
    Chosen(Box<ChosenTable>),
    Uncaptured(UncapturedTable),
    /// No rule asks for the table, so nothing is reported.
    Ignored,
}

fn judge_table(
    table: &Candidate,
    history: TableHistory,
    (rules, exclude): (&TableConfigs, &[String]),
    edition: &Edition,
) -> Choice {
    let names = [table.name.as_str()];
    let own = find_entry(rules, &names, &history.parents, edition.is_first());
    let needs_later_edition = own.is_none();
    let Some(rule) = own.or_else(|| find_entry(rules, &names, &history.parents, false)) else {
        return Choice::Ignored;
    };
    let is_exact = rules.0.iter().any(|rule| !rule.is_pattern() && rule.name == table.name);
    let is_excluded = is_excluded(exclude, &names, &history);
    // A pattern is not meant for excluded tables, nor for views.
    if !is_exact && (is_excluded || table.kind == "v") {
        return Choice::Ignored;
    }
    let former = find_former_exclusion((rules, exclude), &names, &history.past.names);
    let problem = if is_excluded {
        Notice::new(None, "`exclude` matches its parent")
            .with_remedy("remove the entry or that pattern")
    } else if let Some(former) = former {
        Notice::new(None, format!("it was excluded as {former:?}"))
            .with_remedy("to send it, add a [[source.table]] with its exact name")
    } else if needs_later_edition {
        Notice::new(
            None,
            "it inherits from a captured table, but in edition 1 it needs a [[source.table]] of \
             its own",
        )
        .with_remedy("add one, or set edition = 2 to send all such tables")
    } else if let Some(problem) = describe_unsupported_kind(&table.kind) {
        problem
    } else {
        let rule = keep_protection(rule, rules, &names, &history.past.names).into_owned();
        let can_publish = table.can_publish;
        let is_owned = can_publish || table.can_owner_publish;
        let chosen = ChosenTable { rule, is_exact, history, can_publish, is_owned };
        return Choice::Chosen(Box::new(chosen));
    };
    Choice::Uncaptured(UncapturedTable::unsupported(&table.name, is_exact, problem))
}

/// Returns why a relation with this letter in `pg_class.relkind` can't be published.
fn describe_unsupported_kind(kind: &str) -> Option<Notice> {
    Some(match kind {
        "v" => Notice::new(None, "it is a view, which has no rows of its own")
            .with_remedy("capture the tables that it reads"),
        "m" => Notice::new(None, "the server publishes no materialized view")
            .with_remedy("capture the tables that it reads"),
        "f" => Notice::new(None, "it is a foreign table, whose rows are elsewhere")
            .with_remedy("capture them there"),
        _ => return None,
    })
}

/// Removes each table that would get another table's topic by accident, as when `a b` and `a_b`
/// both become `a_b`. If one of the two is published, that table keeps the topic.
fn remove_collisions(
    chosen: &mut HashMap<u32, ChosenTable>,
    mut tables: Vec<&Candidate>,
    config: &ChangesConfig,
    edition: &Edition,
) -> Vec<UncapturedTable> {
    tables.retain(|table| table.kind != "p" || config.partition_name == PartitionName::Root);
    tables.sort_by_key(|table| !table.is_published);
    let mut owners = TopicOwners::default();
    let mut refused = Vec::new();
    for table in tables {
        let Some(template) = chosen.get(&table.id).map(|one| &*one.rule.topic) else { continue };
        let names = table.names.each_ref().map(String::as_str);
        let topic = &fill_topic(template, names, config.envelope, edition);
        let own = TableTopic { id: table.id, names, template, topic };
        let Some(problem) = owners.find_collision(own) else {
            owners.add(own);
            continue;
        };
        chosen.remove(&table.id);
        // Skipping the table could end the capture of a published table, so `is_exact` is set,
        // which makes `init` fail.
        let kind = UncapturedKind::Unpublished;
        let unfit = UncapturedTable::unfit(&table.name, kind, false, problem);
        refused.push(UncapturedTable { is_exact: true, ..unfit });
    }
    refused
}

/// Returns why a partition can't be captured, if so. A partition is published with its root, or not
/// at all.
fn check_partition(
    partition: &Candidate,
    root: &Candidate,
    rules: &TableConfigs,
) -> Option<UncapturedTable> {
    let problem = match rules.find(&[&root.name]) {
        Some(_) if partition.kind == "f" => describe_unsupported_kind(&partition.kind)?,
        None if rules.find(&[&partition.name]).is_some_and(TableConfig::is_pattern) => {
            Notice::new(None, format!("it is a partition of {:?}", root.name))
                .with_remedy("add a [[source.table]] for that table")
        }
        _ => return None,
    };
    Some(UncapturedTable::unsupported(&partition.name, false, problem))
}

async fn list_candidates(context: &RuleContext<'_>) -> Result<Vec<Candidate>> {
    let RuleContext { connections, names, config, .. } = *context;
    let params: [Param<'_>; 2] = [(&names.schema(), Type::TEXT), (&config.publication, Type::TEXT)];
    let rows = connections.query("list the tables", CANDIDATES, &params).await?;
    let read = |row: &tokio_postgres::Row| {
        Ok(Candidate {
            id: row.cell(0)?,
            name: row.cell(1)?,
            kind: row.cell(2)?,
            root: row.cell(3)?,
            can_publish: row.cell(4)?,
            can_owner_publish: row.cell(5)?,
            is_published: row.cell(6)?,
            names: [row.cell(7)?, row.cell(8)?],
        })
    };
    rows.iter().map(read).collect()
}
