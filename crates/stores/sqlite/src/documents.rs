//! Stores documents with ETags, in one transaction with their events.
//!
//! Invariant: a database never reuses a version, so an ETag never returns, even for a document that
//! is deleted and created again.

use async_trait::async_trait;
use postrider_core::store::{Pager, check_version, format_etag, to_timestamp};
use postrider_core::{
    Document, DocumentBatch, DocumentError, DocumentOperation, DocumentPage, DocumentRead,
    DocumentStore, ETag, Error, OnDuplicate, PageRequest, Result, SavedDocument,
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

/// Returns a document's version and row number, under the write lock. An expired document is
/// deleted, and counts as missing.
fn read_current_version(
    tx: &Transaction<'_>,
    partition_key: &str,
    id: &str,
    now_ms: i64,
) -> Result<Option<(i64, i64)>> {
    let action = "read the document's version";
    let sql = format!(
        "DELETE FROM main.postrider_document WHERE partition_key = ?2 AND id = ?3 AND NOT {ALIVE}"
    );
    prepare(tx, action, &sql)?.execute((now_ms, partition_key, id))?;
    let sql =
        "SELECT version, number FROM main.postrider_document WHERE partition_key = ?1 AND id = ?2";
    prepare(tx, action, sql)?.find_row((partition_key, id), |row| Ok((row.get(0)?, row.get(1)?)))
}

fn allocate_version(tx: &Transaction<'_>) -> Result<i64> {
    let sql =
        "UPDATE main.postrider_state SET last_version = last_version + 1 RETURNING last_version";
    let allocate = || tx.prepare_cached(sql)?.query_row([], |row| row.get(0));
    match allocate() {
        Err(rusqlite::Error::QueryReturnedNoRows) => {
            tx.execute_batch(crate::seed::SEED).and_then(|()| allocate())
        }
        allocated => allocated,
    }
    .map_err(map_error("allocate a document version"))
}

fn create(tx: &Transaction<'_>, document: &Document, now_ms: i64) -> Result<i64, DocumentError> {
    if read_current_version(tx, &document.partition_key, &document.id, now_ms)?.is_some() {
        return Err(DocumentError::Conflict { id: document.id.clone() });
    }
    let version = allocate_version(tx)?;
    let sql = "INSERT INTO main.postrider_document
            (number, partition_key, id, type, data, ttl, deleted, version, written_ms)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?1, ?8)";
    prepare(tx, "create the document", sql)?.execute((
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

fn replace(
    tx: &Transaction<'_>,
    document: &Document,
    if_match: Option<&ETag>,
    now_ms: i64,
) -> Result<i64, DocumentError> {
    let (version, number) =
        read_current_version(tx, &document.partition_key, &document.id, now_ms)?.unzip();
    check_version(version, &document.id, if_match)?;
    let version = allocate_version(tx)?;
    let sql = "UPDATE main.postrider_document
        SET type = ?2, data = ?3, ttl = ?4, deleted = ?5, version = ?6, written_ms = ?7
        WHERE number = ?1";
    prepare(tx, "replace the document", sql)?.execute((
        number,
        &document.document_type,
        document.data.as_ref(),
        document.ttl_seconds,
        document.deleted,
        version,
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
    let (id, version) = match operation {
        DocumentOperation::Create(document) => (&document.id, create(tx, document, now_ms)?),
        DocumentOperation::Replace { document, if_match } => {
            (&document.id, replace(tx, document, if_match.as_ref(), now_ms)?)
        }
        DocumentOperation::Delete { id, if_match } => {
            let (version, number) = read_current_version(tx, partition_key, id, now_ms)?.unzip();
            let version = check_version(version, id, if_match.as_ref())?;
            let sql = "DELETE FROM main.postrider_document WHERE number = ?1";
            prepare(tx, "delete the document", sql)?.execute([number])?;
            (id, version)
        }
    };
    Ok(SavedDocument { id: id.clone(), etag: format_etag(version) })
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
    append_at(tx, &batch.events, OnDuplicate::Fail, now_ms)?;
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
