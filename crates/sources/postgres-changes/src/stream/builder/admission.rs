//! Runs the last checks of a table that was built, before any row is encoded by it.
//!
//! Invariant: a table's `[[source.table]]` rule is recorded as in use only after every check has
//! passed, and before its first row is encoded.

use postrider_core::{Error, ErrorKind, Result, lock};
use postrider_postgres_replication::pgoutput::Relation;

use super::TableBuilder;
use crate::catalog::TableInfo;
use crate::catalog::history::TableHistory;
use crate::codes;
use crate::rules::guard::EntryUse;
use crate::rules::privacy::fold;
use crate::stream::tracker::TableStates;
use crate::table::topics::TableTopic;
use crate::table::{Table, Visibility};

impl TableBuilder {
    /// Checks that rows may be encoded by `table`, and records its `[[source.table]]` rule as in
    /// use.
    ///
    /// # Errors
    /// `Permanent` with the remedy if the rows would show more than they should.
    pub(super) async fn admit(
        &self,
        states: &TableStates,
        table: &Table,
        relation: &Relation,
        current: Option<&TableInfo>,
        history: &TableHistory,
    ) -> Result<()> {
        let root = current.map_or("", |info| &info.root);
        let mut used = self.describe_use(states, table.id, [&table.schema.name, root], history);
        used.key.clone_from(&table.schema.key);
        // Keep only the columns of the replica identity or primary key, which every rule sends. A
        // key from a unique index or from `key` depends on the `[[source.table]]` rule.
        used.key.retain(|name| current.is_none_or(|info| info.is_key(name)));
        let shown = table.columns.iter().filter(|one| one.visibility == Visibility::Shown);
        let shown: Vec<String> = shown.map(|column| column.name.clone()).collect();

        self.check_stored_rules(&used).await?;
        self.check_other_rules(table, &used, &shown)?;
        check_protected(table, relation, current, &shown)?;
        self.check_topic(table, relation)?;
        self.progress.guard.record(used);
        Ok(())
    }

    /// Refuses a rule that sends more than the rules of the last `init` or `reload` allow. Those
    /// are read again before a refusal, because a newer `init` may allow it.
    async fn check_stored_rules(&self, used: &EntryUse) -> Result<()> {
        let last = lock(&self.shared.sync_state).view.clone();
        if last.is_some_and(|view| view.check(used).is_ok()) {
            return Ok(());
        }
        self.shared.sync_rules().await?.check(used)
    }

    /// Refuses a rule that shows what another rule for the same table protects.
    fn check_other_rules(&self, table: &Table, used: &EntryUse, shown: &[String]) -> Result<()> {
        let names = used.names.own.iter().chain(&used.names.levels);
        let names: Vec<&str> = names.map(String::as_str).collect();
        self.rules.check_overruled(&table.rule, &names, shown, &used.key)
    }

    /// Refuses a published table that has another table's topic, for example after a rename.
    fn check_topic(&self, table: &Table, relation: &Relation) -> Result<()> {
        let names = [&*relation.namespace, &*relation.name];
        let template = &table.rule.topic;
        let own = TableTopic { id: table.id, names, template, topic: &table.schema.topic };
        let Some(problem) = self.topics.find_collision(own) else { return Ok(()) };
        let remedy = format!(
            "{}. If the table no longer has that name, end the entry's name with *",
            problem.remedy().unwrap_or_default()
        );
        let prefix = format!("the sink waits at a change of table {:?}: ", table.schema.name);
        Err(problem
            .prefixed(&prefix)
            .with_remedy(remedy)
            .to_error(ErrorKind::Permanent)
            .with_code(codes::TABLES_ENTRY))
    }
}

/// Refuses a name in `hide` or `hash` that the table is not known to have ever had. The column that
/// was meant may be among those that are shown, under another name.
fn check_protected(
    table: &Table,
    relation: &Relation,
    current: Option<&TableInfo>,
    shown: &[String],
) -> Result<()> {
    let rule = &table.rule;
    // A renamed table keeps its `[[source.table]]` rule, but that rule may now be meant for a new
    // table of the old name. A new partition lacks the columns that its table has dropped, and
    // shows only those that are approved there.
    let is_named = current.is_some_and(|info| info.name() == rule.name);
    for name in rule.hide.iter().chain(&rule.hash) {
        let is_known = relation.columns.iter().any(|column| column.name == *name)
            || table.schema.numbers.iter().any(|(_, known)| known == name);
        let has_other_case = || shown.iter().any(|column| fold(column) == fold(name));
        if !is_known && (is_named && rule.columns.is_empty() || has_other_case()) {
            return Err(Error::permanent(format!(
                "[[source.table]] {:?} can never apply: table {:?} has no column {name:?}, so its \
                 rows wait",
                rule.name, table.schema.name
            ))
            .with_remedy("correct `hide` and `hash`, and run postrider reload")
            .with_code(codes::TABLES_PRIVACY));
        }
    }
    Ok(())
}
