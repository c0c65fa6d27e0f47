//! Stores named records.
//!
//! Invariant: one statement compares a record's version and writes the record.

use async_trait::async_trait;
use postrider_core::store::{to_duration, to_i64};
use postrider_core::{NamedRecord, NamedRecords, Result};
use tiberius::Row;

use crate::SqlServerStore;
use crate::connections::Param;
use crate::row::{get_number, get_text};
use crate::sql;

fn read_record(row: &Row) -> Result<NamedRecord> {
    Ok(NamedRecord {
        name: get_text(row, 0, "name")?.to_owned(),
        version: get_number(row, 1, "record_version")?.unsigned_abs(),
        text: get_text(row, 2, "content")?.to_owned(),
        age: to_duration(get_number(row, 3, "age_ms")?),
    })
}

#[async_trait]
impl NamedRecords for SqlServerStore {
    async fn read_records(&self, kind: &str) -> Result<Vec<NamedRecord>> {
        let rows = self.select("read the records", sql::RECORD_READ, &[&kind]).await?;
        rows.iter().map(read_record).collect()
    }

    async fn write_record(&self, kind: &str, name: &str, version: u64, text: &str) -> Result<bool> {
        let params: [Param<'_>; 4] = [&kind, &name, &to_i64(version), &text];
        let answer = self.read_row("write a record", sql::RECORD_WRITE, &params).await?;
        Ok(get_number(&answer, 0, "written")? > 0)
    }

    async fn delete_record(&self, kind: &str, name: &str, version: u64) -> Result<()> {
        let params: [Param<'_>; 3] = [&kind, &name, &to_i64(version)];
        self.run("delete a record", sql::RECORD_DELETE, &params).await.map(drop)
    }
}
