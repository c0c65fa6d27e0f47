//! Plans which tables the source's two publications should hold, and checks that they do. One
//! publication has all operations, the other only inserts and truncates.
//!
//! Invariant: no plan makes an update or a delete of the application fail, and no plan changes a
//! publication that Postrider has not made for this outbox.

pub(crate) mod blocked;
pub(crate) mod capture;
pub(crate) mod former_relays;
pub(crate) mod held_back;
pub(crate) mod init;
pub(crate) mod key_advice;
pub(crate) mod member;
pub(crate) mod remedy;
pub(crate) mod script;
pub(crate) mod selection;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use postrider_core::{Error, Notice, Result};
use postrider_postgres_session::{
    Connections, Param, ReadCell, only_row, quote_identifier, quote_literal,
};
use postrider_store_postgres::PostgresConfig;
use postrider_store_postgres::tables::{Names, Removal, build_names};
use tokio_postgres::types::Type;

use crate::catalog::{self, TableInfo, history};
use crate::config::{ApplyOn, ChangesConfig, PartitionName, TableConfig, TableConfigs};
use crate::edition::Edition;
use crate::publication::former_relays::COMMENT_SUFFIX;
use crate::publication::key_advice::{KeyAdvice, Partitions};
use crate::publication::member::{PresentMember, Transition, WantedMember, can_publish};
use crate::publication::remedy::advise_full_identity;
use crate::publication::script::Script;
use crate::publication::selection::{ChosenTable, UncapturedKind, UncapturedTable};
use crate::rules::entry_checks::EntryCheck;
use crate::shared::SharedState;
use crate::table::row_key::has_old_rows;
use crate::{codes, filter};

/// For each of the publications `$1`, reads whether it exists, its comment, and whether it has our
/// options. Only the first publication has updates and deletes. `$2` is
/// `publish_via_partition_root`.
const PUBLICATIONS: &str = "SELECT p.oid IS NOT NULL, obj_description(p.oid, 'pg_publication'),
        coalesce(p.pubinsert AND p.pubtruncate AND p.pubupdate = (g.n = 1)
            AND p.pubdelete = (g.n = 1) AND p.pubviaroot = $2
            AND coalesce(to_jsonb(p) ->> 'pubgencols', 's') = 's', false),
        current_setting('server_version_num')::integer, current_setting('wal_level')
    FROM unnest($1::text[]) WITH ORDINALITY AS g (name, n)
    LEFT JOIN pg_publication AS p ON p.pubname = g.name ORDER BY g.n";

/// Drops the outbox's publications, and notes the names of its slots for [`DROP_SLOTS`]. It runs
/// before the outbox is removed, while those names are still stored.
const DROP_PUBLICATIONS: &str = "DO $do$
DECLARE
    found text;
BEGIN
    FOR found IN SELECT pubname FROM pg_publication
        WHERE obj_description(oid, 'pg_publication')
            IN (current_setting('postrider.comment'), current_setting('postrider.later_comment'))
    LOOP
        EXECUTE format('DROP PUBLICATION %I', found);
    END LOOP;
    IF EXISTS (SELECT FROM pg_class
        WHERE relnamespace = to_regnamespace({schema_ident_text}) AND relname = 'change_state')
    THEN
        PERFORM set_config('postrider.slots', string_agg(state ->> 'slot', ' '), true)
        FROM {schema}.change_state WHERE outbox = {outbox_text} AND relation = 0;
    END IF;
END
$do$;
";

/// Drops the outbox's slots. It runs last, because a rollback does not bring a slot back. The
/// server's process can hold a slot for a moment after its relay has ended, so this waits up to ten
/// seconds.
const DROP_SLOTS: &str = "DO $do$
DECLARE
    slots text[] := string_to_array(current_setting('postrider.slots', true), ' ');
