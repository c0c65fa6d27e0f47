//! Checks and stores an operator's request for a snapshot.
//!
//! Invariant: a request stays stored until a checkpoint has stored it as a pending snapshot in the
//! table's state.

use postrider_core::{ConsumerName, Error, Result};
use postrider_postgres_session::{PIN_LOCALLY, Param, query_rows};
use tokio_postgres::types::Type;

use crate::catalog::{self, TableInfo};
use crate::session::checkpoints;
use crate::shared::SharedState;
use crate::snapshot::chunk;

/// The longest condition, in bytes.
const MAX_FILTER_BYTES: usize = 64 << 10;

const INSERT: &str = "INSERT INTO {schema}.snapshot_request (outbox, consumer, relation, filter)
    SELECT {outbox_text}, consumer, relation, $3
    FROM unnest($1::text[]) AS consumer, unnest($2::oid[]) AS relation";

/// Which sinks get a snapshot, and how large the table is.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotRequest {
    /// The names of the sinks.
    pub sinks: Vec<ConsumerName>,
    /// The server's estimate of the table's rows, without regard to a condition.
    pub rows: u64,
    /// The table's size on disk without indexes, in bytes.
    pub bytes: u64,
}

/// Checks a request, and returns it with the `oid`s to read: the table's, or those of its
/// partitions.
pub(crate) async fn check(
    shared: &SharedState,
    table: &str,
    filter: Option<&str>,
    sink: Option<&ConsumerName>,
) -> Result<(SnapshotRequest, Vec<u32>)> {
    let connections = shared.store.connections();
    let publications = shared.config.list_publications();
    let members = catalog::list_members(connections, &publications).await?;
    let named = members.iter().filter(|member| member.name == table || member.root == table);
    let ids: Vec<u32> = named.map(|member| member.id).collect();
    let tables = catalog::describe(connections, &ids, &publications).await?;
    let Some(first) = tables.first() else {
        return Err(Error::permanent(format!("table {table:?} is not published")).with_remedy(
            "write it as schema.table, or add it to the settings and run postrider init as the \
             table's owner",
        ));
    };
    if let Some(filter) = filter {
        check_filter(shared, first, filter).await?;
    }
    let known =
        checkpoints::list_progress(&shared.store).await?.into_iter().map(|one| one.consumer);
    let sinks: Vec<_> = known.filter(|name| sink.is_none_or(|sink| sink == name)).collect();
    if sinks.is_empty() {
        let which = sink.map_or("no sink has".to_owned(), |sink| format!("sink {sink} has not"));
        return Err(
            Error::permanent(format!("{which} started yet")).with_remedy("run the relay first")
        );
    }
    if filter.is_some() && is_sent_without_key(shared, &sinks, first).await? {
        return Err(Error::permanent(format!(
            "table {table:?} has no key, so a consumer can't replace some of its rows"
        ))
        .with_remedy("request the snapshot without a condition"));
    }
    let rows = tables.iter().fold(0u64, |sum, info| sum.saturating_add(info.rows));
    let sizes = catalog::measure(connections, &ids).await?;
    let bytes = sizes.iter().fold(0u64, |sum, (_, bytes)| sum.saturating_add(*bytes));
    Ok((SnapshotRequest { sinks, rows, bytes }, ids))
}

async fn is_sent_without_key(
    shared: &SharedState,
    sinks: &[ConsumerName],
    info: &TableInfo,
) -> Result<bool> {
    let may_have_key =
        !info.indexes.is_empty() || shared.rules().0.iter().any(|rule| !rule.key.is_empty());
    for sink in sinks {
        let stored = checkpoints::load(&shared.store, sink).await?;
        let schema = stored.tables.get(&info.id).and_then(|state| state.schema.as_ref());
        if schema.map_or(!may_have_key, |schema| schema.key.is_empty()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Has the server check the condition, and the rights to its columns, as a snapshot will use it.
async fn check_filter(shared: &SharedState, info: &TableInfo, filter: &str) -> Result<()> {
    if filter.len() > MAX_FILTER_BYTES {
        return Err(Error::permanent(format!(
            "the condition has more than {MAX_FILTER_BYTES} bytes"
        )));
    }
    let connection = shared.store.connections().connect_dedicated().await?;
    let begin = format!("BEGIN READ ONLY; {PIN_LOCALLY}");
    connection.client.batch_execute(&begin).await.map_err(chunk::explain)?;
    let source = chunk::format_source(info, &[filter]);
    let sql = format!("EXPLAIN SELECT {source} ORDER BY 1 + 0 LIMIT 0");
    let parsed = query_rows(&connection.client, &sql, &[]).await.map(drop);
    parsed.map_err(|error| match error.as_db_error() {
        Some(cause) => Error::permanent(format!("the condition is refused: {}", cause.message())),
        None => chunk::explain(error),
    })
}

pub(crate) async fn store(
    shared: &SharedState,
    request: &SnapshotRequest,
    ids: &[u32],
    filter: Option<&str>,
) -> Result<()> {
    let sinks: Vec<&str> = request.sinks.iter().map(ConsumerName::as_str).collect();
    let params: [Param<'_>; 3] =
        [(&sinks, Type::TEXT_ARRAY), (&ids, Type::OID_ARRAY), (&filter, Type::TEXT)];
    shared.store.query("request a snapshot", INSERT, &params).await.map(drop)
}
