//! Plans the statements that change how one table is published.
//!
//! Invariant: a table leaves and enters the publications in one transaction, so no change is
//! missed. A column that the publication's column list leaves out is not added while it may be a
//! column in `hide` under a new name.

use std::collections::{BTreeSet, HashMap};

use postrider_core::{Error, Notice, Result};
use postrider_postgres_connect::error::{code_of, failed};
use postrider_postgres_session::{
    Connections, Param, ReadCell, only_row, query_rows, quote_identifier, quote_literal,
};
use serde::Deserialize;
use tokio_postgres::types::Type;

use crate::catalog::history::{MemberRecord, TableHistory};
use crate::catalog::{self, ColumnInfo, TableInfo, parse_row};
use crate::config::TableConfig;
use crate::publication::comparison::Selection;
use crate::publication::script::{self, TableChange};
use crate::publication::selection::ChosenTable;
use crate::shared::RuleContext;

/// Lists the tables of the publications `$1`. It takes no lock. `to_jsonb` reads catalog columns
/// that older servers lack.
const PRESENT: &str = "SELECT json_build_object('table', format('%I.%I', n.nspname, c.relname),
        'publication', array_position($1, p.pubname::text) - 1, 'row', concat(r.oid, ':', r.xmin),
        'columns', to_jsonb(r) -> 'prattrs',
        'has_filter', to_jsonb(r) ->> 'prqual' IS NOT NULL)::text, c.oid
    FROM pg_publication AS p JOIN pg_publication_rel AS r ON r.prpubid = p.oid
    JOIN pg_class AS c ON c.oid = r.prrelid JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE p.pubname = ANY ($1) ORDER BY p.pubname";

/// Reads a table's row filter. It takes the same lock on the table as a `SELECT`.
const ROW_FILTER: &str = "SELECT pg_get_expr(prqual, prrelid) FROM pg_publication_rel
    WHERE oid = split_part($1, ':', 1)::oid";

/// How a publication lists a table now.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct PresentMember {
    /// The table's quoted name.
    table: String,
    pub(crate) publication: usize,
    /// The `oid` and `xmin` of the table's row in `pg_publication_rel`.
    row: String,
    pub(crate) columns: Option<BTreeSet<i16>>,
    pub(crate) has_filter: bool,
}

/// How a publication should list a table.
pub(crate) struct WantedMember {
    /// The publication's index: 0 for all operations, 1 for inserts and truncates.
    pub(crate) publication: usize,
    pub(crate) columns: Option<BTreeSet<i16>>,
    pub(crate) filter: Option<String>,
}

impl PresentMember {
    pub(crate) fn is_limited(&self) -> bool {
        self.publication > 0 || self.columns.is_some() || self.has_filter
    }

    /// Returns whether the publication lacks one of the columns `sent`, or has a row filter other
    /// than `filter`. A publication of the first edition can have a row filter without a
    /// `MemberRecord`. Such a row filter is taken to equal `filter`.
    pub(crate) fn is_narrower(
        &self,
        sent: &BTreeSet<i16>,
        filter: Option<&String>,
        history: &TableHistory,
    ) -> bool {
        let is_other = |record: &MemberRecord| {
            record.row.as_ref() != Some(&self.row) || record.filter.as_ref() != filter
        };
        self.columns.as_ref().is_some_and(|listed| !listed.is_superset(sent))
            || self.has_filter && (filter.is_none() || history.member.iter().any(is_other))
    }
}

impl WantedMember {
    /// Returns a warning if the server sends more of a published table than it should.
    pub(crate) fn describe_widened(&self, present: &[PresentMember]) -> Option<Notice> {
        let is_wider = |one: &PresentMember| {
            let has_more =
                |wanted| one.columns.as_ref().is_none_or(|listed| !listed.is_subset(wanted));
            self.columns.as_ref().is_some_and(has_more) || self.filter.is_some() && !one.has_filter
        };
        present.iter().any(is_wider).then(|| {
            Notice::new(
                None,
                "it is not published as configured, so its `columns`, `hide` or `filter` apply \
                 only in the relay",
            )
            .with_remedy("run postrider init as the table's owner")
            .to_owned()
        })
    }
}

/// What is known of a table that is to be published.
#[derive(Clone, Copy)]
pub(crate) struct Transition<'a> {
    pub(crate) info: &'a TableInfo,
    pub(crate) rule: &'a TableConfig,
    pub(crate) history: &'a TableHistory,
    pub(crate) present: &'a [PresentMember],
    pub(crate) wanted: &'a WantedMember,
    /// The server's `server_version_num`.
    pub(crate) version: i32,
}

