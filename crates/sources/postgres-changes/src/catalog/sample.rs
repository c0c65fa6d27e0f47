//! Samples a table's first pages, to tell whether its rows have survived a change of its files.
//!
//! Invariant: sampling gives up soon if the table is locked.

use std::collections::BTreeMap;

use postrider_core::{Error, Result};
use postrider_postgres_session::{Connections, Param, ReadCell, query_rows, widen_xid};
use tokio_postgres::types::Type;

use crate::catalog::metadata::Content;
use crate::snapshot::{chunk, view};

/// The number of pages at the start of a file that are searched for an old row.
const SAMPLED_PAGES: u32 = 64;

/// Searches the first pages of table `id` and its partitions for rows that were written before the
/// transaction id `horizon`. It takes the same lock as a snapshot's chunk, and reads no value. It
/// needs SELECT on the whole table.
pub(crate) async fn sample_files(
    connections: &Connections,
    id: u32,
    files: &[u32],
    horizon: Option<u64>,
) -> Result<BTreeMap<u32, Content>> {
    let connection = connections.connect_dedicated().await?;
    let changed = || Error::transient("the table was changed while it was read");
    if !view::begin(connections, &connection, &[id], None).await? {
        return Err(changed());
    }
    let info = view::describe(&connection, &[id], &[]).await?.0.pop().ok_or_else(changed)?;
    let only = if info.is_partitioned { "" } else { "ONLY " };
    let sql = format!(
        "SELECT f.oid, coalesce(pg_relation_size(f.oid) = 0, false), f.oid IN (
            SELECT DISTINCT t.tableoid FROM {only}{} AS t WHERE t.tableoid = ANY ($1)
                AND t.ctid < '({SAMPLED_PAGES},0)' AND {} < $2::text::bigint)
        FROM unnest($1) AS f (oid)",
        info.quote_name(),
        widen_xid!("t.xmin")
    );
    let horizon = horizon.map(|horizon| horizon.to_string());
    let params: [Param<'_>; 2] = [(&files, Type::OID_ARRAY), (&horizon, Type::TEXT)];
    let rows = query_rows(&connection.client, &sql, &params).await.map_err(chunk::explain)?;
    view::end(&connection).await?;
    let mut all = BTreeMap::new();
    for row in rows {
        let content = match (row.cell(1)?, row.cell(2)?) {
            (true, _) => Content::Empty,
            (false, true) => Content::OldRow,
            (false, false) => Content::Unknown,
        };
        all.insert(row.cell(0)?, content);
    }
    Ok(all)
}
