//! Starts the approvals of a source that already sends tables: when its file first protects
//! anything, or after an upgrade from a release that needed no approvals.
//!
//! Invariant: this happens once, and approves nothing that was withheld. The row of the kind
//! `approving` in `change_setup` says that it has happened, and is written last.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use postrider_core::Result;
use postrider_postgres_session::{Connections, ReadCell, only_row, quote_literal};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_postgres::types::Type;

use super::{Approval, Approvals};
use crate::catalog::{self, TableInfo, history, parse_row};
use crate::config::TableConfig;
use crate::edition::Edition;
use crate::publication::{member, selection};
use crate::rules::past::Column;
use crate::rules::stored_rules;
use crate::session::state::{TableSchema, TableState};
use crate::shared::RuleContext;

const LOAD: &str = "SELECT s.state::text FROM {schema}.change_setup AS s
    WHERE s.outbox = {outbox_text} AND s.kind = 'approving' AND s.relation = 0";

/// It locks only that row.
const STORE: &str = "INSERT INTO {schema}.change_setup (outbox, kind, relation, state)
    VALUES ({outbox_text}, 'approving', 0, $1::text::json)
    ON CONFLICT (outbox, kind, relation) DO UPDATE SET state = excluded.state";

/// Lists what each sink has last sent of each table. A partition counts for its partitioned table.
const SENT: &str = "SELECT s.state::text,
        coalesce(pg_partition_root(s.relation)::oid, s.relation), s.relation
    FROM {schema}.change_state AS s WHERE s.outbox = {outbox_text} AND s.relation <> 0";

/// The tables that a file has ever named at an `init`. Any other name is new.
#[derive(Serialize, Deserialize)]
pub(crate) struct NamedTables {
    pub(crate) tables: BTreeSet<String>,
}

/// The approvals with which a source starts.
#[derive(Default)]
pub(crate) struct Opening {
    pub(crate) approvals: Vec<(u32, Approvals)>,
    pub(crate) named: Option<NamedTables>,
}

impl NamedTables {
    /// Returns `None` if the approvals have not started, or an earlier release has started them.
    pub(crate) async fn read(context: &RuleContext<'_>) -> Result<Option<Self>> {
        let RuleContext { connections, names, .. } = *context;
        if !history::has_records(connections, names).await? {
            return Ok(None);
        }
        let rows = connections.query("read the named tables", &names.fill(LOAD), &[]).await?;
        rows.first().map(parse_row).transpose()
    }

    pub(crate) async fn store(&self, context: &RuleContext<'_>) -> Result<()> {
        let (sql, text) = (context.names.fill(STORE), json!(self).to_string());
        let params = [(&text as _, Type::TEXT)];
        context.connections.query("store the named tables", &sql, &params).await.map(drop)
    }
}

/// Returns the statements by which a script stores the `named` tables, and the `approvals` of those
/// tables that have none when it runs. They are given by the tables' quoted names.
pub(crate) fn format_script(
    context: &RuleContext<'_>,
    approvals: &BTreeMap<String, Approvals>,
    named: Option<&NamedTables>,
) -> [String; 3] {
    let set = |name, value: Value| {
        format!("SET LOCAL postrider.{name} = {}", quote_literal(&value.to_string()))
    };
    let mut statements = vec![history::format_first_approvals()];
    statements.extend(named.map(|_| STORE.replace("$1", "current_setting('postrider.named')")));
    let store = stored_rules::format_if_installed(context, &statements.join(";\n    "));
    [set("approvals", json!(approvals)), set("named", json!(named)), store]
}

/// Stores what [`plan`] returns.
pub(crate) async fn approve_published(context: &RuleContext<'_>) -> Result<()> {
    let Opening { approvals, named } = plan(context).await?;
    history::store(context.connections, context.names, "approved", &approvals).await?;
    match named {
        Some(named) => named.store(context).await,
        None => Ok(()),
    }
}

