//! Decides how one table is published: in which publication, and with which limits.

use postrider_core::Notice;

use crate::catalog::TableInfo;
use crate::codes;
use crate::config::{Envelope, TableConfig};
use crate::publication::comparison::Selection;
use crate::publication::key_advice::{KeyAdvice, Partitions};
use crate::publication::member::{PresentMember, can_publish};
use crate::publication::remedy::advise_full_identity;
use crate::publication::selection::ChosenTable;
use crate::shared::RuleContext;
use crate::table::row_key::has_old_rows;

/// One table that the settings match, and how it is published.
pub(crate) struct MatchedTable {
    pub(crate) info: TableInfo,
    pub(crate) chosen: ChosenTable,
    /// The index of the right publication: 0 for all operations, 1 for inserts and truncates.
    pub(super) wanted: usize,
    pub(crate) notes: Vec<Notice>,
    pub(crate) key: Vec<String>,
    /// The index of the table's publication, if the table is in exactly one and that publication
    /// has everything that the `[[source.table]]` rule sends.
    pub(super) present: Option<usize>,
}

impl MatchedTable {
    /// Returns whether the publications lack the table, or its updates and deletes.
    pub(crate) fn needs_publishing(&self) -> bool {
        self.info.publication.is_none() || self.present > Some(self.wanted)
    }
}

impl RuleContext<'_> {
    /// Returns how a table is to be published, or why it can't be.
    pub(super) fn choose_member(
        &self,
        info: TableInfo,
        chosen: ChosenTable,
        selection: &Selection,
        partitions: &Partitions,
    ) -> Result<MatchedTable, Notice> {
        let rule = &chosen.rule;
        let version = selection.version;
        let present = selection.list_present(info.id);
        let wanted = if info.has_identity && has_old_rows(rule) { 0 } else { 1 };
        let keys =
            KeyAdvice::new(&info, rule, (self.config, &selection.edition, version), partitions);
        if let Some(problem) = find_problem(&info, rule, version, &keys) {
            return Err(problem);
        }
        let has_leftover = present.iter().any(PresentMember::has_list_or_filter);
        let is_unchanged = matches!(present, [one] if one.publication == wanted) && !has_leftover;
        if !is_unchanged && !chosen.is_owned {
            return Err(describe_owner(&info));
        }
        let mut notes = self.list_all_notes(&info, rule, version, &keys);
        notes.extend(has_leftover.then(describe_leftover));
        // After the filters have moved to the relay, no row filter is one of ours.
        let filter = rule.filter.as_ref().filter(|_| !selection.has_relay_filters());
        let present = match present {
            [one] if !one.is_narrower(&info, &chosen, filter, version) => Some(one.publication),
            _ => None,
        };
        Ok(MatchedTable { key: keys.key, info, chosen, wanted, notes, present })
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

fn describe_owner(info: &TableInfo) -> Notice {
    Notice::new(None, "another role owns it").with_remedy(format!(
        "run postrider init as a member of the role that owns {}; if that role does not own \
         Postrider's tables, give this source a `schema` of its own",
        info.quote_name()
    ))
}

fn describe_leftover() -> Notice {
    codes::TABLES_LIMITS
        .notice(
            "with a column list or row filter in the publication, the server refuses to drop or \
             retype the columns in it, DROP COLUMN … CASCADE ends the table's capture, and another \
             replica identity can make updates fail",
        )
        .with_remedy("run postrider init to apply the settings in the relay instead")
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
