//! Finds the `[[source.table]]` rule that applies to a table, and builds the table as its events
//! show it.
//!
//! A table is built in three steps: its rule is applied (`Table::build`), what nobody has approved
//! is removed (`approved`), and the result is checked (`admission`).
//!
//! Invariant: a table whose rule can't protect what it names gives an error instead of rows. A
//! table is matched against the rules also by its first name, by its name at the last `init` or
//! `reload`, and by the name of every parent that it has had.

mod admission;
mod approved;

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use postrider_core::{ConsumerName, Result, lock};
use postrider_postgres_replication::Lsn;
use postrider_postgres_replication::pgoutput::Relation;

use super::tracker::TableStates;
use crate::catalog::history::{self, TableHistory};
use crate::catalog::{PublishedTable, TableInfo};
use crate::config::{TableConfig, TableConfigs};
use crate::edition::Edition;
use crate::rules::approval::{opening, withdraw_approvals};
use crate::rules::guard::{EntryUse, RuleView};
use crate::rules::stored_rules::TableNames;
use crate::session::output::Output;
use crate::shared::{Progress, SharedState};
use crate::table::former_columns::TablePast;
use crate::table::names::fill_topic;
use crate::table::topics::{TableTopic, TopicOwners};
use crate::table::{Table, to_relation};
pub(super) use approved::Omission;
use approved::Sightings;

/// Where the rows come from for which a table is built.
#[derive(Clone, Copy)]
enum Origin {
    /// They are read now, with the columns that the catalog has.
    Catalog,
    /// They are changes in the log, of which the first commits at this LSN.
    Log { commit: Lsn },
}

/// What a table is built from.
#[derive(Clone, Copy)]
struct Description<'a> {
    /// The table as the rows have it.
    relation: &'a Relation,
    /// The table as the catalog has it now; `None` if it has been dropped.
    current: Option<&'a TableInfo>,
    origin: Origin,
}

/// The result of building a table.
#[derive(Default)]
pub(super) struct BuiltTable {
    /// `None` if no `[[source.table]]` rule matches, or if the key is not approved.
    pub(super) table: Option<Arc<Table>>,
    pub(super) omission: Option<Omission>,
    /// If set, the table is right only for the changes that had committed when it was built, and
    /// that commit before this LSN.
    pub(super) valid_until: Option<Lsn>,
    /// Whether an approval could add a column that is left out now.
    pub(super) awaits_approval: bool,
}

/// Applies the `[[source.table]]` rules to tables, and runs every check that must pass before a row
/// is encoded.
pub(super) struct TableBuilder {
    shared: Arc<SharedState>,
    consumer: ConsumerName,
    /// The name of the consumer's replication slot.
    slot: String,
    progress: Arc<Progress>,
    /// The system identifier of the cluster, in which the tables' `oid`s are valid.
    system: u64,
    /// The `[[source.table]]` rules as of the last catalog poll.
    pub(super) rules: Arc<TableConfigs>,
    /// Whether only approved columns are sent, as of the last catalog poll, if there was one.
    needs_approval: Option<bool>,
    /// The revision of the last stored rules for whose script this stream has withdrawn approvals.
    script_revision: String,
    edition: Edition,
    /// The topics of the captured tables, as of the last catalog poll.
    topics: TopicOwners,
    /// The parents, former names and approved columns of the published tables, as of the last
    /// catalog poll.
    pub(super) histories: HashMap<u32, TableHistory>,
    sightings: Mutex<Sightings>,
    /// For each table, the values that were left out at its last warning.
    left_out: Mutex<HashMap<u32, Vec<String>>>,
}

impl TableBuilder {
    pub(super) fn new(output: &Output, system: u64, slot: &str) -> Self {
        Self {
            shared: Arc::clone(&output.shared),
            consumer: output.consumer.clone(),
            slot: slot.to_owned(),
            progress: Arc::clone(&output.progress),
            system,
            rules: output.shared.rules(),
            needs_approval: None,
            script_revision: String::new(),
            edition: Edition::default(),
            topics: TopicOwners::default(),
            histories: HashMap::new(),
            sightings: Mutex::default(),
            left_out: Mutex::default(),
        }
    }

