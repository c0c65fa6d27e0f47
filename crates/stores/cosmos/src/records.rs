//! Stores named records, one document for each.
//!
//! Invariant: a document is written only under the ETag with which its version was compared.

use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{NamedRecord, NamedRecords, Result, WANTED_KIND};
use serde::{Deserialize, Serialize};

use crate::CosmosStore;
use crate::clock::CLOCK_STEP;
use crate::control::{Versioned, Write, WriteOutcome, build_id};

/// The `kind` property of the document that holds the record [`WANTED_KIND`].
pub(crate) const WANTED: &str = "record-wanted";

#[derive(Serialize, Deserialize)]
pub(crate) struct RecordDocument {
    name: String,
    pub(crate) version: u64,
    text: String,
}

fn format_kind(kind: &str) -> String {
    format!("record-{kind}")
}

fn build_record_id(kind: &str, name: &str) -> String {
    build_id("record", &[kind.as_bytes(), name.as_bytes()])
}

impl CosmosStore {
    /// Returns the ETag of a record's document, if the record has this version.
    async fn find_etag(&self, id: &str, version: u64) -> Result<Option<String>> {
        let found = self.inner.control.read::<RecordDocument>(id).await?;
        Ok(found.filter(|found| found.body.version == version).map(|found| found.etag))
    }
}

#[async_trait]
impl NamedRecords for CosmosStore {
    async fn read_records(&self, kind: &str) -> Result<Vec<NamedRecord>> {
        let found = self.inner.control.query(&format_kind(kind), "*", "", &[], usize::MAX).await?;
        let is_timed = kind != WANTED_KIND && !found.is_empty();
        let now = if is_timed { Some(self.estimate_now().await?) } else { None };
        let to_record = |Versioned { body, written_at, .. }: Versioned<RecordDocument>| {
            let RecordDocument { name, version, text } = body;
            // Both times are cut to the second, so the difference can be a step too large.
            let age = now.map_or(Duration::ZERO, |now| now.since(written_at));
            NamedRecord { name, version, text, age: age.saturating_sub(CLOCK_STEP) }
        };
        Ok(found.into_iter().map(to_record).collect())
    }

    async fn write_record(&self, kind: &str, name: &str, version: u64, text: &str) -> Result<bool> {
        let (control, id) = (&self.inner.control, build_record_id(kind, name));
        let etag = if version == 0 { None } else { self.find_etag(&id, version).await? };
        if version > 0 && etag.is_none() {
            return Ok(false);
        }
        let body =
            RecordDocument { name: name.to_owned(), version: version + 1, text: text.to_owned() };
        let write = control.plan_write(&format_kind(kind), &id, &body, etag)?;
        Ok(matches!(control.write(&[write]).await?, WriteOutcome::All(_)))
    }

    async fn delete_record(&self, kind: &str, name: &str, version: u64) -> Result<()> {
        let id = build_record_id(kind, name);
        let Some(etag) = self.find_etag(&id, version).await? else { return Ok(()) };
        self.inner.control.write(&[Write::Delete(id, etag)]).await.map(drop)
    }
}