/// Approves what the rules send of each published table, if they or the stored rules protect
/// anything, and the approvals have not started. It stores nothing.
pub(crate) async fn plan(context: &RuleContext<'_>) -> Result<Opening> {
    let RuleContext { connections, names, config, .. } = *context;
    let stored = stored_rules::find(context).await?;
    let is_protected = context.protects() || stored.as_ref().is_some_and(|it| it.protects());
    if !is_protected || NamedTables::read(context).await?.is_some() {
        return Ok(Opening::default());
    }
    let publications = config.list_publications();
    let present = member::list_present(connections, &publications).await?;
    let ids = Vec::from_iter(present.keys().copied());
    if ids.is_empty() || !history::has_records(connections, names).await? {
        return Ok(Opening::default());
    }
    // With `strict`, every release has needed approvals, so no column is added to them.
    let was_strict = stored.as_ref().is_some_and(|stored| stored.is_strict());
    let sent = list_sent(context).await?;
    let (chosen, _) =
        selection::choose(context, Some(names), &Edition::read(context).await?).await?;
    let histories = history::read(connections, Some(names), &ids).await?;
    let published = catalog::describe(connections, &ids, &publications).await?;
    let at = read_log_end(connections).await?;
    // A table that was renamed keeps its rule, although no rule is chosen for its new name.
    let any_rule = TableConfig::new("*.*");
    let mut approvals = Vec::new();
    for info in &published {
        let Some(history) = histories.get(&info.id) else { continue };
        let rule = chosen.get(&info.id).map_or(&any_rule, |chosen| &chosen.rule);
        let mut new = Approval::new(info, rule, history);
        let states = || sent.get(&info.id).into_iter().flatten();
        // A sink's filter may have followed the rename of a column.
        let filters = states().filter(|it| it.0 == info.id).filter_map(|it| it.1.filter.as_ref());
        let bound = filters.filter(|it| it.condition == rule.filter).flat_map(|it| &it.columns);
        if let Some(filter) = &mut new.filter {
            let renamed =
                bound.filter(|it| it.find(&info.columns).is_some_and(|c| c.name != it.name));
            filter.columns.extend(renamed.map(|it| (it.name.clone(), it.number)));
        }
        let is_withheld = |(number, name): &Column| {
            let is_named = info.is_key(name) || rule.list_named().any(|(_, own)| own == name);
            let mut schemas = states().filter_map(|(_, state)| state.schema.as_ref());
            present[&info.id].iter().any(|member| member.lacks(*number))
                || !is_named && schemas.any(|schema| is_suspect(name, schema, info))
        };
        if was_strict {
            let Some(old) = history.approvals.latest() else { continue };
            let attributes = old.attributes.clone().or(new.attributes);
            new = Approval { attributes, filter: old.filter.clone().or(new.filter), ..old.clone() };
        }
        new.columns.retain(|column| !is_withheld(column));
        approvals.extend(history.approvals.add(at, new).map(|all| (info.id, all)));
    }
    let mut tables = stored.map(|stored| stored.tables.list_exact()).unwrap_or_default();
    tables.extend(published.iter().map(|info| info.name()));
    Ok(Opening { approvals, named: (!was_strict).then_some(NamedTables { tables }) })
}

/// Returns the sinks' states of each table and its partitions, each with its own table's `oid`.
async fn list_sent(context: &RuleContext<'_>) -> Result<HashMap<u32, Vec<(u32, TableState)>>> {
    let RuleContext { connections, names, .. } = *context;
    let mut all = HashMap::<u32, Vec<_>>::new();
    for row in connections.query("read what the sinks have sent", &names.fill(SENT), &[]).await? {
        all.entry(row.cell(1)?).or_default().push((row.cell(2)?, parse_row(&row)?));
    }
    Ok(all)
}

/// Returns whether a sink that has last `sent` this schema hides the column, or would have: it has
/// not sent the column, which may have replaced a protected one.
fn is_suspect(name: &String, sent: &TableSchema, info: &TableInfo) -> bool {
    let has_lost_one = sent.protected.iter().any(|name| info.find_column(name).is_none());
    let is_new = sent.columns.iter().all(|(own, ..)| own != name);
    sent.maybe_renamed.contains(name) || has_lost_one && is_new
}

/// Returns the LSN for an approval. It must be read after the table's columns.
pub(crate) async fn read_log_end(connections: &Connections) -> Result<u64> {
    let sql = "SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint";
    let rows = connections.query("read the log's end", sql, &[]).await?;
    Ok(only_row(&rows)?.cell::<i64>(0)?.cast_unsigned())
}