BEGIN
    FOR attempt IN 1..200 LOOP
        EXIT WHEN NOT EXISTS (SELECT FROM pg_replication_slots
            WHERE slot_name = ANY (slots) AND active AND database = current_database());
        PERFORM pg_sleep(0.05);
    END LOOP;
    PERFORM pg_drop_replication_slot(slot_name) FROM pg_replication_slots
    WHERE slot_name = ANY (slots) AND plugin = 'pgoutput' AND database = current_database();
END
$do$;
";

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
    pub notes: Vec<String>,
    /// The sentences of `notes`, with their codes.
    pub notices: Vec<Notice>,
}

/// One table that the settings match, and how it is published.
pub(crate) struct MatchedTable {
    pub(crate) info: TableInfo,
    pub(crate) chosen: ChosenTable,
    wanted: WantedMember,
    pub(crate) notes: Vec<Notice>,
    pub(crate) key: Vec<String>,
    /// The index of the table's publication, if the table is in exactly one and that publication
    /// has everything that the `[[source.table]]` rule sends.
    present: Option<usize>,
}

impl MatchedTable {
    /// Returns whether the publications lack the table, or its updates and deletes.
    pub(crate) fn needs_publishing(&self) -> bool {
        self.info.publication.is_none() || self.present > Some(self.wanted.publication)
    }
}

/// Which tables `PublicationSetup::select` compares with the `[[source.table]]` rules.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    /// The tables that are not in the publication of all operations, or have a column list or row
    /// filter there.
    Incomplete,
}

/// The result of comparing the `[[source.table]]` rules with the database's tables.
pub(crate) struct Selection {
    /// The tables that can be published, sorted by name.
    pub(crate) matched: Vec<MatchedTable>,
    /// The tables that are missing or do not fit their `[[source.table]]` rule. One that is
    /// published already stays published.
    refused: Vec<UncapturedTable>,
    /// The published tables that the settings no longer ask for.
    pub(crate) unwanted: Vec<u32>,
    present: HashMap<u32, Vec<PresentMember>>,
    publications: Vec<PublicationInfo>,
    version: i32,
    has_former_relay: bool,
    edition: Edition,
}

impl Selection {
    /// Returns every table that a `[[source.table]]` rule asks for and that is not captured as
    /// configured.
    pub(crate) fn list_uncaptured(&self) -> Vec<UncapturedTable> {
        let unpublished_tables =
            self.matched.iter().filter(|one| one.present != Some(one.wanted.publication));
        let unpublished = unpublished_tables
            .map(|one| UncapturedTable::unpublished(&one.info, one.chosen.is_exact));
        self.refused.iter().cloned().chain(unpublished).collect()
    }

    /// Fails if a table that a `[[source.table]]` rule names exactly can't be captured.
    fn check(self) -> Result<Self> {
        match self.refused.iter().find(|one| one.is_exact) {
            Some(refused) => {
                Err(Error::permanent(refused.problem.text.clone()).with_code(codes::TABLES_ENTRY))
            }
            None => Ok(self),
        }
    }

    fn list_present(&self, id: u32) -> &[PresentMember] {
        self.present.get(&id).map_or(&[], Vec::as_slice)
    }

    fn is_closed_to_former_relays(&self) -> bool {
        self.publications.iter().any(|found| found.is_closed_to_former_relays)
    }
}

struct PublicationInfo {
    exists: bool,
    is_closed_to_former_relays: bool,
    has_options: bool,
    version: i32,
    wal_level: String,
}

/// Plans the publications of one outbox from its settings.
pub(crate) struct PublicationSetup<'a> {
    pub(crate) connections: &'a Connections,
    pub(crate) names: &'a Names,
    pub(crate) config: &'a ChangesConfig,
    exclude: Arc<[String]>,
}

fn format_comment(names: &Names) -> String {
    format!(
        "Made by postrider init for {}.{}",
        quote_identifier(names.schema()),
        quote_identifier(names.outbox())
    )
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
        let exclude = config.exclude.as_slice().into();
        PublicationSetup { connections: &connections, names: &names, config: &config, exclude }
            .plan(&config.tables)
            .await
    })
}

