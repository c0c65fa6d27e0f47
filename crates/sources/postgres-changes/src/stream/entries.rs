//! Whether a stream may send a table under the entry that it has chosen.
//!
//! What lives here: the checks at each look at the catalog, and for each description of a table.
//! What does not: the check of each page (`reader.rs`).
//! Invariant: a table whose entry can't protect what it names gives an error instead of rows.

use std::collections::BTreeSet;
use std::sync::Arc;

use postrider_core::{Error, Result};
use postrider_postgres_replication::pgoutput::Relation;

use super::Stream;
use crate::catalog::history::{self, Refused, TableHistory};
use crate::catalog::{PublishedTable, TableInfo};
use crate::codes;
use crate::config::SnapshotMode;
use crate::rules::guard::{EntryUse, RuleView};
use crate::rules::privacy::fold;
use crate::rules::stored_rules::TableNames;
use crate::shared::lock;
use crate::table::former_columns::TablePast;
use crate::table::names::fill_topic;
use crate::table::row_key::is_sent;
use crate::table::topics::{TableTopic, TopicOwners};
use crate::table::{Table, Visibility};

impl Stream<'_> {
    pub(super) fn has_new_rules(&self) -> bool {
        !Arc::ptr_eq(&self.rules, &self.shared.rules())
    }

    /// Reads the stored entries. Own entries that no `init` or `reload` has seen are checked once.
    pub(super) async fn verify_rules(&self) -> Result<RuleView> {
        let view = self.shared.sync_rules().await?;
        let checked = lock(&self.shared.book).checked.clone();
        let is_checked = checked.is_some_and(|checked| Arc::ptr_eq(&checked, &view.own));
        if !is_checked && (view.stored.is_none() || !view.is_current) {
            let schemas = self.states.values().filter_map(|state| state.schema.as_ref());
            let followed = schemas.flat_map(|schema| &schema.numbers).map(|(_, name)| name.clone());
            let followed: BTreeSet<String> = followed.collect();
            self.shared.check_entries(&view.own).run(view.stored.as_deref(), &followed).await?;
        }
        lock(&self.shared.book).checked = Some(Arc::clone(&view.own));
        Ok(view)
    }

    /// `names` are those of the table and its root. The key is the one that was last sent.
    pub(super) fn describe_use(
        &self,
        id: u32,
        names: [&str; 2],
        history: &TableHistory,
    ) -> EntryUse {
        let find_first_name = |id: &u32| self.states.get(id).map(|state| state.first_name.clone());
        let [name, root] = names.map(str::to_owned);
        let renamed = history.parent_ids.iter().filter_map(find_first_name);
        let names = TableNames {
            own: [
                name,
                root,
                find_first_name(&id).unwrap_or_default(),
                self.find_protected_name(id),
            ],
            parents: history.parents.iter().cloned().chain(renamed).collect(),
            levels: history.levels.iter().cloned().collect(),
            former: history.past.names.iter().cloned().collect(),
            is_first_edition: self.edition.is_first(),
        };
        let schema = self.states.get(&id).and_then(|state| state.schema.as_ref());
        let key = schema.map(|schema| schema.key.clone()).unwrap_or_default();
        EntryUse { rules: Arc::clone(&self.rules), names, key }
    }

    /// Returns the schema that was last sent, with the columns that `init` found protected.
    pub(super) fn find_past(&self, id: u32, names: [&str; 2], history: &TableHistory) -> TablePast {
        let mut schema = self.states.get(&id).and_then(|state| state.schema.clone());
        let stored = lock(&self.shared.book).view.as_ref().and_then(|view| view.stored.clone());
        let mut protected = BTreeSet::new();
        if !history.past.protected.is_empty() {
            schema.get_or_insert_default().numbers.extend(history.past.protected.iter().cloned());
        }
        if let Some(stored) = stored {
            let numbers = stored.list_protected(self.system.system, id);
            if !numbers.is_empty() {
                schema.get_or_insert_default().numbers.extend(numbers);
            }
            protected = stored.list_ever_protected(&self.describe_use(id, names, history).names);
        }
        let own = self.states.get(&id).and_then(|state| state.footprint.as_ref());
        let mut all = self.states.values().filter_map(|state| state.footprint.as_ref());
        let seen = own.or_else(|| all.find(|other| other.name == names[0]));
        TablePast { schema, protected, key: seen.map(|seen| seen.key.clone()).unwrap_or_default() }
    }

    /// Reads a table again, or warns, if a changed entry sends its present columns differently.
    pub(super) fn follow_lists(&mut self, member: &PublishedTable) {
        let id = member.id;
        let history = self.histories.get(&id);
        let rule = history.and_then(|one| self.find_rule(id, [&member.name, &member.root], one));
        let Some((rule, state)) = rule.zip(self.states.get(&id)) else { return };
        let lists = [&rule.columns, &rule.hide, &rule.hash];
        if state.lists.as_ref().is_some_and(|old| old.each_ref() == lists) {
            return;
        }
        let mut has_other_columns = false;
        let mut has_other_hashes = false;
        if let (Some(_), Some(sent), Some(now)) = (&state.lists, &state.schema, &state.footprint) {
            for name in now.columns.values().map(|column| &column.name) {
                let was_sent = sent.columns.iter().any(|(old, ..)| old == name);
                let is_sent = sent.key.contains(name) || is_sent(&rule, name);
                has_other_columns |= was_sent != is_sent;
                has_other_hashes |=
                    is_sent && sent.protected.contains(name) != rule.is_protected(name);
            }
        }
        let lists = lists.map(Vec::clone);
        let config = &self.shared.config;
        let state = self.states.entry(id).or_default();
        state.lists = Some(lists);
        if has_other_columns || has_other_hashes {
            state.mark_stale("its entry sends other columns, or hashes other ones");
            let is_allowed = has_other_columns && config.snapshot != SnapshotMode::Never;
            if is_allowed || config.snapshot_on_schema_change {
                self.restart_snapshot(id, false);
            }
        }
        self.save(id);
    }

    /// Returns the topics that these tables get from the entries in force.
    pub(super) fn list_topics(&self, tables: &[PublishedTable]) -> TopicOwners {
        let mut owners = TopicOwners::default();
        for PublishedTable { id, name, root, names, .. } in tables {
            let rule =
                self.histories.get(id).and_then(|one| self.find_rule(*id, [name, root], one));
            let Some(template) = rule.as_ref().map(|rule| &*rule.topic) else { continue };
            let names = names.each_ref().map(String::as_str);
            let topic = &fill_topic(template, names, self.shared.config.envelope, &self.edition);
            owners.add(TableTopic { id: *id, names, template, topic });
        }
        owners
    }

    /// Refuses a table that a rename or an earlier release has given another table's topic.
    fn check_topic(&self, table: &Table, relation: &Relation) -> Result<()> {
        let names = [&*relation.namespace, &*relation.name];
        let template = &table.rule.topic;
        let own = TableTopic { id: table.id, names, template, topic: &table.schema.topic };
        let Some(problem) = self.topics.find_collision(own) else { return Ok(()) };
        Err(Error::permanent(format!(
            "the sink waits at a change of table {:?}: {problem}. If the table no longer has that \
             name, end the entry's name with *",
            table.schema.name
        ))
        .with_code(codes::TABLES_ENTRY))
    }

    /// Leaves out of a table what strict mode has not approved, for a change at position `at`.
    /// Returns `None` if that is its key.
    ///
    /// # Errors
    /// `Permanent` if the table has a column now that a person has yet to approve.
    pub(super) async fn keep_approved(
        &self,
        table: Table,
        (relation, at): (&Relation, u64),
        now: Option<&TableInfo>,
        past: &TablePast,
    ) -> Result<Option<Table>> {
        // An approval that is seconds old must count, so it is not taken from the last look.
        let approvals = self.load_history(table.id).await?.approvals;
        let sent = table.columns.iter().filter(|one| one.visibility != Visibility::Hidden);
        let wanted = Vec::from_iter(sent.map(|column| column.name.as_str()));
        let logged = Vec::from_iter(relation.columns.iter().map(|column| column.name.as_str()));
        let present = now.map(Into::into);
        let unapproved = present.as_ref().map(|now| approvals.list_unapproved(&wanted, now));
        if let Some(new) = unapproved.filter(|new| !new.is_subset(&approvals.refused)) {
            // If the table is dropped, nothing else will tell these from approved namesakes.
            let record = (table.id, Refused { columns: &new | &approvals.refused });
            let store = &self.shared.store;
            history::store(store.connections(), store.names(), "refused", &[record]).await?;
        }
        let mut columns = approvals.select(&wanted, (&logged, at), present.as_ref())?;
        if columns.len() == wanted.len() {
            return Ok(Some(table));
        }
        tracing::warn!(
            event = "changes_columns_unapproved",
            sink = %self.pages.output.consumer, table = table.schema.name,
            "earlier changes have columns that were dropped or renamed; strict mode leaves them out"
        );
        let has_key = table.schema.key.iter().all(|name| columns.contains(name));
        if now.is_some() && (!has_key || columns.len() < approvals.count_columns()) {
            *lock(&self.incomplete).entry(table.id).or_default() |= !has_key;
        }
        if !has_key || columns.is_empty() {
            return Ok(None);
        }
        // A protected key must not become a listed column, which could no longer be hidden.
        columns.retain(|name| !table.schema.inherited.contains(name));
        columns.push(String::new());
        let rule = table.rule.columns(columns);
        Table::build((&self.shared, &self.edition), relation, now, &rule, past).await.map(Some)
    }

    /// Reads the tables again whose changes have lost a value to strict mode.
    pub(super) fn read_incomplete(&mut self) {
        let tables = std::mem::take(&mut *lock(&self.incomplete));
        for (id, has_lost_changes) in tables {
            let Some(state) = self.states.get_mut(&id) else { continue };
            state.needs_truncate |= has_lost_changes;
            state.mark_stale("strict mode has left values out of its changes");
            if self.shared.config.snapshot != SnapshotMode::Never {
                self.restart_snapshot(id, false);
            }
            self.save(id);
        }
    }

    /// Allows rows to be encoded by `table`, and records that they are.
    ///
    /// # Errors
    /// `Permanent` with the remedy if they would show more than they should.
    pub(super) async fn admit(
        &self,
        table: &Table,
        relation: &Relation,
        now: Option<&TableInfo>,
        history: &TableHistory,
    ) -> Result<()> {
        let root = now.map_or("", |facts| &facts.root);
        let mut used = self.describe_use(table.id, [&table.schema.name, root], history);
        used.key.clone_from(&table.schema.key);
        // A key from a unique index or an entry is not sent under every entry.
        used.key.retain(|name| now.is_none_or(|facts| facts.is_key(name)));
        let last = lock(&self.shared.book).view.clone();
        if last.is_none_or(|view| view.check(&used).is_err()) {
            self.shared.sync_rules().await?.check(&used)?;
        }
        let shown = table.columns.iter().filter(|one| one.visibility == Visibility::Shown);
        let shown: Vec<String> = shown.map(|column| column.name.clone()).collect();
        let names = used.names.own.iter().chain(&used.names.levels);
        let names: Vec<&str> = names.map(String::as_str).collect();
        self.rules.check_overruled(&table.rule, &names, &shown, &used.key)?;
        check_protected(table, relation, now, &shown)?;
        self.check_topic(table, relation)?;
        self.pages.output.progress.guard.record(used);
        Ok(())
    }
}

/// Refuses a name in `hide` or `hash` that the table has never had, as far as anybody has seen. The
/// column may be among those that are shown, under another name.
fn check_protected(
    table: &Table,
    relation: &Relation,
    now: Option<&TableInfo>,
    shown: &[String],
) -> Result<()> {
    let rule = &table.rule;
    // A table that was renamed keeps its entry, which may since be meant for its successor.
    let is_named = now.is_some_and(|facts| facts.name() == rule.name || facts.root == rule.name);
    for name in rule.hide.iter().chain(&rule.hash) {
        let is_known = relation.columns.iter().any(|column| column.name == *name)
            || table.schema.numbers.iter().any(|(_, known)| known == name);
        let has_other_case = || shown.iter().any(|column| fold(column) == fold(name));
        if !is_known && (is_named && rule.columns.is_empty() || has_other_case()) {
            return Err(Error::permanent(format!(
                "[[source.table]] {:?} can never apply: table {:?} has no column {name:?}, so its \
                 rows wait; correct `hide` and `hash`, and run postrider reload",
                rule.name, table.schema.name
            ))
            .with_code(codes::TABLES_PRIVACY));
        }
    }
    Ok(())
}