pub(crate) async fn list_present(
    connections: &Connections,
    publications: &[String],
) -> Result<HashMap<u32, Vec<PresentMember>>> {
    let params: [Param<'_>; 1] = [(&publications, Type::TEXT_ARRAY)];
    let mut all = HashMap::<u32, Vec<PresentMember>>::new();
    for row in connections.query("list the publications' tables", PRESENT, &params).await? {
        all.entry(row.cell(1)?).or_default().push(parse_row(&row)?);
    }
    Ok(all)
}

/// Returns whether the server can publish a column with this `attgenerated`. Stored generated
/// columns are published from version 18 on, virtual ones never.
pub(crate) fn can_publish(generated: &str, version: i32) -> bool {
    generated.is_empty() || generated == "s" && version >= 180_000
}

/// Returns whether the `[[source.table]]` rule lets a column's value, or its hash, reach the
/// consumer.
pub(crate) fn is_sent(info: &TableInfo, rule: &TableConfig, name: &String) -> bool {
    info.is_key(name) || rule.key.contains(name) || rule.has_column(name)
}

/// Returns the columns that the publication's column list leaves out, and that may be a hidden
/// column under a new name. That is possible if no column has the name in `hide`, or if the column
/// of that name was added later or is published.
pub(crate) fn list_withheld<'a>(
    info: &'a TableInfo,
    rule: &TableConfig,
    present: &[PresentMember],
    version: i32,
) -> Vec<&'a ColumnInfo> {
    let Some(listed) = present.iter().find_map(|one| one.columns.as_ref()) else {
        return Vec::new();
    };
    let could_have_been = |column: &ColumnInfo, name: &String| {
        let holder = info.find_column(name);
        holder.is_none_or(|one| one.number > column.number || listed.contains(&one.number))
    };
    let is_withheld = |column: &&ColumnInfo| {
        let name = &column.name;
        let is_named = info.is_key(name) || rule.columns.contains(name) || rule.hash.contains(name);
        !listed.contains(&column.number)
            && !is_named
            && can_publish(&column.generated, version)
            && is_sent(info, rule, name)
            && rule.hide.iter().any(|hidden| could_have_been(column, hidden))
    };
    info.columns.iter().filter(is_withheld).collect()
}

/// For each child table that is not published yet, returns a column that a parent's column list
/// leaves out and that may be a renamed column from `hide`. The child inherits that column.
pub(crate) async fn list_withheld_by_parents(
    connections: &Connections,
    chosen: &HashMap<u32, ChosenTable>,
    Selection { present, version, .. }: &Selection,
) -> Result<HashMap<u32, String>> {
    let mut children = HashMap::<u32, Vec<u32>>::new();
    for (id, child) in chosen {
        for parent in &child.history.parent_ids {
            let has_list = present.get(parent).into_iter().flatten().any(|m| m.columns.is_some());
            if has_list && !present.contains_key(id) {
                children.entry(*parent).or_default().push(*id);
            }
        }
    }
    let mut all = HashMap::new();
    if children.is_empty() {
        return Ok(all);
    }
    let ids: Vec<u32> = children.keys().copied().collect();
    for info in catalog::describe(connections, &ids, &[]).await? {
        let Some((parent, present)) = chosen.get(&info.id).zip(present.get(&info.id)) else {
            continue;
        };
        if let Some(column) = list_withheld(&info, &parent.rule, present, *version).first() {
            let own = children.remove(&info.id).unwrap_or_default();
            all.extend(own.into_iter().map(|id| (id, column.name.clone())));
        }
    }
    Ok(all)
}

/// Returns the change that takes a table out of the publications.
pub(crate) fn remove(id: u32, present: &[PresentMember], publications: &[String]) -> TableChange {
    let drop = |one: &PresentMember| {
        let publication = quote_identifier(&publications[one.publication]);
        format!("ALTER PUBLICATION {publication} DROP TABLE ONLY {}", one.table)
    };
    let table = present.first().map(|one| one.table.clone()).unwrap_or_default();
    let statements = present.iter().map(drop).collect();
    TableChange { id, table, statements, ..TableChange::default() }
}

