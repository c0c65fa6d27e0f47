//! Decides how one table is published: in which publication, with which columns and which rows.

use std::collections::BTreeSet;

use postrider_core::Notice;

use crate::catalog::TableInfo;
use crate::codes;
use crate::config::{ApplyOn, Envelope, PartitionName, TableConfig};
use crate::publication::comparison::Selection;
use crate::publication::key_advice::{KeyAdvice, Partitions};
use crate::publication::member::{self, PresentMember, WantedMember, can_publish};
use crate::publication::remedy::advise_full_identity;
use crate::publication::selection::ChosenTable;
use crate::shared::RuleContext;
use crate::table::row_key::has_old_rows;

/// Says how to decide about a column that is hidden on a guess. An edit of a pattern would change
/// other tables too, and a new entry without the pattern's settings would protect less.
const GUESS_REMEDY: &str = "in the table's own entry, add it to `hide`, or list all columns to \
    send in `columns`; if the table has no entry of its own, first copy the matching entry with \
    its `hash` and all other settings, and put the copy above it; then run postrider init and \
    postrider reload";

/// One table that the settings match, and how it is published.
pub(crate) struct MatchedTable {
    pub(crate) info: TableInfo,
    pub(crate) chosen: ChosenTable,
    pub(super) wanted: WantedMember,
    pub(crate) notes: Vec<Notice>,
    pub(crate) key: Vec<String>,
    /// The index of the table's publication, if the table is in exactly one and that publication
    /// has everything that the `[[source.table]]` rule sends.
    pub(super) present: Option<usize>,
}

impl MatchedTable {
    /// Returns whether the publications lack the table, or its updates and deletes.
    pub(crate) fn needs_publishing(&self) -> bool {
        self.info.publication.is_none() || self.present > Some(self.wanted.publication)
    }
}

impl RuleContext<'_> {
    /// Returns how a table is to be published, or why it can't be.
    pub(super) fn choose_member(
        &self,
        mut info: TableInfo,
        chosen: ChosenTable,
        selection: &Selection,
        partitions: &Partitions,
    ) -> Result<MatchedTable, Notice> {
        let rule = &chosen.rule;
        let version = selection.version;
        let present = selection.list_present(info.id);
        let has_list = present.iter().any(|one| one.columns.is_some());
        let has_filter = present.iter().any(|one| one.has_filter);
        let withheld = member::list_withheld(&info, rule, present, version);
        let withheld_note = withheld.first().map(|column| describe_withheld(&column.name));

        // 1. Decide what the publication should list.
        let sent = Vec::from_iter(info.columns.iter().filter(|column| {
            member::is_sent(&info, rule, &column.name)
                && !withheld.iter().any(|withheld| withheld.number == column.number)
        }));
        let is_on_server = rule.apply_on == ApplyOn::Server;
        let needs_list = is_on_server || !withheld.is_empty();
        let can_list = self.can_list_columns(&info, version);
        let is_listed = can_list && needs_list && sent.len() < info.columns.len();
        let publishable = sent.iter().filter(|column| can_publish(&column.generated, version));
        let sent: BTreeSet<i16> = publishable.map(|column| column.number).collect();
        let wanted = WantedMember {
            publication: if info.has_identity && has_old_rows(rule) { 0 } else { 1 },
            columns: is_listed.then(|| sent.clone()),
            filter: choose_server_filter(rule, selection, has_filter),
        };
        if is_listed && wanted.publication == 0 {
            info.partial_publication.get_or_insert_with(|| self.config.publication.clone());
        }

        // 2. Refuse a table that can't be published in that way.
        let keys =
            KeyAdvice::new(&info, rule, (self.config, &selection.edition, version), partitions);
        if let Some(problem) = find_problem(&info, rule, version, &keys) {
            return Err(problem);
        }
        if !can_list && let Some(problem) = withheld_note {
            return Err(problem);
        }
        let is_unchanged = matches!(present, [one] if one.publication == wanted.publication)
            && has_list == is_listed
            && has_filter == wanted.filter.is_some();
        if !is_unchanged && !chosen.is_owned {
            return Err(describe_owner(&info));
        }

        // 3. Say what limits the table has.
        let mut notes = self.list_all_notes(&info, rule, version, &keys);
        notes.extend(withheld_note);
        if is_on_server {
            notes.extend(wanted.describe_widened(present));
        }
        notes.extend(describe_server_form(&wanted, rule, selection, (has_list, has_filter)));
        let present = find_sufficient_publication(present, &sent, &wanted, &chosen, selection);
        Ok(MatchedTable { key: keys.key, info, chosen, wanted, notes, present })
    }

    /// Returns whether a publication can have a column list for the table. The server refuses
    /// updates of a table that has both a column list and a full replica identity.
    fn can_list_columns(&self, info: &TableInfo, version: i32) -> bool {
        let is_sent_by_partition =
            info.is_partitioned && self.config.partition_name == PartitionName::Leaf;
        version >= 150_000 && !info.is_full && !is_sent_by_partition
    }

    fn list_all_notes(
        &self,
        info: &TableInfo,
        rule: &TableConfig,
        version: i32,
        keys: &KeyAdvice<'_>,
    ) -> Vec<Notice> {
        let mut notes = [keys.list_notes(), list_notes(info, rule, version)].concat();
        if self.config.envelope == Envelope::DebeziumSchemas {
            notes.extend(describe_null_in_deletes(info, rule, &keys.key));
        }
        notes
    }
}

