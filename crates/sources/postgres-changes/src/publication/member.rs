//! Plans the statements that change how one table is published.
//!
//! Invariant: a table leaves and enters the publications in one transaction, so no change is
//! missed. It enters with all its rows and columns, because a column list or a row filter makes the
//! server refuse migrations. One that a release has left, or a person has made, is removed.

use std::collections::{BTreeSet, HashMap};

use postrider_core::{Error, Result};
use postrider_postgres_connect::error::{code_of, failed};
use postrider_postgres_session::{
    Connections, Param, ReadCell, only_row, query_rows, quote_identifier, quote_literal,
};
use serde::Deserialize;
use tokio_postgres::types::Type;

use crate::catalog::history::MemberRecord;
use crate::catalog::{TableInfo, parse_row};
use crate::config::TableConfig;
use crate::publication::matched::MatchedTable;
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

impl PresentMember {
    pub(crate) fn is_limited(&self) -> bool {
        self.publication > 0 || self.has_list_or_filter()
    }

    pub(crate) fn has_list_or_filter(&self) -> bool {
        self.columns.is_some() || self.has_filter
    }

    /// Returns whether a column list leaves out this column.
    pub(crate) fn lacks(&self, number: i16) -> bool {
        self.columns.as_ref().is_some_and(|listed| !listed.contains(&number))
    }

    /// Returns whether a column list leaves out a column that the rule sends.
    fn lacks_sent(&self, info: &TableInfo, rule: &TableConfig, version: i32) -> bool {
        let mut missing = info.columns.iter().filter(|column| self.lacks(column.number));
        missing.any(|it| can_publish(&it.generated, version) && is_sent(info, rule, &it.name))
    }

    /// Returns whether the publication lacks a column that the rule sends, or has a row filter
    /// other than `filter`. A publication of the first edition can have a row filter without a
    /// `MemberRecord`. Such a row filter is taken to equal `filter`.
    pub(crate) fn is_narrower(
        &self,
        info: &TableInfo,
        ChosenTable { rule, history, .. }: &ChosenTable,
        filter: Option<&String>,
        version: i32,
    ) -> bool {
        let is_other = |record: &MemberRecord| {
            record.row.as_ref() != Some(&self.row) || record.filter.as_ref() != filter
        };
        self.lacks_sent(info, rule, version)
            || self.has_filter && (filter.is_none() || history.member.iter().any(is_other))
    }
}

/// What is known of a table that is to be published.
#[derive(Clone, Copy)]
pub(crate) struct Transition<'a> {
    pub(crate) table: &'a MatchedTable,
    pub(crate) present: &'a [PresentMember],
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
        let MatchedTable { info, chosen: ChosenTable { history, .. }, wanted, .. } = self.table;
        let table = info.quote_name();
        let id = format!("{}::regclass", quote_literal(&table));
        let publication = &publications[*wanted];
        let own = match self.present {
            [one] if one.publication == *wanted => Some(one),
            _ => None,
        };
        let is_added = own.is_none_or(PresentMember::has_list_or_filter);
        let mut statements = Vec::new();
        if is_added {
            statements = remove(info.id, self.present, &publications).statements;
            let name = quote_identifier(publication);
            statements.push(format!("ALTER PUBLICATION {name} ADD TABLE ONLY {table}"));
            // If the former listing lacked nothing, the record spares the sinks a snapshot.
            if let Some(former) = own
                && self.lacks_nothing(connections, former).await?
            {
                let replaces = Some(former.row.clone());
                let record = MemberRecord { replaces, ..MemberRecord::default() };
                statements.push(record.format(names, &id, publication));
            }
        }
        if history.has_new_parent {
            statements.push(history.format_parents(names, &id));
        }
        Ok(TableChange { id: info.id, table, statements, is_added })
    }

    /// Returns whether the table's listing in the publication, `member`, includes every column and
    /// row that is to be sent.
    async fn lacks_nothing(
        self,
        connections: &Connections,
        member: &PresentMember,
    ) -> Result<bool> {
        let MatchedTable { info, chosen: ChosenTable { rule, history, .. }, .. } = self.table;
        let is_recorded = |record: &MemberRecord| {
            record.row.as_ref() == Some(&member.row) && record.filter == rule.filter
        };
        match &rule.filter {
            _ if member.lacks_sent(info, rule, self.version) => Ok(false),
            None => Ok(!member.has_filter),
            Some(_) if !member.has_filter || history.member.iter().any(is_recorded) => Ok(true),
            Some(filter) => is_same_filter(connections, info.id, member, filter).await,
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