/// Prepares the removal of an outbox with its slots and publications. Not public API.
///
/// # Errors
/// `Permanent` for impossible settings.
#[doc(hidden)]
pub fn prepare_removal(database: &PostgresConfig, config: &ChangesConfig) -> Result<Removal> {
    let names = build_names(database);
    config.check(names.outbox())?;
    let [comment, later] =
        ["", COMMENT_SUFFIX].map(|suffix| quote_literal(&(format_comment(&names) + suffix)));
    let before = format!(
        "SET LOCAL postrider.comment = {comment};\n\
         SET LOCAL postrider.later_comment = {later};\n{}",
        names.fill(DROP_PUBLICATIONS)
    );
    Ok(Removal::new(database, &before, DROP_SLOTS))
}

/// Refuses a new or changed filter that does not fit one of its tables.
pub(crate) async fn check_new_filters(
    shared: &SharedState,
    rules: &TableConfigs,
    exclude: &[String],
) -> Result<()> {
    let former = shared.rules();
    let is_new = |rule: &TableConfig| {
        let is_same = |old: &TableConfig| old.name == rule.name && old.filter == rule.filter;
        rule.filter.is_some() && !former.0.iter().any(is_same)
    };
    if !rules.0.iter().any(is_new) {
        return Ok(());
    }
    let PublicationSetup { connections, names, config, .. } = PublicationSetup::new(shared);
    let settings = (config, &Edition::read(connections, names, config).await?);
    let (mut chosen, _) =
        selection::choose(connections, (names, Some(names)), settings, (rules, exclude)).await?;
    chosen.retain(|_, table| is_new(&table.rule));
    let ids: Vec<u32> = chosen.keys().copied().collect();
    for info in shared.describe(&ids).await? {
        let Some(table) = chosen.get(&info.id) else { continue };
        if let Some(problem) = filter::find_problem(connections, &info, &table.rule).await? {
            let name = info.name();
            return Err(Error::permanent(format!("table {name:?} can't be published: {problem}"))
                .with_code(codes::TABLES_ENTRY));
        }
    }
    Ok(())
}

/// Refuses publications that are missing or would leave changes out.
pub(crate) async fn check(shared: &SharedState) -> Result<()> {
    let found = PublicationSetup::new(shared).read_publications().await?;
    for (name, found) in shared.config.list_publications().iter().zip(&found) {
        if found.wal_level != "logical" {
            return Err(Error::permanent(format!("the server's wal_level is {}", found.wal_level))
                .with_remedy("run ALTER SYSTEM SET wal_level = logical and restart the server")
                .with_code(codes::WAL_LEVEL));
        }
        if !found.has_options {
            return Err(Error::permanent(format!(
                "publication {} is missing or has different options",
                quote_identifier(name)
            ))
            .with_remedy("run postrider init as the tables' owner")
            .with_code(codes::TABLES_PUBLICATIONS));
        }
    }
    Ok(())
}

impl<'a> PublicationSetup<'a> {
    pub(crate) fn new(shared: &'a SharedState) -> Self {
        let store = &shared.store;
        Self {
            connections: store.connections(),
            names: store.names(),
            config: &shared.config,
            exclude: shared.exclude(),
        }
    }

