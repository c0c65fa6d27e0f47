//! Starts the approvals of a source that already sends tables: when its file first protects
//! anything, or after an upgrade from a release that needed no approvals.
//!
//! Invariant: this happens once, and approves nothing that was withheld. The row of the kind
//! `approving` in `change_setup` says that it has happened, and is written last.

use std::collections::{BTreeSet, HashMap};

use postrider_core::Result;
use postrider_postgres_session::{Connections, ReadCell, only_row};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio_postgres::types::Type;

use super::Approval;
use crate::catalog::{self, TableInfo, history, parse_row};
use crate::config::TableConfig;
use crate::edition::Edition;
use crate::publication::{member, selection};
use crate::rules::past::Column;
use crate::rules::stored_rules;
use crate::session::state::TableSchema;
use crate::shared::RuleContext;

const LOAD: &str = "SELECT s.state::text FROM {schema}.change_setup AS s
    WHERE s.outbox = {outbox_text} AND s.kind = 'approving' AND s.relation = 0";

/// It locks only that row.
const STORE: &str = "INSERT INTO {schema}.change_setup (outbox, kind, relation, state)
    VALUES ({outbox_text}, 'approving', 0, $1::text::json)
    ON CONFLICT (outbox, kind, relation) DO UPDATE SET state = excluded.state";

/// Lists what each sink has last sent of each table. A partition counts for its partitioned table.
const SENT: &str = "SELECT (s.state -> 'schema')::text,
        coalesce(pg_partition_root(s.relation)::oid, s.relation)
    FROM {schema}.change_state AS s
    WHERE s.outbox = {outbox_text} AND json_typeof(s.state -> 'schema') = 'object'";

/// The tables that the file has named at the last `init`. Any other name in it is new.
#[derive(Serialize, Deserialize)]
pub(crate) struct NamedTables {
    pub(crate) tables: BTreeSet<String>,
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

/// Approves what the rules send of each published table, if they or the stored rules protect
/// anything, and the approvals have not started.
pub(crate) async fn approve_published(context: &RuleContext<'_>) -> Result<()> {
    let RuleContext { connections, names, config, .. } = *context;
    let stored = stored_rules::find(context).await?;
    let is_protected = context.protects() || stored.as_ref().is_some_and(|it| it.protects());
    if !is_protected || NamedTables::read(context).await?.is_some() {
        return Ok(());
    }
    let publications = config.list_publications();
    let present = member::list_present(connections, &publications).await?;
    let ids = Vec::from_iter(present.keys().copied());
    if ids.is_empty() {
        return Ok(());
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
        let mut new = Approval::new(info, rule, &history.past);
        let is_withheld = |(number, name): &Column| {
            let is_named = info.is_key(name) || rule.list_named().any(|(_, own)| own == name);
            let mut schemas = sent.get(&info.id).into_iter().flatten();
            present[&info.id].iter().any(|member| member.lacks(*number))
                || !is_named && schemas.any(|schema| is_suspect(name, schema, info))
        };
        if was_strict {
            let Some(old) = history.approvals.latest() else { continue };
            if !old.columns.iter().any(is_withheld) {
                continue;
            }
            new = new.keep_known(&history.approvals);
        }
        new.columns.retain(|column| !is_withheld(column));
        approvals.extend(history.approvals.add(at, new).map(|all| (info.id, all)));
    }
    history::store(connections, names, "approved", &approvals).await?;
    if was_strict {
        return Ok(());
    }
    let mut tables = stored.map(|stored| stored.tables.list_exact()).unwrap_or_default();
    tables.extend(published.iter().map(|info| info.name()));
    NamedTables { tables }.store(context).await
}

async fn list_sent(context: &RuleContext<'_>) -> Result<HashMap<u32, Vec<TableSchema>>> {
    let RuleContext { connections, names, .. } = *context;
    let mut all = HashMap::<u32, Vec<TableSchema>>::new();
    for row in connections.query("read what the sinks have sent", &names.fill(SENT), &[]).await? {
        all.entry(row.cell(1)?).or_default().push(parse_row(&row)?);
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