/// Returns the row filter that the publication should have. `has_filter` says whether it has one.
/// In edition 1, filters apply on the server unless they have moved to the relay already.
fn choose_server_filter(
    rule: &TableConfig,
    selection: &Selection,
    has_filter: bool,
) -> Option<String> {
    let is_default = selection.edition.is_first() && selection.version >= 150_000;
    let stays = is_default && (has_filter || !selection.has_relay_filters());
    if rule.apply_on == ApplyOn::Server || stays { rule.filter.clone() } else { None }
}

/// Returns `MatchedTable::present`. `sent` has the numbers of the columns that the rule sends.
fn find_sufficient_publication(
    present: &[PresentMember],
    sent: &BTreeSet<i16>,
    wanted: &WantedMember,
    chosen: &ChosenTable,
    selection: &Selection,
) -> Option<usize> {
    let [member] = present else { return None };
    // After the filters have moved to the relay, a row filter that is not wanted is a leftover.
    let can_have_filter = wanted.filter.is_some() || !selection.has_relay_filters();
    let filter = if can_have_filter { chosen.rule.filter.as_ref() } else { None };
    (!member.is_narrower(sent, filter, &chosen.history)).then_some(member.publication)
}

/// Says why a column is hidden on a guess. `effect` names the column, and says what happens to it.
pub(crate) fn describe_guess(effect: &str) -> Notice {
    let problem = format!("{effect}, because it may be a hidden or hashed column under a new name");
    codes::TABLES_SKIPPED.notice(problem).with_remedy(GUESS_REMEDY)
}

pub(super) fn describe_withheld(column: &str) -> Notice {
    describe_guess(&format!("the publication keeps column {column:?} back"))
}

fn describe_owner(info: &TableInfo) -> Notice {
    Notice::new(None, "another role owns it").with_remedy(format!(
        "run postrider init as a member of the role that owns {}; if that role does not own \
         Postrider's tables, give this source a `schema` of its own",
        info.quote_name()
    ))
}

/// Returns a notice about the cost of a column list or row filter on the server. `had` says whether
/// the table has a column list, and whether it has a row filter, before `init`.
fn describe_server_form(
    wanted: &WantedMember,
    rule: &TableConfig,
    selection: &Selection,
    had: (bool, bool),
) -> Option<Notice> {
    let wants_either = wanted.columns.is_some() || wanted.filter.is_some();
    if !wants_either && had == (false, false) {
        return None;
    }
    let step = if !wants_either {
        "run postrider init to apply the settings in the relay instead"
    } else if rule.apply_on == ApplyOn::Server {
        "after you add a column, run postrider init. With apply_on = \"relay\" none of this applies"
    } else if wanted.filter.is_some() && selection.edition.is_first() {
        "the filter stays in edition 1; set edition = 2 and run postrider init to apply it in the \
         relay"
    } else {
        "it stays while it keeps a column back"
    };
    Some(
        codes::TABLES_LIMITS
            .notice(
                "with a column list or row filter in the publication, the server refuses to drop \
                 or retype the columns in it, DROP COLUMN … CASCADE ends the table's capture, and \
                 another replica identity can make updates fail",
            )
            .with_remedy(step),
    )
}

