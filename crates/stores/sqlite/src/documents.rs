//! Stores documents with ETags, in one transaction with their events.
//!
//! Invariant: a database never reuses a version, so an ETag never returns, even for a document that
//! is deleted and created again.

use async_trait::async_trait;
use postrider_core::store::{Pager, check_version, format_etag, to_timestamp};
use postrider_core::{
    Document, DocumentBatch, DocumentError, DocumentOperation, DocumentPage, DocumentRead,
    DocumentStore, ETag, Error, PageRequest, Result, SavedDocument,
};
use rusqlite::{Connection, Row, Transaction};

use crate::SqliteStore;
use crate::append::append_at;
use crate::error::map_error;
use crate::statements::prepare;

const COLUMNS: &str = "id, partition_key, type, data, ttl, deleted, version, written_ms, number";
/// The SQL condition that a document has not expired at the time `?1`.
const ALIVE: &str = "(ttl < 0 OR written_ms + ttl * 1000 > ?1)";

fn from_row(row: &Row<'_>) -> rusqlite::Result<(Document, i64)> {
    let data: Vec<u8> = row.get(3)?;
    let document = Document {
        id: row.get(0)?,
        partition_key: row.get(1)?,
        document_type: row.get(2)?,
        data: data.into(),
        ttl_seconds: row.get(4)?,
        deleted: row.get(5)?,
        etag: format_etag(row.get(6)?),
        written_at: to_timestamp(row.get(7)?),
    };
    Ok((document, row.get(8)?))
}

/// Deletes up to `most` expired documents. Retention calls it under the write lock.
pub(crate) fn remove_expired(tx: &Transaction<'_>, most: u32, now_ms: i64) -> Result<usize> {
    let sql = "DELETE FROM main.postrider_document WHERE number IN (
            SELECT number FROM main.postrider_document
            WHERE ttl > 0 AND written_ms + ttl * 1000 <= ?1 LIMIT ?2)";
    prepare(tx, "remove expired documents", sql)?.execute((now_ms, most))
}

fn read(tx: &Connection, partition_key: &str, id: &str, now_ms: i64) -> Result<Option<Document>> {
    let sql = format!(
        "SELECT {COLUMNS} FROM main.postrider_document
         WHERE partition_key = ?2 AND id = ?3 AND {ALIVE}"
    );
    prepare(tx, "read the document", &sql)?
        .find_row((now_ms, partition_key, id), from_row)
        .map(|found| found.map(|(document, _)| document))
}

/// Returns a document's version, under the write lock. An expired document is deleted, and counts
/// as missing.
fn read_current_version(
    tx: &Transaction<'_>,
    partition_key: &str,
    id: &str,
    now_ms: i64,
) -> Result<Option<i64>> {
    let action = "read the document's version";
    let sql = format!(
        "DELETE FROM main.postrider_document WHERE partition_key = ?2 AND id = ?3 AND NOT {ALIVE}"
    );
    prepare(tx, action, &sql)?.execute((now_ms, partition_key, id))?;
    let sql = "SELECT version FROM main.postrider_document WHERE partition_key = ?1 AND id = ?2";
    prepare(tx, action, sql)?.find_row((partition_key, id), |row| row.get(0))
}

fn allocate_version(tx: &Transaction<'_>) -> Result<i64> {
    let sql =
        "UPDATE main.postrider_state SET last_version = last_version + 1 RETURNING last_version";
    let allocate = || tx.prepare_cached(sql)?.query_row([], |row| row.get(0));
    match allocate() {
        Err(rusqlite::Error::QueryReturnedNoRows) => {
            tx.execute_batch(&crate::script::SEED).and_then(|()| allocate())
        }
        allocated => allocated,
    }
    .map_err(map_error("allocate a document version"))
}

/// Writes a document under a new version, and returns that version. A new row also takes the
/// version as its number, so that pages follow the order of creation.
fn write(
    tx: &Transaction<'_>,
    action: &'static str,
    document: &Document,
    now_ms: i64,
) -> Result<i64> {
    let version = allocate_version(tx)?;
    let sql = "INSERT INTO main.postrider_document
            (number, partition_key, id, type, data, ttl, deleted, version, written_ms)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?1, ?8)
        ON CONFLICT (partition_key, id) DO UPDATE
            SET type = ?4, data = ?5, ttl = ?6, deleted = ?7, version = ?1, written_ms = ?8";
    prepare(tx, action, sql)?.execute((
        version,
        &document.partition_key,
        &document.id,
        &document.document_type,
        document.data.as_ref(),
        document.ttl_seconds,
        document.deleted,
        now_ms,
    ))?;
    Ok(version)
}

