//! Plans the statements that bring the publications in line with the `[[source.table]]` rules.

use std::collections::{BTreeMap, HashMap};

use futures_util::future::BoxFuture;
use postrider_core::{Notice, Result};
use postrider_postgres_session::{Connections, quote_identifier, quote_literal};
use postrider_store_postgres::PostgresConfig;
use postrider_store_postgres::tables::build_names;

use crate::config::{ChangesConfig, PartitionName};
use crate::publication::comparison::Selection;
use crate::publication::held_back::{Approver, refuse_release};
use crate::publication::matched::MatchedTable;
use crate::publication::member::{self, Transition};
use crate::publication::script::Script;
use crate::publication::{COMMENT_SUFFIX, format_comment};
use crate::rules::approval::opening::{self, NamedTables, Opening};
use crate::rules::approval::{self, Approval, Approvals};
use crate::shared::RuleContext;
use crate::{catalog, codes};

/// What `init` does for the tables.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// The SQL that the publications need now, to be run in one transaction. Running it again
    /// loses no change. It fails if a filter would break the table's updates.
    pub statements: Vec<String>,
    /// The tables that the settings match, sorted by name.
    pub tables: Vec<PlannedTable>,
    /// One notice, with the remedy, for each table that matches a pattern but can't be captured.
    pub skipped: Vec<Notice>,
}

/// One table of a [`Plan`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlannedTable {
    /// The schema and the table, without quotes.
    pub name: String,
    /// The columns of the table's key; empty if it has no key.
    pub key: Vec<String>,
    /// The server's estimate of the number of rows.
    pub rows: u64,
    /// The table's size on disk without indexes, in bytes.
    pub bytes: u64,
    /// One sentence for each limit of this table, with the statement that removes the limit.
    pub notes: Vec<Notice>,
}

/// Returns what `init` would do. It changes nothing, and needs none of Postrider's tables.
///
/// # Errors
/// `Permanent` with the remedy for settings that don't fit the tables; `Transient` when the
/// database can't be reached.
pub fn plan_tables<'a>(
    database: &'a PostgresConfig,
    config: &'a ChangesConfig,
) -> BoxFuture<'a, Result<Plan>> {
    Box::pin(async move {
        let connections = Connections::new(database)?;
        let names = build_names(database).with_substitutes(&connections).await?;
        let config = config.clone().complete(names.outbox())?;
        let context = RuleContext {
            connections: &connections,
            names: &names,
            config: &config,
            rules: &config.tables,
            exclude: config.exclude.as_slice().into(),
        };
        context.plan().await
    })
}