    async fn read_publications(&self) -> Result<Vec<PublicationInfo>> {
        let names = self.config.list_publications();
        let comment = format_comment(self.names);
        let params: [Param<'_>; 2] = [
            (&&names[..], Type::TEXT_ARRAY),
            (&(self.config.partition_name == PartitionName::Root), Type::BOOL),
        ];
        let rows = self.connections.query("check the publications", PUBLICATIONS, &params).await?;
        only_row(&rows)?;
        let mut all = Vec::new();
        for (row, name) in rows.iter().zip(&names) {
            let suffix = row.cell::<Option<&str>>(1)?.and_then(|text| text.strip_prefix(&comment));
            let found = PublicationInfo {
                exists: row.cell(0)?,
                is_closed_to_former_relays: suffix == Some(COMMENT_SUFFIX),
                has_options: row.cell(2)?,
                version: row.cell(3)?,
                wal_level: row.cell(4)?,
            };
            if found.exists && !found.is_closed_to_former_relays && suffix != Some("") {
                return Err(Error::permanent(format!(
                    "publication {} was not created for this source",
                    quote_identifier(name)
                ))
                .with_remedy("set publication to another name")
                .with_code(codes::TABLES_PUBLICATIONS));
            }
            all.push(found);
        }
        Ok(all)
    }

    /// Compares the `[[source.table]]` rules with the database's tables. A table that does not fit
    /// is listed in the result, and causes no error.
    pub(crate) async fn select(&self, rules: &TableConfigs, scope: Scope) -> Result<Selection> {
        let Self { connections, names, config, .. } = *self;
        let publications = self.read_publications().await?;
        let stored = history::has_records(connections, names).await?.then_some(names);
        let has_former_relay =
            stored.is_some() && former_relays::is_connected(connections, names).await?;
        let present = member::list_present(connections, &config.list_publications()).await?;
        let edition = Edition::read(connections, names, config).await?;
        let entries = (rules, &*self.exclude);
        let (mut chosen, refused) =
            selection::choose(connections, (names, stored), (config, &edition), entries).await?;
        let is_unwanted = |id: &u32| scope == Scope::All && !chosen.contains_key(id);
        let mut selection = Selection {
            matched: Vec::new(),
            refused,
            unwanted: present.keys().copied().filter(is_unwanted).collect(),
            present,
            version: publications.first().map_or(0, |found| found.version),
            publications,
            has_former_relay,
            edition,
        };
        selection.unwanted.sort_unstable();
        let is_in_scope = |id: &u32| {
            scope == Scope::All || selection.list_present(*id).iter().all(PresentMember::is_limited)
        };
        let ids: Vec<u32> = chosen.keys().copied().filter(is_in_scope).collect();
        let tables = catalog::describe(connections, &ids, &config.list_publications()).await?;
        let partitions = Partitions::read(connections, &tables).await?;
        let withheld = member::list_withheld_by_parents(
            connections,
            &chosen,
            &selection.present,
            selection.version,
        )
        .await?;
        for info in tables {
            let Some(chosen) = chosen.remove(&info.id) else { continue };
            let name = info.name();
            let is_exact = chosen.is_exact;
            let kind = UncapturedKind::of(&info);
            let mut member = match withheld.get(&info.id) {
                Some(column) => Err(describe_withheld(column)),
                None => self.choose_member(info, chosen, &selection, &partitions),
            };
            if let Ok(one) = &member
                && (scope == Scope::All || one.present != Some(one.wanted.publication))
                && let Some(text) =
                    filter::find_problem(connections, &one.info, &one.chosen.rule).await?
            {
                member = Err(text);
            }
            match member {
                Ok(matched) => selection.matched.push(matched),
                Err(text) => {
                    selection.refused.push(UncapturedTable::unfit(&name, kind, is_exact, &text));
                }
            }
        }
        Ok(selection)
    }

