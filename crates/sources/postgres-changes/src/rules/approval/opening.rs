//! Starts the approvals of a source that already sends tables: when its file first protects
//! anything, or after an upgrade from a release that needed no approvals.
//!
//! Invariant: this happens once, and approves only published tables. The row of the kind
//! `approving` in `change_setup` says that it has happened, and is written last.

use std::collections::BTreeSet;

use postrider_core::Result;
use postrider_postgres_session::{Connections, ReadCell, only_row};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio_postgres::types::Type;

use super::Approval;
use crate::catalog::{self, history, parse_row};
use crate::config::TableConfig;
use crate::edition::Edition;
use crate::publication::{member, selection};
use crate::rules::stored_rules;
use crate::shared::RuleContext;

const LOAD: &str = "SELECT s.state::text FROM {schema}.change_setup AS s
    WHERE s.outbox = {outbox_text} AND s.kind = 'approving' AND s.relation = 0";

/// It locks only that row.
const STORE: &str = "INSERT INTO {schema}.change_setup (outbox, kind, relation, state)
    VALUES ({outbox_text}, 'approving', 0, $1::text::json)
    ON CONFLICT (outbox, kind, relation) DO UPDATE SET state = excluded.state";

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
    let ids = Vec::from_iter(member::list_present(connections, &publications).await?.into_keys());
    // With `strict`, every release has needed approvals.
    if ids.is_empty() || stored.as_ref().is_some_and(|stored| stored.is_strict()) {
        return Ok(());
    }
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
        let new = Approval::new(info, rule, &history.past);
        approvals.extend(history.approvals.add(at, new).map(|all| (info.id, all)));
    }
    history::store(connections, names, "approved", &approvals).await?;
    let mut tables = stored.map(|stored| stored.tables.list_exact()).unwrap_or_default();
    tables.extend(published.iter().map(|info| info.name()));
    NamedTables { tables }.store(context).await
}

/// Returns the LSN for an approval. It must be read after the table's columns.
pub(crate) async fn read_log_end(connections: &Connections) -> Result<u64> {
    let sql = "SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint";
    let rows = connections.query("read the log's end", sql, &[]).await?;
    Ok(only_row(&rows)?.cell::<i64>(0)?.cast_unsigned())
}