fn apply(
    tx: &Transaction<'_>,
    partition_key: &str,
    operation: &DocumentOperation,
    now_ms: i64,
) -> Result<SavedDocument, DocumentError> {
    let id = operation.id();
    let current = read_current_version(tx, partition_key, id, now_ms)?;
    let version = match operation {
        DocumentOperation::Create(_) if current.is_some() => {
            return Err(DocumentError::Conflict { id: id.to_owned() });
        }
        DocumentOperation::Create(document) => write(tx, "create the document", document, now_ms)?,
        DocumentOperation::Replace { document, if_match } => {
            check_version(current, id, if_match.as_ref())?;
            write(tx, "replace the document", document, now_ms)?
        }
        DocumentOperation::Delete { if_match, .. } => {
            let version = check_version(current, id, if_match.as_ref())?;
            let sql = "DELETE FROM main.postrider_document WHERE partition_key = ?1 AND id = ?2";
            prepare(tx, "delete the document", sql)?.execute((partition_key, id))?;
            version
        }
    };
    Ok(SavedDocument { id: id.to_owned(), etag: format_etag(version) })
}

/// Writes a batch. The documents' versions and the events' ids are checked under the same write
/// lock.
fn commit(
    tx: &Transaction<'_>,
    batch: &DocumentBatch,
    now_ms: i64,
) -> Result<Vec<SavedDocument>, DocumentError> {
    let operations = batch.operations.iter();
    let saved = operations
        .map(|operation| apply(tx, &batch.partition_key, operation, now_ms))
        .collect::<Result<Vec<_>, _>>()?;
    for event in &batch.events {
        let Some(id) = event.id() else { continue };
        let sql = "SELECT 1 FROM main.postrider_outbox WHERE id = ?1
            UNION ALL SELECT 1 FROM main.postrider_later WHERE id = ?1";
        let twice = prepare(tx, "look up the event's id", sql)?
            .has_row([id.as_uuid().as_bytes().as_slice()])?;
        if twice {
            return Err(DocumentError::Conflict { id: id.to_string() });
        }
    }
    append_at(tx, &batch.events, now_ms)?;
    Ok(saved)
}

#[async_trait]
impl DocumentStore for SqliteStore {
    async fn read(
        &self,
        partition_key: &str,
        id: &str,
        if_none_match: Option<&ETag>,
    ) -> Result<DocumentRead, Error> {
        let partition_key = partition_key.to_owned();
        let id = id.to_owned();
        let now_ms = self.inner.clock.wall_ms();
        let found = self.read_tx(move |tx| read(tx, &partition_key, &id, now_ms)).await?;
        Ok(DocumentRead::new(found, if_none_match))
    }

    async fn read_page(&self, request: &PageRequest) -> Result<DocumentPage, Error> {
        let request = request.clone();
        let now_ms = self.inner.clock.wall_ms();
        let identity = self.inner.identity.clone();
        self.read_tx(move |tx| {
            let action = "read a page of documents";
            let pager = Pager::new(&identity, &request)?;
            let sql = format!(
                "SELECT {COLUMNS} FROM main.postrider_document
                 WHERE type = ?2 AND number > ?3 AND deleted = 0 AND {ALIVE}
                 ORDER BY number LIMIT ?4"
            );
            let rows = prepare(tx, action, &sql)?
                .read_all((now_ms, &request.document_type, pager.after, pager.limit), from_row)?;
            Ok(pager.into_page(rows))
        })
        .await
    }

    async fn commit(&self, batch: DocumentBatch) -> Result<Vec<SavedDocument>, DocumentError> {
        batch.check()?;
        if batch.is_empty() {
            return Ok(Vec::new());
        }
        let clock = self.inner.clock.clone();
        self.transaction(move |tx| commit(tx, &batch, clock.wall_ms())).await
    }

    fn can_delay_events(&self) -> bool {
        true
    }
}