    /// Returns how a table is to be published, or why it can't be.
    fn choose_member(
        &self,
        mut info: TableInfo,
        chosen: ChosenTable,
        selection: &Selection,
        partitions: &Partitions,
    ) -> Result<MatchedTable, String> {
        let rule = &chosen.rule;
        let version = selection.version;
        let present = selection.list_present(info.id);
        let has_list = present.iter().any(|one| one.columns.is_some());
        let has_filter = present.iter().any(|one| one.has_filter);
        let is_on_server = rule.apply_on == ApplyOn::Server;
        // While a relay of release 1516d68 is connected, the publication keeps its column lists and
        // row filters. Otherwise that relay would send excluded rows, or read the table again.
        let waits = selection.has_former_relay;
        // Once a filter has moved to the relay, release 1516d68 can never read this source again.
        // So with `edition = 1` the filter stays on the server until the owner changes the edition.
        let keeps_filter = (waits || selection.edition.is_first() && version >= 150_000)
            && (has_filter || !selection.is_closed_to_former_relays());
        let filter = if is_on_server || keeps_filter { rule.filter.clone() } else { None };
        let withheld = member::list_withheld(&info, rule, present, version);
        let withheld_note = withheld.first().map(|column| describe_withheld(&column.name));
        // The server refuses updates of a table that has both a column list and a full replica
        // identity.
        let can_list = version >= 150_000
            && !info.is_full
            && !(info.is_partitioned && self.config.partition_name == PartitionName::Leaf);
        let sent = info.columns.iter().filter(|column| {
            member::is_sent(&info, rule, &column.name)
                && !withheld.iter().any(|withheld| withheld.number == column.number)
        });
        let is_listed = can_list
            && (is_on_server || waits && has_list || !withheld.is_empty())
            && sent.clone().count() < info.columns.len();
        let sent = sent.filter(|column| can_publish(&column.generated, version));
        let sent: BTreeSet<i16> = sent.map(|column| column.number).collect();
        let can_have_filter = filter.is_some() || !selection.is_closed_to_former_relays();
        let allowed = if can_have_filter { rule.filter.as_ref() } else { None };
        let is_narrowed =
            present.iter().any(|one| one.is_narrower(&sent, allowed, &chosen.history));
        let columns = is_listed.then_some(sent);
        let publication = usize::from(!(info.has_identity && has_old_rows(rule)));
        let wanted = WantedMember { publication, columns, filter };
        if is_listed && publication == 0 {
            info.partial_publication.get_or_insert_with(|| self.config.publication.clone());
        }
        let is_in_wanted = matches!(present, [one] if one.publication == publication);
        let is_changed =
            !is_in_wanted || has_list != is_listed || has_filter != wanted.filter.is_some();
        let keys =
            KeyAdvice::new(&info, rule, (self.config, &selection.edition, version), partitions);
        let problem = find_problem(&info, rule, version, &keys)
            .or_else(|| if can_list { None } else { withheld_note.clone() })
            .or_else(|| (is_changed && !chosen.is_owned).then(|| describe_owner(&info)));
        if let Some(problem) = problem {
            return Err(problem);
        }
        let mut notes = [keys.list_notes(), list_notes(&info, rule, version)].concat();
        notes.extend(withheld_note.map(|text| codes::TABLES_SKIPPED.notice(text)));
        if is_on_server {
            notes.extend(wanted.describe_widened(present).map(Notice::from));
        }
        notes.extend(describe_server_form(&wanted, rule, selection, (has_list, has_filter)));
        let present = match present {
            [one] if !is_narrowed => Some(one.publication),
            _ => None,
        };
        Ok(MatchedTable { key: keys.key, info, chosen, wanted, notes, present })
    }

