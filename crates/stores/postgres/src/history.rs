//! The history of operators' actions.
//!
//! Invariant: each row number is written once. If two writers use the same number, the primary key
//! lets only the first succeed.

use async_trait::async_trait;
use postrider_core::limits::HISTORY_ENTRIES;
use postrider_core::store::to_i64;
use postrider_core::{History, HistoryRow, Result, Timestamp};
use postrider_postgres_session::{Param, ReadCell};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::PostgresStore;

/// Inserts a row of the history, and deletes the rows up to number `$3`. If another transaction
/// writes the same number, this waits for it and then inserts nothing.
const INSERT: &str = "WITH expired AS (
        DELETE FROM {schema}.history WHERE outbox = {outbox_text} AND number <= $3)
    INSERT INTO {schema}.history (outbox, number, entry) VALUES ({outbox_text}, $1, $2)
    ON CONFLICT DO NOTHING RETURNING 1";

const READ: &str = "SELECT number, (extract(epoch FROM at) * 1000)::bigint, entry
    FROM {schema}.history WHERE outbox = {outbox_text} AND number < $1
    ORDER BY number DESC LIMIT $2";

#[async_trait]
impl History for PostgresStore {
    async fn insert_row(&self, number: u64, text: &str) -> Result<bool> {
        let expired = to_i64(number.saturating_sub(HISTORY_ENTRIES));
        let number = to_i64(number);
        let params: [Param<'_>; 3] =
            [(&number, Type::INT8), (&text, Type::TEXT), (&expired, Type::INT8)];
        Ok(!self.query("write the history", INSERT, &params).await?.is_empty())
    }

    async fn read_rows(&self, before: Option<u64>, limit: usize) -> Result<Vec<HistoryRow>> {
        let before = before.map_or(i64::MAX, to_i64);
        let limit = to_i64(limit);
        let params: [Param<'_>; 2] = [(&before, Type::INT8), (&limit, Type::INT8)];
        let read_row = |row: &Row| {
            Ok(HistoryRow {
                number: row.cell::<i64>(0)?.unsigned_abs(),
                at: Timestamp::from_millis(row.cell::<i64>(1)?.unsigned_abs()),
                text: row.cell(2)?,
            })
        };
        self.query("read the history", READ, &params).await?.iter().map(read_row).collect()
    }
}
