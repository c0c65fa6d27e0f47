//! Stores the history of operators' actions.
//!
//! Invariant: each row number is written once. If two writers use the same number, the primary key
//! lets only the first succeed.

use async_trait::async_trait;
use postrider_core::limits::HISTORY_ENTRIES;
use postrider_core::store::to_i64;
use postrider_core::{History, HistoryRow, Result};

use crate::row::{NOW, Row, values};
use crate::store::MySqlStore;

fn read_entry(row: &Row) -> Result<HistoryRow> {
    let text = row.read_text(2)?.to_owned();
    Ok(HistoryRow { number: row.read_count(0)?, at: row.read_time(1)?, text })
}

#[async_trait]
impl History for MySqlStore {
    async fn insert_row(&self, number: u64, text: &str) -> Result<bool> {
        let mut session = self.connect("write the history").await?;
        let sql = "DELETE FROM postrider_history WHERE number <= ?";
        session.execute(sql, values![number.saturating_sub(HISTORY_ENTRIES)]).await?;
        let sql = format!(
            "INSERT IGNORE INTO postrider_history (number, at_ms, entry) VALUES (?, {NOW}, ?)"
        );
        Ok(session.execute(&sql, values![number, text]).await? == 1)
    }

    async fn read_rows(&self, before: Option<u64>, limit: usize) -> Result<Vec<HistoryRow>> {
        let mut session = self.connect("read the history").await?;
        let sql = "SELECT number, at_ms, entry FROM postrider_history WHERE number < ?
            ORDER BY number DESC LIMIT ?";
        let values = values![before.map_or(i64::MAX, to_i64), to_i64(limit)];
        session.query(sql, values).await?.iter().map(read_entry).collect()
    }
}
