//! The history of operators' actions.
//!
//! Invariant: each row number is written once. If two writers use the same number, the primary key
//! lets only the first succeed.

use async_trait::async_trait;
use postrider_core::limits::HISTORY_ENTRIES;
use postrider_core::store::to_i64;
use postrider_core::{History, HistoryRow, Result, Timestamp};

use crate::SqliteStore;
use crate::error::map_error;
use crate::statements::prepare;

#[async_trait]
impl History for SqliteStore {
    async fn insert_row(&self, number: u64, text: &str) -> Result<bool> {
        let text = text.to_owned();
        let clock = self.inner.clock.clone();
        self.write_tx(move |tx| {
            let action = "write the history";
            let sql =
                "INSERT INTO main.postrider_history (number, at_ms, entry) VALUES (?1, ?2, ?3)
                 ON CONFLICT DO NOTHING";
            let added =
                prepare(tx, action, sql)?.execute((to_i64(number), clock.wall_ms(), text))?;
            let expired = to_i64(number.saturating_sub(HISTORY_ENTRIES));
            tx.execute("DELETE FROM main.postrider_history WHERE number <= ?1", [expired])
                .map_err(map_error(action))?;
            Ok(added > 0)
        })
        .await
    }

    async fn read_rows(&self, before: Option<u64>, limit: usize) -> Result<Vec<HistoryRow>> {
        let params = (before.map_or(i64::MAX, to_i64), to_i64(limit));
        self.read_tx(move |tx| {
            let sql = "SELECT number, at_ms, entry FROM main.postrider_history
                WHERE number < ?1 ORDER BY number DESC LIMIT ?2";
            prepare(tx, "read the history", sql)?.read_all(params, |row| {
                Ok(HistoryRow {
                    number: row.get::<_, i64>(0)?.unsigned_abs(),
                    at: Timestamp::from_millis(row.get::<_, i64>(1)?.unsigned_abs()),
                    text: row.get(2)?,
                })
            })
        })
        .await
    }
}
