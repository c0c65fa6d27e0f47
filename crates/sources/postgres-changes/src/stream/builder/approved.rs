//! Removes from a table that was built what nobody has approved: it reads what the rule in
//! `rules/approval.rs` needs, and carries out the rule's decision.
//!
//! Invariant: the table that is returned writes only values which that rule has selected.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use postrider_core::{Result, lock};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::{Param, ReadCell};
use tokio_postgres::types::Type;

use super::{BuiltTable, Description, Origin, TableBuilder};
use crate::catalog::history::{self, RefusedColumns, TableHistory};
use crate::catalog::{self, ColumnInfo, TableInfo};
use crate::config::TableConfig;
use crate::rules::approval::{
    self, Approval, Approvals, Change, Decision, DroppedTable, PresentTable, opening,
};
use crate::rules::past::Column;
use crate::table::former_columns::TablePast;
use crate::table::{Table, Visibility};

/// Lists the columns of table `$1`, with the versions of their catalog rows and the log's end. The
/// boolean says whether a row is older than the `catalog_xmin` of slot `$2`. Every change that the
/// slot can still send was then made under this very row, because a rename writes a new row. A
/// frozen row can be so old that its age has wrapped around to below zero. The query locks nothing.
const COLUMN_VERSIONS: &str = "SELECT a.attnum, a.attname::text, a.xmin::text,
        pg_current_wal_insert_lsn()::text,
        coalesce(s.catalog_xmin IS NOT NULL
            AND age(a.xmin) NOT BETWEEN 0 AND age(s.catalog_xmin), false)
    FROM pg_attribute AS a LEFT JOIN pg_replication_slots AS s ON s.slot_name = $2::name
    WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped";

/// For each table, its recently altered columns by number and version, with the log's end when that
/// version was first seen. A migration excludes writers, so every change that commits later was
/// made under that version. Unlike `catalog_xmin`, this does not wait for a long transaction.
pub(super) type Sightings = HashMap<u32, HashMap<(i16, String), Lsn>>;

/// What is left out of a table's changes, so that the table must be read again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::stream) enum Omission {
    Values,
    /// A value of the key is left out, and with it each whole change, which may be a delete.
    Changes,
}

impl TableBuilder {
    /// Returns the table without the columns that may be unapproved, or no table if no change can
    /// be sent without them. It also returns what a snapshot must make up for.
    pub(super) async fn keep_approved(
        &self,
        table: Table,
        description: Description<'_>,
        (history, past): (&TableHistory, &TablePast),
    ) -> Result<BuiltTable> {
        let Description { relation, current, origin } = description;
        let approvals = self.inherit_approval(table.id, history).await?;
        let present = self.read_present(description, &table, past, &approvals).await?;
        let names = Vec::from_iter(relation.columns.iter().map(|column| column.name.as_str()));
        let sent = table.columns.iter().filter(|one| one.visibility != Visibility::Hidden);
        let wanted = Vec::from_iter(sent.map(|column| column.name.as_str()));
        let hashed = table.columns.iter().filter(|one| one.visibility == Visibility::Hashed);
        let hashed = Vec::from_iter(hashed.map(|column| column.name.as_str()));
        let commit = match origin {
            Origin::Log { commit } => commit.0,
            Origin::Catalog => u64::MAX,
        };
        let types = Vec::from_iter(relation.columns.iter().map(|column| column.type_id));
        let attributes = &catalog::hash_attributes(self.shared.store.connections(), &types).await?;
        let change = Change { names: &names, attributes, wanted: &wanted, hashed: &hashed, commit };
        let filter = approvals.find_filter(&table.rule);
        let Decision { names: approved, needs_snapshot } = match (&present, current.zip(filter)) {
            // Nobody has approved the rows that another column would select.
            (_, Some((info, filter))) if filter.is_displaced(info) => Decision::default(),
            (Some(present), _) => approval::decide(&approvals, &change, present),
            // No `init` withdraws a dropped table's approval when its entry is removed.
            (None, _) if approvals.has_lost_filter(&table.rule) => Decision::default(),
            (None, _) => {
                let dropped = DroppedTable { key: &table.schema.key, seen: &past.columns };
                approval::decide_dropped(&approvals, &change, &dropped)
            }
        };
        // The log announces neither the end of a doubt nor a new attribute.
        let mut composite = names.iter().zip(attributes).filter(|(_, hash)| !hash.is_empty());
        let may_change =
            needs_snapshot || composite.any(|it| approved.iter().any(|own| own == it.0));
        let next_start = approvals.list_starts().filter(|start| *start > commit).min();
        let valid_until = next_start.or(may_change.then_some(u64::MAX)).map(Lsn);
        if approved.len() == wanted.len() && !needs_snapshot {
            let table = Some(Arc::new(table));
            return Ok(BuiltTable { table, valid_until, ..BuiltTable::default() });
        }
        if let Some(present) = &present {
            self.record_refused(table.id, &present.list_unapproved(&approvals), &approvals).await?;
        }
        if matches!(origin, Origin::Log { .. }) {
            self.log_left_out(&table, &approved);
        }
        let (table, omission) = if !table.schema.key.iter().all(|name| approved.contains(name)) {
            (None, Some(Omission::Changes))
        } else if approved.is_empty() {
            (None, Some(Omission::Values))
        } else {
            let narrowed = self.narrow(table, approved, description, past).await?;
            (Some(Arc::new(narrowed)), needs_snapshot.then_some(Omission::Values))
        };
        // A dropped table can't be read again.
        let omission = omission.filter(|_| current.is_some());
        // A table that can't be sent at all begins anew after its approval, with a snapshot.
        let awaits_approval = current.is_some() && table.is_some();
        Ok(BuiltTable { table, omission, valid_until, awaits_approval })
    }

