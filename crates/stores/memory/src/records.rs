//! Stores named records.
//!
//! Invariant: one step compares a record's version and writes the record.

use async_trait::async_trait;
use postrider_core::{NamedRecord, NamedRecords, Result};

use crate::MemoryStore;

#[async_trait]
impl NamedRecords for MemoryStore {
    async fn read_records(&self, kind: &str) -> Result<Vec<NamedRecord>> {
        let now = self.inner.clock.elapsed();
        let tables = self.inner.tables();
        let own = tables.records.iter().filter(|((of, _), _)| of == kind);
        let to_record =
            |((_, name), (version, text, at)): (&(_, String), &(u64, String, _))| NamedRecord {
                name: name.clone(),
                version: *version,
                text: text.clone(),
                age: now.saturating_sub(*at),
            };
        Ok(own.map(to_record).collect())
    }

    async fn write_record(&self, kind: &str, name: &str, version: u64, text: &str) -> Result<bool> {
        let now = self.inner.clock.elapsed();
        let key = (kind.to_owned(), name.to_owned());
        let records = &mut self.inner.tables().records;
        let is_current = records.get(&key).map_or(0, |record| record.0) == version;
        if is_current {
            records.insert(key, (version + 1, text.to_owned(), now));
        }
        Ok(is_current)
    }

    async fn delete_record(&self, kind: &str, name: &str, version: u64) -> Result<()> {
        let records = &mut self.inner.tables().records;
        records.retain(|key, record| (&*key.0, &*key.1, record.0) != (kind, name, version));
        Ok(())
    }
}