    /// Returns the script that publishes the tables in `selection.matched`, and removes those in
    /// `selection.unwanted`.
    pub(crate) async fn build_script(&self, selection: &Selection) -> Result<Script> {
        let publications = self.config.list_publications();
        let remove = |id: &u32| member::remove(*id, selection.list_present(*id), &publications);
        let mut changes: Vec<_> = selection.unwanted.iter().map(remove).collect();
        let was_closed = selection.is_closed_to_former_relays();
        let can_have_readers = selection.publications.iter().any(|found| found.exists);
        let mut is_closed = was_closed;
        for MatchedTable { info, chosen, wanted, .. } in &selection.matched {
            let ChosenTable { rule, history, .. } = chosen;
            let present = selection.list_present(info.id);
            let version = selection.version;
            let transition = Transition { info, rule, history, present, wanted, version };
            let mut change = transition.plan(self.connections, self.names, &publications).await?;
            if rule.filter.is_some() && wanted.filter.is_none() {
                is_closed = true;
                let is_exposed = !was_closed || present.iter().any(|one| one.has_filter);
                let needs_guard = is_exposed && change.is_added && can_have_readers;
                change.guard = needs_guard.then(|| self.names.fill(former_relays::REFUSE));
            }
            if !change.statements.is_empty() || change.has_filter {
                changes.push(change);
            }
        }
        let suffix = if is_closed { COMMENT_SUFFIX } else { "" };
        let comment = quote_literal(&(format_comment(self.names) + suffix));
        let publication = self.config.publication.clone();
        let mut script = Script { publication, comments: Vec::new(), setup: Vec::new(), changes };
        for (index, (name, found)) in publications.iter().zip(&selection.publications).enumerate() {
            let name = quote_identifier(name);
            let options = format!(
                "publish = '{}', publish_via_partition_root = {}{}",
                ["insert, update, delete, truncate", "insert, truncate"][index],
                self.config.partition_name == PartitionName::Root,
                if found.version >= 180_000 { ", publish_generated_columns = stored" } else { "" }
            );
            let comment = format!("COMMENT ON PUBLICATION {name} IS {comment}");
            if !found.exists {
                script
                    .setup
                    .extend([format!("CREATE PUBLICATION {name} WITH ({options})"), comment]);
                continue;
            }
            if is_closed && !found.is_closed_to_former_relays {
                script.comments.push(comment);
            }
            if !found.has_options {
                script.setup.push(format!("ALTER PUBLICATION {name} SET ({options})"));
            }
        }
        Ok(script)
    }

    /// Checks the `[[source.table]]` rules, and returns the statements that store them.
    pub(crate) async fn plan_store(&self, rules: &TableConfigs) -> Result<Vec<String>> {
        let Self { connections, names, config, .. } = *self;
        let exclude = Arc::clone(&self.exclude);
        EntryCheck { connections, names, config, rules, exclude }.plan_store().await
    }