impl Transition<'_> {
    /// Returns the statements that publish the table as wanted; there may be none.
    pub(crate) async fn plan(self, context: &RuleContext<'_>) -> Result<TableChange> {
        let RuleContext { connections, names, config, .. } = *context;
        let publications = config.list_publications();
        let Self { info, history, present, wanted, .. } = self;
        let table = info.quote_name();
        let id = format!("{}::regclass", quote_literal(&table));
        let publication = &publications[wanted.publication];
        let has_filter = wanted.filter.is_some();
        // The present listing, if it is in the right publication and lacks no row that is sent.
        let complete = match present {
            [one] if one.publication == wanted.publication => {
                self.has_same_rows(connections, one).await?.then_some(one)
            }
            _ => None,
        };
        let kept =
            complete.filter(|one| one.columns == wanted.columns && one.has_filter == has_filter);
        let mut record = MemberRecord { filter: wanted.filter.clone(), ..MemberRecord::default() };
        let mut statements = Vec::new();
        if let Some(kept) = kept {
            if has_filter && !self.is_filter_recorded(kept) {
                statements.push(record.format(names, &id, publication));
            }
        } else {
            statements = remove(info.id, present, &publications).statements;
            let member = self.format_member(&table);
            let name = quote_identifier(publication);
            statements.push(format!("ALTER PUBLICATION {name} ADD TABLE ONLY {member}"));
            // If the former listing lacked nothing, the record spares the sinks a snapshot.
            let equivalent = complete.filter(|one| self.has_same_columns(one));
            record.replaces = equivalent.map(|one| one.row.clone());
            if has_filter || record.replaces.is_some() {
                statements.push(record.format(names, &id, publication));
            }
        }
        if history.has_new_parent {
            statements.push(history.format_parents(names, &id));
        }
        let is_added = kept.is_none();
        Ok(TableChange { id: info.id, table, statements, is_added, has_filter })
    }

    fn format_member(self, table: &str) -> String {
        let list = self.wanted.columns.as_ref().map(|numbers| {
            let columns = self.info.columns.iter().filter(|one| numbers.contains(&one.number));
            let names: Vec<_> = columns.map(|one| quote_identifier(&one.name)).collect();
            format!(" ({})", names.join(", "))
        });
        let filter = self.wanted.filter.as_ref().map(|filter| format!(" WHERE ({filter}\n)"));
        format!("{table}{}{}", list.unwrap_or_default(), filter.unwrap_or_default())
    }

    /// Returns whether the table's current listing in the publication, `member`, includes every
    /// column that is to be sent.
    fn has_same_columns(self, member: &PresentMember) -> bool {
        let is_wanted = |column: &&ColumnInfo| match &self.wanted.columns {
            Some(numbers) => numbers.contains(&column.number),
            None => {
                can_publish(&column.generated, self.version)
                    && is_sent(self.info, self.rule, &column.name)
            }
        };
        let mut wanted = self.info.columns.iter().filter(is_wanted);
        member.columns.as_ref().is_none_or(|had| wanted.all(|one| had.contains(&one.number)))
    }

    /// Returns whether `init` has recorded that the listing `member` has the rule's filter.
    fn is_filter_recorded(self, member: &PresentMember) -> bool {
        self.history.member.as_ref().is_some_and(|record| {
            record.row.as_ref() == Some(&member.row)
                && record.filter.is_some()
                && record.filter == self.rule.filter
        })
    }

    /// Returns whether the table's current listing in the publication, `member`, includes every row
    /// that is to be sent.
    async fn has_same_rows(
        self,
        connections: &Connections,
        member: &PresentMember,
    ) -> Result<bool> {
        match &self.rule.filter {
            _ if !member.has_filter || self.is_filter_recorded(member) => Ok(true),
            Some(filter) => is_same_filter(connections, self.info.id, member, filter).await,
            None => Ok(false),
        }
    }
}

/// Returns whether the publication's row filter equals `filter`. The server accepts
/// `SELECT DISTINCT a ORDER BY b` only if `a` and `b` are the same expression. Parsing is enough
/// for that, so nothing is planned or run.
async fn is_same_filter(
    connections: &Connections,
    id: u32,
    member: &PresentMember,
    filter: &str,
) -> Result<bool> {
    const ACTION: &str = "compare a row filter";
    let select = format!("SELECT DISTINCT ({filter}\n) IS TRUE FROM ONLY {}", member.table);
    let row = member.row.clone();
    let compared = connections.transaction(ACTION, move |tx| {
        Box::pin(async move {
            tx.batch_execute(script::LONG_WAIT).await.map_err(failed(ACTION))?;
            let rows = query_rows(tx.client(), ROW_FILTER, &[(&row, Type::TEXT)]).await;
            let present: String = only_row(&rows.map_err(failed(ACTION))?)?.cell(0)?;
            let sql = format!("{select} ORDER BY ({present}) IS TRUE");
            tx.prepare(&sql).await.map(drop).map_err(failed(ACTION))
        })
    });
    let is_refusal = |error: &Error| code_of(error).is_some_and(script::is_refusal);
    match compared.await {
        Ok(()) => Ok(true),
        Err(error) if is_refusal(&error) => Ok(false),
        Err(error) if script::is_lock_timeout(&error) => {
            Err(script::name_blocker(connections, id, &member.table).await?)
        }
        Err(error) => Err(error),
    }
}