    pub(super) async fn load_edition(&mut self) -> Result<()> {
        self.edition = Edition::read(&self.shared.with_rules(&self.rules)).await?;
        self.edition.store_if_missing(&self.shared.store).await
    }

    pub(super) fn needs_approval(&self) -> bool {
        self.needs_approval != Some(false)
    }

    /// Returns the columns that are approved in a table or its partitioned table, or `None` if no
    /// approval is needed.
    pub(super) fn list_approved(&self, id: u32) -> Option<BTreeSet<i16>> {
        let history = self.histories.get(&id).filter(|_| self.needs_approval())?;
        Some(history.find_approvals().list_numbers())
    }

    /// Returns the LSN from which the table's newest column is approved, or 0.
    pub(super) fn find_last_start(&self, id: u32) -> u64 {
        self.histories.get(&id).and_then(|it| it.find_approvals().list_starts().max()).unwrap_or(0)
    }

    pub(super) fn has_new_rules(&self) -> bool {
        !Arc::ptr_eq(&self.rules, &self.shared.rules())
    }

    /// Adopts the relay's current `[[source.table]]` rules, and reads the stored ones. Rules that
    /// no `init` or `reload` has seen are checked once. The boolean says whether the relay's rules
    /// are new.
    pub(super) async fn update_rules(&mut self, states: &TableStates) -> Result<(RuleView, bool)> {
        let rules = self.shared.rules();
        let view = self.shared.sync_rules().await?;
        let checked = lock(&self.shared.sync_state).checked.clone();
        let is_checked = checked.is_some_and(|checked| Arc::ptr_eq(&checked, &view.own));
        if !is_checked && (view.stored.is_none() || !view.is_current) {
            let schemas = states.values().filter_map(|state| state.schema.as_ref());
            let followed = schemas.flat_map(|schema| &schema.numbers).map(|(_, name)| name.clone());
            let followed: BTreeSet<String> = followed.collect();
            let context = self.shared.with_rules(&view.own);
            context.check_rules(view.stored.as_deref(), &followed).await?;
        }
        lock(&self.shared.sync_state).checked = Some(Arc::clone(&view.own));
        let needs_approval = self.shared.needs_approval(&rules);
        if self.needs_approval.is_none() {
            // No `init` or `reload` may have seen these rules, or only one of an earlier release.
            opening::approve_published(&self.shared.with_rules(&rules)).await?;
        }
        if let Some(stored) = view.stored.as_ref().filter(|it| it.is_scripted && view.is_current)
            && stored.revision != self.script_revision
        {
            Box::pin(withdraw_approvals(&self.shared.with_rules(&view.own))).await?;
            self.script_revision.clone_from(&stored.revision);
        }
        let before = self.needs_approval.replace(needs_approval);
        let is_new = !Arc::ptr_eq(&rules, &self.rules) || before == Some(!needs_approval);
        self.rules = rules;
        Ok((view, is_new))
    }

    /// Reads the parents and former names of the published tables, and stores their new parents.
    /// Returns the tables whose parents, former names or approved columns have changed, of which
    /// other columns may now be sent.
    pub(super) async fn update_histories(
        &mut self,
        members: &[PublishedTable],
    ) -> Result<Vec<u32>> {
        let ids: Vec<u32> = members.iter().map(|member| member.id).collect();
        let histories = self.load_histories(&ids).await?;
        let store = &self.shared.store;
        // An approval from a dump goes by names, so it is tied to the restored columns at once.
        let mut restored = Vec::from_iter(histories.iter().map(|(id, history)| {
            history.root.as_ref().map_or((*id, &history.approvals), |(root, all)| (*root, all))
        }));
        restored.retain(|(_, approvals)| approvals.is_restored);
        let restored = Vec::from_iter(HashMap::<u32, _>::from_iter(restored));
        history::store(store.connections(), store.names(), "approved", &restored).await?;
        let mut changed = Vec::new();
        for (id, history) in &histories {
            if history.has_new_parent {
                let sql = history.format_parents(store.names(), &id.to_string());
                store.connections().query("store a table's parents", &sql, &[]).await?;
            }
            if self.histories.get(id).is_some_and(|known| {
                known.parents != history.parents
                    || known.past.names != history.past.names
                    || known.find_approvals().list_numbers()
                        != history.find_approvals().list_numbers()
                    || known
                        .find_approvals()
                        .list_starts()
                        .ne(history.find_approvals().list_starts())
            }) {
                changed.push(*id);
            }
        }
        if self.histories.is_empty() && !histories.is_empty()
            || self.histories.keys().any(|id| !histories.contains_key(id))
        {
            history::prune(store.connections(), store.names()).await?;
        }
        lock(&self.sightings).retain(|id, _| histories.contains_key(id));
        lock(&self.left_out).retain(|id, _| histories.contains_key(id));
        self.histories = histories;
        Ok(changed)
    }

