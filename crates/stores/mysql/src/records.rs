//! Stores named records.
//!
//! Invariant: one statement compares a record's version and writes the record.

use async_trait::async_trait;
use postrider_core::store::{to_duration, to_i64};
use postrider_core::{NamedRecord, NamedRecords, Result};

use crate::row::{NOW, Row, values};
use crate::store::MySqlStore;

fn read_record(row: &Row) -> Result<NamedRecord> {
    Ok(NamedRecord {
        name: row.read_text(0)?.to_owned(),
        version: row.read_count(1)?,
        text: row.read_text(2)?.to_owned(),
        age: to_duration(row.read_signed(3)?),
    })
}

#[async_trait]
impl NamedRecords for MySqlStore {
    async fn read_records(&self, kind: &str) -> Result<Vec<NamedRecord>> {
        let mut session = self.connect("read the records").await?;
        let sql = format!(
            "SELECT name, version, content, ABS({NOW} - written_ms) FROM postrider_records
            WHERE kind = ?"
        );
        session.query(&sql, values![kind]).await?.iter().map(read_record).collect()
    }

    async fn write_record(&self, kind: &str, name: &str, version: u64, text: &str) -> Result<bool> {
        let mut session = self.connect("write a record").await?;
        let sql = if version == 0 {
            format!(
                "INSERT IGNORE INTO postrider_records (written_ms, content, kind, name, version)
                VALUES ({NOW}, ?, ?, ?, ? + 1)"
            )
        } else {
            format!(
                "UPDATE postrider_records SET version = version + 1, written_ms = {NOW}, content = ?
                WHERE kind = ? AND name = ? AND version = ?"
            )
        };
        Ok(session.execute(&sql, values![text, kind, name, to_i64(version)]).await? == 1)
    }

    async fn delete_record(&self, kind: &str, name: &str, version: u64) -> Result<()> {
        let mut session = self.connect("delete a record").await?;
        let sql = "DELETE FROM postrider_records WHERE kind = ? AND name = ? AND version = ?";
        session.execute(sql, values![kind, name, to_i64(version)]).await.map(drop)
    }
}