    /// Warns that only the `sent` values are sent. A table with a composite type is built for each
    /// transaction, so the same warning is not repeated.
    fn log_left_out(&self, table: &Table, sent: &[String]) {
        let all = table.columns.iter().map(|column| column.name.clone());
        let left_out = Vec::from_iter(all.filter(|name| !sent.contains(name)));
        if lock(&self.left_out).insert(table.id, left_out.clone()) != Some(left_out) {
            tracing::warn!(
                event = "changes_columns_unapproved",
                sink = %self.consumer, table = table.schema.name,
                "values are left out, because they may belong to a column that nobody has approved"
            );
        }
    }

    /// Returns the number of the column that each name in the rule's filter was approved for, and
    /// the LSN since which that filter is the approved one, if it is.
    pub(in crate::stream) async fn find_approved_filter(
        &self,
        id: u32,
        rule: &TableConfig,
    ) -> Result<(BTreeMap<String, i16>, Option<u64>)> {
        if rule.filter.is_none() {
            return Ok(Default::default());
        }
        let history = self.load_history(id).await?;
        let approvals = self.inherit_approval(id, &history).await?;
        let columns = approvals.find_filter(rule).map(|it| it.columns.clone()).unwrap_or_default();
        Ok((columns, history.find_approvals().find_filter_start(rule)))
    }

    /// Returns the table's approvals. A partition that is sent under its own name first gets those
    /// of its partitioned table, and keeps them for its last changes if it is detached or dropped.
    async fn inherit_approval(&self, id: u32, history: &TableHistory) -> Result<Approvals> {
        let (own, store) = (&history.approvals, &self.shared.store);
        let Some((root, approvals)) = &history.root else { return Ok(own.clone()) };
        // One statement reads both, so that no rename comes between them.
        let both = self.shared.describe(&[id, *root]).await?;
        let find = |id| both.iter().find(|info| info.id == id);
        let Some((partition, root)) = find(id).zip(find(*root)) else { return Ok(own.clone()) };
        let at = opening::read_log_end(store.connections()).await?;
        let Some(new) = own.add(at, Approval::inherit(partition, root, approvals)) else {
            return Ok(own.clone());
        };
        history::store(store.connections(), store.names(), "approved", &[(id, &new)]).await?;
        Ok(new)
    }

