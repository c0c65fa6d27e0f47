//! Stores named records.
//!
//! Invariant: one statement compares a record's version and writes the record.

use async_trait::async_trait;
use postrider_core::store::{to_duration, to_i64};
use postrider_core::{NamedRecord, NamedRecords, Result};

use crate::SqliteStore;
use crate::statements::prepare;

const READ: &str = "SELECT name, version, content, abs(?2 - written_ms)
    FROM main.postrider_record WHERE kind = ?1";
const INSERT: &str = "INSERT INTO main.postrider_record (kind, name, version, content, written_ms)
    VALUES (?1, ?2, ?3 + 1, ?4, ?5) ON CONFLICT DO NOTHING";
const UPDATE: &str = "UPDATE main.postrider_record
    SET version = version + 1, content = ?4, written_ms = ?5
    WHERE kind = ?1 AND name = ?2 AND version = ?3";
const DELETE: &str =
    "DELETE FROM main.postrider_record WHERE kind = ?1 AND name = ?2 AND version = ?3";

#[async_trait]
impl NamedRecords for SqliteStore {
    async fn read_records(&self, kind: &str) -> Result<Vec<NamedRecord>> {
        let params = (kind.to_owned(), self.inner.clock.wall_ms());
        self.read_tx(move |tx| {
            prepare(tx, "read the records", READ)?.read_all(params, |row| {
                Ok(NamedRecord {
                    name: row.get(0)?,
                    version: row.get::<_, i64>(1)?.unsigned_abs(),
                    text: row.get(2)?,
                    age: to_duration(row.get(3)?),
                })
            })
        })
        .await
    }

    async fn write_record(&self, kind: &str, name: &str, version: u64, text: &str) -> Result<bool> {
        let sql = if version == 0 { INSERT } else { UPDATE };
        let now_ms = self.inner.clock.wall_ms();
        let params = (kind.to_owned(), name.to_owned(), to_i64(version), text.to_owned(), now_ms);
        self.write_tx(move |tx| Ok(prepare(tx, "write a record", sql)?.execute(params)? > 0)).await
    }

    async fn delete_record(&self, kind: &str, name: &str, version: u64) -> Result<()> {
        let params = (kind.to_owned(), name.to_owned(), to_i64(version));
        self.write_tx(move |tx| prepare(tx, "delete a record", DELETE)?.execute(params).map(drop))
            .await
    }
}
