//! The history of operators' actions.
//!
//! Invariant: a number is written once.

use async_trait::async_trait;
use postrider_core::limits::HISTORY_ENTRIES;
use postrider_core::{History, HistoryRow, Result};

use crate::MemoryStore;

#[async_trait]
impl History for MemoryStore {
    async fn insert_row(&self, number: u64, text: &str) -> Result<bool> {
        let row = HistoryRow { number, at: self.inner.clock.now(), text: text.to_owned() };
        let history = &mut self.inner.tables().history;
        if history.contains_key(&number) {
            return Ok(false);
        }
        history.insert(number, row);
        history.retain(|kept, _| *kept > number.saturating_sub(HISTORY_ENTRIES));
        Ok(true)
    }

    async fn read_rows(&self, before: Option<u64>, limit: usize) -> Result<Vec<HistoryRow>> {
        let tables = self.inner.tables();
        let rows = tables.history.range(..before.unwrap_or(u64::MAX)).rev();
        Ok(rows.take(limit).map(|(_, row)| row.clone()).collect())
    }
}