    /// Returns the table as the catalog has it, or `None` if it has been dropped.
    async fn read_present(
        &self,
        description: Description<'_>,
        table: &Table,
        past: &TablePast,
        approvals: &Approvals,
    ) -> Result<Option<PresentTable>> {
        let Some(info) = description.current else { return Ok(None) };
        let settled = match description.origin {
            // The rows have the very columns that the catalog describes.
            Origin::Catalog => info.columns.iter().map(|it| (it.number, it.name.clone())).collect(),
            Origin::Log { commit } => self.list_settled(info.id, commit).await?,
        };
        // The rule that hashes a newly approved column may not have reached this relay yet.
        let protected = &list_protected(table, info, past) | &approvals.list_hashed();
        Ok(Some(PresentTable::new(info, &table.rule, &settled, protected)))
    }

    /// Returns the columns that have had their names since before the change at the LSN `commit`.
    async fn list_settled(&self, id: u32, commit: Lsn) -> Result<BTreeSet<Column>> {
        let params: [Param<'_>; 2] = [(&id, Type::OID), (&self.slot, Type::TEXT)];
        let connections = self.shared.store.connections();
        let rows = connections.query("date the columns", COLUMN_VERSIONS, &params).await?;
        let mut all = lock(&self.sightings);
        let sightings = all.entry(id).or_default();
        let former = std::mem::take(sightings);
        let mut settled = BTreeSet::new();
        for row in rows {
            if !row.cell::<bool>(4)? {
                let version = (row.cell(0)?, row.cell(2)?);
                let seen_at = former.get(&version).copied().unwrap_or(Lsn::parse(row.cell(3)?)?);
                sightings.insert(version, seen_at);
                if commit < seen_at {
                    continue;
                }
            }
            settled.insert((row.cell(0)?, row.cell(1)?));
        }
        Ok(settled)
    }

    /// Stores the columns that are left out. If the table is dropped, nothing else will
    /// distinguish them from approved columns of the same names.
    async fn record_refused(
        &self,
        id: u32,
        columns: &BTreeSet<Column>,
        approvals: &Approvals,
    ) -> Result<()> {
        if columns.is_subset(&approvals.refused) {
            return Ok(());
        }
        let record = (id, RefusedColumns { columns: columns | &approvals.refused });
        let store = &self.shared.store;
        history::store(store.connections(), store.names(), "refused", &[record]).await
    }

    /// Builds the table again, under a rule whose `columns` has only the `approved` names.
    async fn narrow(
        &self,
        table: Table,
        mut approved: Vec<String>,
        Description { relation, current, .. }: Description<'_>,
        past: &TablePast,
    ) -> Result<Table> {
        // A key column in `maybe_renamed` is hashed. Listing it in `columns` would show its value.
        approved.retain(|name| !table.schema.maybe_renamed.contains(name));
        // An empty list would mean all columns, so add the empty name, which no column has.
        approved.push(String::new());
        let rule = table.rule.columns(approved);
        Table::build((&self.shared, &self.edition), relation, current, &rule, past).await
    }
}

/// Returns the numbers of the columns that a snapshot would hide or hash, and of the dropped
/// columns that were ever hidden or hashed.
fn list_protected(table: &Table, info: &TableInfo, past: &TablePast) -> BTreeSet<i16> {
    let ever = past.schema.iter().flat_map(|schema| &schema.numbers);
    let mut protected = BTreeSet::from_iter(ever.map(|(number, _)| *number));
    let published = info.columns.iter().filter(|one| one.is_published).map(|one| &one.name);
    // A guess from the row's names holds for a snapshot only if the table still has those names.
    let has_same_names = published.eq(table.columns.iter().map(|one| &one.name));
    for ColumnInfo { number, name, .. } in &info.columns {
        let is_renamed = table.schema.numbers.iter().any(|(own, _)| own == number)
            && !table.rule.columns.contains(name);
        let is_guessed = has_same_names && table.schema.maybe_renamed.contains(name);
        if table.rule.is_protected(name) || is_renamed || is_guessed {
            protected.insert(*number);
        } else {
            protected.remove(number);
        }
    }
    protected
}