    pub(crate) async fn select_for_init(&self, rules: &TableConfigs) -> Result<Selection> {
        self.select(rules, Scope::All).await?.check()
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

    pub(crate) async fn plan(&self, rules: &TableConfigs) -> Result<Plan> {
        let store = self.plan_store(rules).await?;
        let selection = self.select_for_init(rules).await?;
        let script = self.build_init(store, &selection).await?;
        let statements = script.list_statements();
        let Selection { matched, refused, .. } = selection;
        let ids: Vec<u32> = matched.iter().map(|one| one.info.id).collect();
        let sizes = catalog::measure(self.connections, &ids).await?;
        let tables =
            matched.into_iter().map(|MatchedTable { info, notes, key, .. }| PlannedTable {
                name: info.name(),
                bytes: sizes.iter().find(|(id, _)| *id == info.id).map_or(0, |(_, bytes)| *bytes),
                rows: info.rows,
                key,
                notes: Notice::into_texts(notes.clone()),
                notices: notes,
            });
        let skipped = refused.into_iter().map(|one| one.problem).collect();
        Ok(Plan { statements, tables: tables.collect(), skipped })
    }
}

fn describe_withheld(column: &str) -> String {
    format!(
        "the publication keeps column {column:?} back, because it may be a hidden column under a \
         new name; add it to `hide`, or name it in `columns` to send it; then run postrider init"
    )
}

fn describe_owner(info: &TableInfo) -> String {
    format!(
        "another role owns it; run postrider init as a superuser, or as a member of the role that \
         owns {}",
        info.quote_name()
    )
}

/// Returns a notice about the cost of a column list or row filter on the server. `had` says whether
/// the table has a column list, and whether it has a row filter, before `init`.
fn describe_server_form(
    wanted: &WantedMember,
    rule: &TableConfig,
    selection: &Selection,
    had: (bool, bool),
) -> Option<Notice> {
    let has = (wanted.columns.is_some(), wanted.filter.is_some());
    let step = if has == (false, false) {
        (had != has).then_some("run postrider init to apply the settings in the relay instead")?
    } else if rule.apply_on == ApplyOn::Server {
        "after you add a column, run postrider init. With apply_on = \"relay\" none of this applies"
    } else if has.1 && selection.edition.is_first() {
        "the filter stays in edition 1; set edition = 2 and run postrider init to apply it in the \
         relay, after which release 1516d68 can no longer read this source"
    } else if selection.has_former_relay {
        "it stays while a relay of an earlier release is connected; run postrider init when all \
         relays are upgraded"
    } else {
        "it stays while it keeps a column back"
    };
    Some(codes::TABLES_LIMITS.notice(format!(
        "with a column list or row filter in the publication, the server refuses to drop or retype \
         the columns in it, DROP COLUMN … CASCADE ends the table's capture, and another replica \
         identity can make updates fail; {step}"
    )))
}

fn find_problem(
    info: &TableInfo,
    rule: &TableConfig,
    version: i32,
    keys: &KeyAdvice<'_>,
) -> Option<String> {
    let table = info.quote_name();
    let mut named = rule.columns.iter().chain(&rule.hide).chain(&rule.hash);
    let unknown = named.find(|name| !info.columns.iter().any(|column| column.name == **name));
    let unpublished = info.columns.iter().find(|column| {
        let is_identity = info.is_key(&column.name) || info.is_full && version >= 180_000;
        is_identity && !can_publish(&column.generated, version)
    });
    Some(if !info.is_logged {
        format!(
            "it is UNLOGGED, or a partition is; run ALTER TABLE {table} SET LOGGED, or the same \
             for the partition; that rewrites it, and blocks its use meanwhile"
        )
    } else if let Some(name) = unknown
        && rule.name == info.name()
    {
        format!("the table has no column {name:?}; correct its [[source.table]]")
    } else if let Some(name) = rule.hide.iter().find(|name| keys.key.contains(name)) {
        format!(
            "column {name:?} is part of the table's key; move it from the `hide` list to the \
             `hash` list"
        )
    } else if let Some(column) = unpublished {
        format!(
            "the generated column {:?} is part of the table's key or replica identity, and this \
             server does not publish it; choose another replica identity",
            column.name
        )
    } else if rule.filter.is_some() && rule.apply_on == ApplyOn::Server && version < 150_000 {
        "a filter on the server needs PostgreSQL 15".to_owned()
    } else if !rule.operations.is_empty() && has_old_rows(rule) && !info.has_identity {
        format!("updates and deletes need a replica identity; {}", keys.format_remedy())
    } else if info.other_identity.is_some() && has_old_rows(rule) {
        format!("a partition has another replica identity; {}", keys.format_partition_remedy())
    } else {
        return keys.find_problem();
    })
}

fn list_notes(info: &TableInfo, rule: &TableConfig, version: i32) -> Vec<Notice> {
    let mut notes = Vec::new();
    if info.is_partitioned && info.has_identity && info.identity != "d" {
        notes.push(codes::TABLES_LIMITS.notice(
            "a new partition does not inherit the table's replica identity; set it before you \
             insert the first row, or updates of the partition can fail",
        ));
    }
    if rule.changed_only && !info.is_full {
        notes.push(codes::TABLES_IDENTITY.notice(format!(
            "changed_only has no effect without the old row; {}",
            advise_full_identity(info)
        )));
    }
    if let Some(column) = info.columns.iter().find(|one| !can_publish(&one.generated, version)) {
        notes.push(codes::TABLES_LIMITS.notice(format!(
            "this server does not publish the generated column {:?}",
            column.name
        )));
    }
    notes
}