impl RuleContext<'_> {
    /// Returns the script that publishes the tables in `selection.matched`, and removes those in
    /// `selection.unwanted`.
    pub(crate) async fn build_script(&self, selection: &Selection) -> Result<Script> {
        let publications = self.config.list_publications();
        let remove = |id: &u32| member::remove(*id, selection.list_present(*id), &publications);
        let mut changes: Vec<_> = selection.unwanted.iter().map(remove).collect();
        let mut has_relay_filters = selection.has_relay_filters();
        for table in &selection.matched {
            let present = selection.list_present(table.info.id);
            let change =
                Transition { table, present, version: selection.version }.plan(self).await?;
            has_relay_filters |= table.chosen.rule.filter.is_some();
            if !change.statements.is_empty() {
                changes.push(change);
            }
        }
        let publication = self.config.publication.clone();
        let mut script = Script { publication, comments: Vec::new(), setup: Vec::new(), changes };
        self.plan_publications(selection, has_relay_filters, &mut script);
        Ok(script)
    }

    /// Adds the statements that create the two publications, or correct their options and comments.
    fn plan_publications(
        &self,
        selection: &Selection,
        has_relay_filters: bool,
        script: &mut Script,
    ) {
        let suffix = if has_relay_filters { COMMENT_SUFFIX } else { "" };
        let comment = quote_literal(&(format_comment(self.names) + suffix));
        let names = self.config.list_publications();
        let operations = ["insert, update, delete, truncate", "insert, truncate"];
        for ((name, operations), found) in names.iter().zip(operations).zip(&selection.publications)
        {
            let name = quote_identifier(name);
            let options = format!(
                "publish = '{operations}', publish_via_partition_root = {}{}",
                self.config.partition_name == PartitionName::Root,
                if found.version >= 180_000 { ", publish_generated_columns = stored" } else { "" }
            );
            let comment = format!("COMMENT ON PUBLICATION {name} IS {comment}");
            if !found.exists {
                script.setup.push(format!("CREATE PUBLICATION {name} WITH ({options})"));
                script.setup.push(comment);
                continue;
            }
            if has_relay_filters && !found.has_relay_filters {
                script.comments.push(comment);
            }
            if !found.has_options {
                script.setup.push(format!("ALTER PUBLICATION {name} SET ({options})"));
            }
        }
    }

    /// Returns what `init` runs. The `[[source.table]]` rules are stored no later than any table is
    /// published.
    pub(crate) async fn build_init(
        &self,
        store: Vec<String>,
        selection: &Selection,
    ) -> Result<Script> {
        let mut script = self.build_script(selection).await?;
        script.setup.extend(store.into_iter().chain(selection.edition.format_store(self.names)));
        Ok(script)
    }

    async fn plan(&self) -> Result<Plan> {
        let mut store = self.plan_store(true).await?;
        let mut selection = self.select_for_init().await?;
        refuse_release(self, |_| false).await?;
        let mut left_out = Vec::new();
        if self.protects() {
            store.extend(self.plan_approvals(&mut selection.matched, &mut left_out).await?);
        }
        let script = self.build_init(store, &selection).await?;
        let statements = script.list_statements();
        let Selection { mut matched, refused, .. } = selection;
        matched.extend(left_out);
        matched.sort_by_cached_key(|table| table.info.name());
        let ids: Vec<u32> = matched.iter().map(|one| one.info.id).collect();
        let sizes = catalog::measure(self.connections, &ids).await?;
        let tables =
            matched.into_iter().map(|MatchedTable { info, notes, key, .. }| PlannedTable {
                name: info.name(),
                bytes: sizes.iter().find(|(id, _)| *id == info.id).map_or(0, |(_, bytes)| *bytes),
                rows: info.rows,
                key,
                notes,
            });
        let skipped = refused.into_iter().map(|one| one.problem).collect();
        Ok(Plan { statements, tables: tables.collect(), skipped })
    }

    /// Returns the statements that store the first approval of each table that gets one. It moves
    /// the tables that would stay without an approval from `matched` to `left_out`.
    async fn plan_approvals(
        &self,
        matched: &mut Vec<MatchedTable>,
        left_out: &mut Vec<MatchedTable>,
    ) -> Result<Vec<String>> {
        let Opening { approvals: opened, named } = opening::plan(self).await?;
        // A relay has yet to narrow the approvals of an earlier release with `strict`.
        let is_open = named.is_some() || opened.is_empty();
        let stored = NamedTables::read(self).await?;
        let before = stored.as_ref().map(|stored| stored.tables.clone());
        let mut opened = HashMap::<u32, Approvals>::from_iter(opened);
        let mut first = BTreeMap::new();
        let is_first = |table: &&MatchedTable| table.chosen.history.approvals.is_empty();
        let unapproved = Vec::from_iter(matched.iter().filter(is_first).map(|it| it.info.id));
        for table in &mut *matched {
            if let Some(approvals) = opened.remove(&table.info.id) {
                table.chosen.history.approvals = approvals;
            }
        }
        let approver = Approver::new(self, stored.or(named), matched).await?;
        for mut table in std::mem::take(matched) {
            let approval = approver.approve(&table);
            note_approval(&mut table, approval.as_ref());
            let Some(approval) = approval else {
                left_out.push(table);
                continue;
            };
            if unapproved.contains(&table.info.id) {
                let all = Approvals { all: vec![(0, approval)], ..Approvals::default() };
                first.insert(table.info.quote_name(), all);
            }
            matched.push(table);
        }
        let named = Some(approver.list_named(self.rules));
        let named = named.filter(|it| is_open && before.as_ref() != Some(&it.tables));
        if first.is_empty() && named.is_none() {
            return Ok(Vec::new());
        }
        Ok(opening::format_script(self, &first, named.as_ref()).into())
    }
}

/// Notes which columns a plain `init` would add with this `approval`, and which would still wait.
fn note_approval(table: &mut MatchedTable, approval: Option<&Approval>) {
    let new = approval.map(|it| table.list_added(it)).unwrap_or_default();
    if !new.is_empty() {
        let note = format!("postrider init would approve the columns {new:?}");
        table.notes.push(codes::TABLES_LIMITS.notice(note));
    }
    let approved = approval.map(|it| it.list_valid(&table.info)).unwrap_or_default();
    let waiting = table.approve_all().list_new(&approved);
    if !waiting.is_empty() {
        table.notes.push(approval::describe_waiting(&table.info.name(), &waiting));
    }
}