    async fn load_history(&self, id: u32) -> Result<TableHistory> {
        Ok(self.load_histories(&[id]).await?.remove(&id).unwrap_or_default())
    }

    async fn load_histories(&self, ids: &[u32]) -> Result<HashMap<u32, TableHistory>> {
        let store = &self.shared.store;
        history::read(store.connections(), Some(store.names()), ids).await
    }

    /// Records the topics that the current `[[source.table]]` rules give to the captured tables.
    pub(super) fn update_topics(&mut self, states: &TableStates, tables: &[PublishedTable]) {
        let mut owners = TopicOwners::default();
        for member @ PublishedTable { id, names, .. } in tables {
            let rule = self.find_member_rule(states, member);
            let Some(template) = rule.as_ref().map(|rule| &*rule.topic) else { continue };
            let names = names.each_ref().map(String::as_str);
            let topic = &fill_topic(template, names, self.shared.config.envelope, &self.edition);
            owners.add(TableTopic { id: *id, names, template, topic });
        }
        self.topics = owners;
    }

    /// Returns the `[[source.table]]` rule of a table that the last catalog poll found published,
    /// unless the table is excluded.
    pub(super) fn find_member_rule(
        &self,
        states: &TableStates,
        member: &PublishedTable,
    ) -> Option<Cow<'_, TableConfig>> {
        let history = self.histories.get(&member.id)?;
        let used = self.describe_use(states, member.id, [&member.name, &member.root], history);
        used.names.find_unless_excluded(&self.rules, &self.shared.exclude())
    }

    /// Fails if a published table's `[[source.table]]` rule would send more than the rules of the
    /// last `init` or `reload` allow.
    pub(super) fn check_member(
        &self,
        states: &TableStates,
        member: &PublishedTable,
        view: &RuleView,
    ) -> Result<()> {
        let Some(history) = self.histories.get(&member.id) else { return Ok(()) };
        view.check(&self.describe_use(states, member.id, [&member.name, &member.root], history))
    }

    /// Returns the name under which the last `init` or `reload` found the table protected.
    fn find_protected_name(&self, id: u32, history: &TableHistory) -> String {
        let stored = self.shared.stored_rules();
        let Some(stored) = stored.as_deref() else { return String::new() };
        let names = [stored.find_protected_name(self.system, id), &history.past.protected_as];
        names.into_iter().find(|name| stored.tables.is_protective(name)).unwrap_or("").to_owned()
    }

    /// Collects all names by which a table finds its `[[source.table]]` rule, and the key that was
    /// last sent. `names` has the table's own name and that of its partitioned table.
    fn describe_use(
        &self,
        states: &TableStates,
        id: u32,
        names: [&str; 2],
        history: &TableHistory,
    ) -> EntryUse {
        let find_first_name = |id: &u32| states.get(id).map(|state| state.first_name.clone());
        let [name, root] = names.map(str::to_owned);
        let renamed = history.parent_ids.iter().filter_map(find_first_name);
        let names = TableNames {
            own: [
                name,
                root,
                find_first_name(&id).unwrap_or_default(),
                self.find_protected_name(id, history),
            ],
            parents: history.parents.iter().cloned().chain(renamed).collect(),
            levels: history.levels.iter().cloned().collect(),
            former: history.past.names.iter().cloned().collect(),
            is_first_edition: self.edition.is_first(),
        };
        let schema = states.get(&id).and_then(|state| state.schema.as_ref());
        let key = schema.map(|schema| schema.key.clone()).unwrap_or_default();
        EntryUse { rules: Arc::clone(&self.rules), names, key }
    }

    /// Returns the table's past: the schema that was last sent, with the columns that `init` found
    /// protected.
    fn find_past(
        &self,
        states: &TableStates,
        id: u32,
        names: &TableNames,
        history: &TableHistory,
    ) -> TablePast {
        let mut schema = states.get(&id).and_then(|state| state.schema.clone());
        let stored = self.shared.stored_rules();
        let mut protected = BTreeSet::new();
        if !history.past.protected.is_empty() {
            schema.get_or_insert_default().numbers.extend(history.past.protected.iter().cloned());
        }
        if let Some(stored) = stored {
            let numbers = stored.list_protected(self.system, id);
            if !numbers.is_empty() {
                schema.get_or_insert_default().numbers.extend(numbers);
            }
            protected = stored.list_ever_protected(names);
        }
        let own = states.get(&id).and_then(|state| state.metadata.as_ref());
        let mut all = states.values().filter_map(|state| state.metadata.as_ref());
        let seen = own.or_else(|| all.find(|other| other.name == names.own[0]));
        let columns = own.iter().flat_map(|own| &own.columns);
        let columns = columns.map(|(number, column)| (*number, column.name.clone())).collect();
        let key = seen.map(|seen| seen.key.clone()).unwrap_or_default();
        TablePast { schema, protected, key, columns, approved: None }
    }

    /// Builds a table as the catalog describes it. Returns `None` if no `[[source.table]]` rule
    /// matches.
    pub(super) async fn build_from_catalog(
        &self,
        states: &TableStates,
        info: &TableInfo,
    ) -> Result<Option<Arc<Table>>> {
        let history = match self.histories.get(&info.id) {
            Some(history) => history.clone(),
            None => self.load_history(info.id).await?,
        };
        let relation = &to_relation(info);
        let description = Description { relation, current: Some(info), origin: Origin::Catalog };
        Ok(self.build(states, description, &history).await?.table)
    }

    /// Builds a table as the log describes it for a change that commits at the LSN `commit`.
    pub(super) async fn build_from_log(
        &self,
        states: &TableStates,
        (relation, commit): (&Relation, Lsn),
        current: Option<&TableInfo>,
    ) -> Result<BuiltTable> {
        // The table may have been renamed since the last catalog poll, so its former names are read
        // again.
        let history = self.load_history(relation.id).await?;
        let description = Description { relation, current, origin: Origin::Log { commit } };
        self.build(states, description, &history).await
    }

    async fn build(
        &self,
        states: &TableStates,
        description: Description<'_>,
        history: &TableHistory,
    ) -> Result<BuiltTable> {
        let Description { relation, current, .. } = description;
        let name = format!("{}.{}", relation.namespace, relation.name);
        let root = current.map_or("", |info| &info.root);
        let names = self.describe_use(states, relation.id, [&name, root], history).names;
        let Some(rule) = names.find_unless_excluded(&self.rules, &self.shared.exclude()) else {
            return Ok(BuiltTable::default());
        };
        let mut past = self.find_past(states, relation.id, &names, history);
        // People end the protection once the private columns are dropped. Older changes have them.
        if let (Origin::Log { commit }, Some(state)) =
            (description.origin, states.get(&relation.id))
            && !self.needs_approval()
            && (state.approved.is_some() || commit.0 < state.approved_until)
        {
            past.approved = Some(history.find_approvals().list_names());
        }
        let table =
            Table::build((&self.shared, &self.edition), relation, current, &rule, &past).await?;
        let built = if self.needs_approval() {
            Box::pin(self.keep_approved(table, description, (history, &past))).await?
        } else {
            BuiltTable { table: Some(Arc::new(table)), ..BuiltTable::default() }
        };
        if let Some(table) = &built.table {
            self.admit(states, table, relation, current, history).await?;
        }
        Ok(built)
    }
}