/// Returns why the table can't be published under the rule, with the remedy.
fn find_problem(
    info: &TableInfo,
    rule: &TableConfig,
    version: i32,
    keys: &KeyAdvice<'_>,
) -> Option<Notice> {
    let table = info.quote_name();
    let mut named = rule.columns.iter().chain(&rule.hide).chain(&rule.hash);
    let unknown = named.find(|name| info.find_column(name).is_none());
    let unpublished = info.columns.iter().find(|column| {
        let is_identity = info.is_key(&column.name) || info.is_full && version >= 180_000;
        is_identity && !can_publish(&column.generated, version)
    });
    Some(if !info.is_logged {
        Notice::new(None, "it is UNLOGGED, or a partition is").with_remedy(format!(
            "run ALTER TABLE {table} SET LOGGED, or the same for the partition; that rewrites it, \
             and blocks its use meanwhile"
        ))
    } else if let Some(name) = unknown
        && rule.name == info.name()
    {
        Notice::new(None, format!("the table has no column {name:?}"))
            .with_remedy("correct its [[source.table]]")
    } else if let Some(name) = rule.hide.iter().find(|name| keys.key.contains(name)) {
        Notice::new(None, format!("column {name:?} is part of the table's key"))
            .with_remedy("move it from the `hide` list to the `hash` list")
    } else if let Some(column) = unpublished {
        Notice::new(
            None,
            format!(
                "the generated column {:?} is part of the table's key or replica identity, and \
                 this server does not publish it",
                column.name
            ),
        )
        .with_remedy("choose another replica identity")
    } else if rule.filter.is_some() && rule.apply_on == ApplyOn::Server && version < 150_000 {
        Notice::new(None, "a filter on the server needs PostgreSQL 15")
    } else if has_old_rows(rule) && !info.has_identity && info.publication.is_none() {
        // A published table is not refused, because `init` must move it to the publication of
        // inserts. Until then the application's updates fail.
        Notice::new(None, "its updates and deletes need a replica identity")
            .with_remedy(keys.format_choice())
    } else if info.other_identity.is_some() && has_old_rows(rule) {
        Notice::new(None, "a partition has another replica identity")
            .with_remedy(keys.format_partition_remedy())
    } else {
        return keys.find_problem();
    })
}

/// Debezium declares a `NOT NULL` column as required, and invents a value for it in a delete.
fn describe_null_in_deletes(
    info: &TableInfo,
    rule: &TableConfig,
    key: &[String],
) -> Option<Notice> {
    let column = info.columns.iter().find(|one| one.is_not_null && !key.contains(&one.name))?;
    (rule.has_operation("delete") && info.has_identity && !info.is_full).then(|| {
        codes::TABLES_IDENTITY
            .notice(format!(
                "a delete has null in the column {:?}, so a consumer that reads with Debezium's \
                 Avro schema fails",
                column.name
            ))
            .with_remedy(advise_full_identity(info))
    })
}

fn list_notes(info: &TableInfo, rule: &TableConfig, version: i32) -> Vec<Notice> {
    let mut notes = Vec::new();
    if info.is_partitioned && info.has_identity && info.identity != "d" {
        notes.push(
            codes::TABLES_LIMITS
                .notice("a new partition does not inherit the table's replica identity")
                .with_remedy(
                    "set it before you insert the first row, or updates of the partition can fail",
                ),
        );
    }
    if rule.changed_only && !info.is_full {
        notes.push(
            codes::TABLES_IDENTITY
                .notice("changed_only has no effect without the old row")
                .with_remedy(advise_full_identity(info)),
        );
    }
    if let Some(column) = info.columns.iter().find(|one| !can_publish(&one.generated, version)) {
        notes.push(codes::TABLES_LIMITS.notice(format!(
            "this server does not publish the generated column {:?}",
            column.name
        )));
    }
    notes
}
