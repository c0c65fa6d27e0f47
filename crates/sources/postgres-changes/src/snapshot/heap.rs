//! Reads a table that has no index to page by, in the order in which its rows are stored.
//!
//! Invariant: under one database snapshot a row keeps its `ctid` until the table is rewritten. So
//! the chunks of one [`HeapCursor`] have each row once, if they all share a snapshot.

use postrider_core::{Error, Result};
use postrider_postgres_connect::error::failed;
use postrider_postgres_session::{Connection, ReadCell, only_row, query_rows};
use tokio_postgres::types::Type;

use crate::catalog::{TableInfo, tree};
use crate::snapshot::chunk::{self, ACTION, CopyResult, RowQuery, explain};

/// The most disk pages that one chunk reads, over all partitions: 8 MiB, so that its lock is short.
const CHUNK_PAGES: u64 = 1_024;
/// A table with at most this many pages is first tried as a single chunk.
const SMALL_PAGES: u64 = 16;
/// The largest table that is read without the right to `ctid`: 256 MiB. Without `ctid`, each chunk
/// has to skip all earlier rows.
const MAX_PAGES_WITHOUT_CTID: u64 = 32_768;

/// Reads the number of disk pages in the largest partition of table `$1`, the number in all
/// partitions, how many partitions have pages, and whether the role may read `ctid`. The caller has
/// locked the table.
const EXTENT: &str = concat!(
    "SELECT max(p.pages), sum(p.pages)::bigint, count(*) FILTER (WHERE p.pages > 0),
        has_column_privilege($1::oid, 'ctid', 'SELECT')
    FROM pg_class AS c, LATERAL ",
    tree!(),
    " AS k, LATERAL (SELECT pg_relation_size(k.oid) / current_setting('block_size')::bigint)
        AS p (pages)
    WHERE c.oid = $1"
);

/// Allows only sequential and TID scans. Any other plan could return the rows in another order each
/// time.
const KEEP_ORDER: &str = "SET LOCAL synchronize_seqscans = off; SET LOCAL enable_seqscan = on;
    SET LOCAL max_parallel_workers_per_gather = 0; SET LOCAL enable_tidscan = on;
    SET LOCAL enable_indexscan = off; SET LOCAL enable_indexonlyscan = off;
    SET LOCAL enable_bitmapscan = off";
const ALLOW_INDEXES: &str = "SET LOCAL enable_indexscan = on; SET LOCAL enable_bitmapscan = on";

/// How far a table has been read. A range of pages applies to all partitions at once, so the role
/// needs no right on a partition.
#[derive(Clone, Copy)]
pub(crate) struct HeapCursor {
    /// The first page of the current range, which has `width` pages.
    page: u64,
    width: u64,
    /// The number of rows of the current range that were read.
    offset: usize,
    /// No row of the snapshot lies on this page or beyond.
    end: u64,
    all_pages: u64,
    max_width: u64,
    /// Whether the role may read `ctid`. Grants on single columns do not include it.
    can_read_ctid: bool,
}

impl HeapCursor {
    /// Creates a cursor at the start of a table that the transaction has locked.
    pub(crate) async fn open(connection: &Connection, info: &TableInfo) -> Result<Self> {
        let params = [(&info.id as _, Type::OID)];
        let rows = query_rows(&connection.client, EXTENT, &params).await.map_err(failed(ACTION))?;
        let row = only_row(&rows)?;
        let count = |at| row.cell::<i64>(at).map(i64::unsigned_abs);
        let end = count(0)?;
        let all_pages = count(1)?;
        let can_read_ctid: bool = row.cell(3)?;
        if !can_read_ctid && all_pages > MAX_PAGES_WITHOUT_CTID {
            return Err(Error::permanent(
                "the table is large and has no index to page by, so the relay must read it by ctid",
            )
            .with_remedy(format!(
                "grant the relay's role SELECT (ctid) ON {}",
                info.quote_name()
            )));
        }
        let width = if can_read_ctid && all_pages > SMALL_PAGES { 1 } else { end };
        let max_width = (CHUNK_PAGES / count(2)?.max(1)).max(1);
        Ok(Self { page: 0, width, offset: 0, end, all_pages, max_width, can_read_ctid })
    }

    pub(crate) fn is_small(&self) -> bool {
        self.all_pages <= SMALL_PAGES
    }

    pub(crate) fn is_done(&self) -> bool {
        self.page >= self.end
    }

    /// Reads up to `limit` rows, and returns those that meet the conditions.
    pub(crate) async fn copy(
        &mut self,
        connection: &Connection,
        query: &RowQuery<'_>,
        limit: usize,
    ) -> Result<CopyResult> {
        let select = self.format_select(query, limit);
        connection.client.batch_execute(KEEP_ORDER).await.map_err(explain)?;
        let mut copied = CopyResult::default();
        copied.add(connection, query, &select, limit, chunk::LastColumn::IsWanted).await?;
        if !copied.is_cut {
            // The same transaction may go on with a table that has an index.
            connection.client.batch_execute(ALLOW_INDEXES).await.map_err(explain)?;
        }
        self.advance(copied.lines, copied.is_cut || copied.lines == limit, limit);
        Ok(copied)
    }

    /// Returns the query for the next rows. The conditions only flag rows, and do not affect
    /// `OFFSET` and `LIMIT`, because a condition may give another answer each time, as one with
    /// `now()` does.
    fn format_select(&self, query: &RowQuery<'_>, limit: usize) -> String {
        let range =
            format!("ctid >= '({},0)' AND ctid < '({},0)'", self.page, self.page + self.width);
        let range = Vec::from_iter(self.can_read_ctid.then_some(&*range));
        let mut columns = query.list_columns();
        let names = Vec::from_iter((0..columns.len()).map(|number| format!("c{number}")));
        let conditions = query.conditions.iter().map(|sql| format!(" AND ({sql}\n)"));
        columns.push(format!("(true{}) IS TRUE", conditions.collect::<Vec<_>>().concat()));
        let rows = format!(
            "SELECT {} {} OFFSET {} LIMIT {limit}",
            columns.join(", "),
            chunk::format_source(query.info, &range),
            self.offset
        );
        if query.conditions.is_empty() {
            return rows;
        }
        let values = names.iter().map(|name| format!("CASE WHEN wanted THEN {name} END"));
        let values = values.collect::<Vec<_>>().join(", ");
        format!("SELECT {values}, wanted FROM ({rows}) AS r ({}, wanted)", names.join(", "))
    }

    /// Moves past the rows that were read. The next range of disk pages is sized to fit one chunk,
    /// because the rest of a range can only be read by skipping rows.
    fn advance(&mut self, lines: usize, has_more: bool, limit: usize) {
        self.offset += lines;
        if has_more {
            return;
        }
        let fitting = self.width * limit as u64 * 3 / 4 / (self.offset as u64).max(1);
        self.page += self.width;
        self.width = fitting.min(self.width * 16).clamp(1, self.max_width);
        self.offset = 0;
    }
}
