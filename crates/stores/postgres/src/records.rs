//! Stores named records.
//!
//! Invariant: one statement compares a record's version and writes the record.

use async_trait::async_trait;
use postrider_core::store::{to_duration, to_i64};
use postrider_core::{NamedRecord, NamedRecords, Result};
use postrider_postgres_session::{Param, ReadCell};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::PostgresStore;

const READ: &str = "SELECT name, version, content,
        abs(extract(epoch FROM clock_timestamp() - written_at) * 1000)::bigint
    FROM {schema}.relay_record WHERE outbox = {outbox_text} AND kind = $1";

/// If another transaction inserts the same record, this waits for it and then inserts nothing.
const INSERT: &str = "INSERT INTO {schema}.relay_record (outbox, kind, name, version, content)
    VALUES ({outbox_text}, $1, $2, $3 + 1, $4) ON CONFLICT DO NOTHING RETURNING 1";

/// Locks the record's row, and compares its version again under that lock.
const UPDATE: &str = "UPDATE {schema}.relay_record
    SET version = version + 1, content = $4, written_at = clock_timestamp()
    WHERE outbox = {outbox_text} AND kind = $1 AND name = $2 AND version = $3 RETURNING 1";

const DELETE: &str = "DELETE FROM {schema}.relay_record
    WHERE outbox = {outbox_text} AND kind = $1 AND name = $2 AND version = $3";

fn read_record(row: &Row) -> Result<NamedRecord> {
    Ok(NamedRecord {
        name: row.cell(0)?,
        version: row.cell::<i64>(1)?.unsigned_abs(),
        text: row.cell(2)?,
        age: to_duration(row.cell(3)?),
    })
}

#[async_trait]
impl NamedRecords for PostgresStore {
    async fn read_records(&self, kind: &str) -> Result<Vec<NamedRecord>> {
        let rows = self.query("read the records", READ, &[(&kind, Type::TEXT)]).await?;
        rows.iter().map(read_record).collect()
    }

    async fn write_record(&self, kind: &str, name: &str, version: u64, text: &str) -> Result<bool> {
        let sql = if version == 0 { INSERT } else { UPDATE };
        let version = to_i64(version);
        let params: [Param<'_>; 4] =
            [(&kind, Type::TEXT), (&name, Type::TEXT), (&version, Type::INT8), (&text, Type::TEXT)];
        Ok(!self.query("write a record", sql, &params).await?.is_empty())
    }

    async fn delete_record(&self, kind: &str, name: &str, version: u64) -> Result<()> {
        let version = to_i64(version);
        let params: [Param<'_>; 3] =
            [(&kind, Type::TEXT), (&name, Type::TEXT), (&version, Type::INT8)];
        self.query("delete a record", DELETE, &params).await.map(drop)
    }
}
