//! Stores documents with ETags beside the outbox, and appends their events in the same transaction.
//!
//! Invariant: versions are random, so an old ETag does not match again after a deletion or a
//! restore.

use async_trait::async_trait;
use postrider_core::store::{Cells, Pager, check_version, format_etag};
use postrider_core::{
    Document, DocumentBatch, DocumentError, DocumentOperation, DocumentPage, DocumentRead,
    DocumentStore, ETag, Error, NewEvent, PageRequest, Result, SavedDocument,
};
use postrider_transport::AnswerSize;
use uuid::Uuid;

use crate::append::append;
use crate::connections::Session;
use crate::error::{DUPLICATE_KEY, find_server_error, has_number};
use crate::row::{NOW, Row, values};
use crate::store::MySqlStore;

const IS_NAMED: &str = "partition_key = ? AND id = ?";

fn select_unexpired(condition: &str) -> String {
    format!(
        "SELECT id, partition_key, type, data, ttl, deleted, version, written_ms, number
        FROM postrider_documents WHERE IFNULL(expires_ms > {NOW}, TRUE) AND {condition}"
    )
}

fn read_document(row: &Row) -> Result<Document> {
    Ok(Document {
        id: row.read_text(0)?.to_owned(),
        partition_key: row.read_text(1)?.to_owned(),
        document_type: row.read_text(2)?.to_owned(),
        data: row.bytes(3, "data")?.unwrap_or_default().to_vec().into(),
        ttl_seconds: row.read_signed(4)?,
        deleted: row.read_flag(5)?,
        etag: format_etag(row.read_signed(6)?),
        written_at: row.read_time(7)?,
    })
}

/// Locks the document's row, applies the operation, and returns the version.
async fn apply(
    session: &mut Session<'_>,
    partition_key: &str,
    operation: &DocumentOperation,
) -> Result<i64, DocumentError> {
    let id = operation.id();
    let name = values![partition_key, id];
    let delete = format!("DELETE FROM postrider_documents WHERE {IS_NAMED}");
    let mut version = 0;
    match operation {
        DocumentOperation::Create(_) => {
            session.execute(&format!("{delete} AND expires_ms <= {NOW}"), name.clone()).await?;
        }
        DocumentOperation::Replace { if_match, .. }
        | DocumentOperation::Delete { if_match, .. } => {
            let sql = format!(
                "SELECT version FROM postrider_documents
                WHERE {IS_NAMED} AND IFNULL(expires_ms > {NOW}, TRUE) FOR UPDATE"
            );
            let rows = session.query(&sql, name.clone()).await?;
            let found = rows.first().map(|row| row.read_signed(0)).transpose()?;
            version = check_version(found, id, if_match.as_ref())?;
        }
    }
    let Some(document) = operation.document() else {
        session.execute(&delete, name).await?;
        return Ok(version);
    };
    let set = format!(
        "postrider_documents SET type = ?, data = ?, ttl = ?, deleted = ?, version = ?,
        written_ms = {NOW}, expires_ms = {NOW} + ?"
    );
    let sql = match operation {
        DocumentOperation::Create(_) => format!("INSERT INTO {set}, partition_key = ?, id = ?"),
        _ => format!("UPDATE {set} WHERE {IS_NAMED}"),
    };
    let version = (Uuid::new_v4().as_u64_pair().1 >> 1).cast_signed();
    let Document { document_type, data, ttl_seconds: ttl, deleted, .. } = document;
    let lifetime = (*ttl > 0).then(|| ttl * 1_000);
    let mut values = values![document_type.as_str(), &data[..], *ttl, *deleted, version, lifetime];
    values.extend(name);
    match session.execute(&sql, values).await {
        Ok(_) => Ok(version),
        Err(error) if has_number(&error, DUPLICATE_KEY) => {
            Err(DocumentError::Conflict { id: id.to_owned() })
        }
        Err(error) => Err(error.into()),
    }
}

/// Turns the error for a duplicate event id into a conflict. The procedure's message for that error
/// names the id and the code `[append.duplicate]`.
fn convert_refusal(error: Error, events: &[NewEvent]) -> DocumentError {
    let message = find_server_error(&error).map_or("", |answer| answer.message.as_str());
    let mut ids = events.iter().filter_map(NewEvent::id).map(|id| id.to_string());
    let repeated =
        ids.find(|id| message.contains("[append.duplicate]") && message.contains(id.as_str()));
    repeated.map_or_else(|| error.into(), |id| DocumentError::Conflict { id })
}

#[async_trait]
impl DocumentStore for MySqlStore {
    async fn read(
        &self,
        partition_key: &str,
        id: &str,
        if_none_match: Option<&ETag>,
    ) -> Result<DocumentRead> {
        let mut session = self.connect("read the document").await?;
        let rows = session.query(&select_unexpired(IS_NAMED), values![partition_key, id]).await?;
        Ok(DocumentRead::new(rows.first().map(read_document).transpose()?, if_none_match))
    }

    async fn read_page(&self, request: &PageRequest) -> Result<DocumentPage> {
        let pager = Pager::new(&self.inner.identity, request)?;
        let mut session = self.connect("read a page of documents").await?;
        session.set_answer_size(AnswerSize::Unbounded);
        let sql =
            select_unexpired("type = ? AND deleted = 0 AND number > ? ORDER BY number LIMIT ?");
        let values = values![request.document_type.as_str(), pager.after, pager.limit];
        let mut documents = Vec::new();
        for row in session.query(&sql, values).await? {
            documents.push((read_document(&row)?, row.read_signed(8)?));
        }
        Ok(pager.into_page(documents))
    }

    async fn commit(&self, batch: DocumentBatch) -> Result<Vec<SavedDocument>, DocumentError> {
        batch.check()?;
        let mut saved = Vec::new();
        if batch.is_empty() {
            return Ok(saved);
        }
        let mut session = self.begin("save the documents").await?;
        let work = async {
            for operation in &batch.operations {
                let etag = format_etag(apply(&mut session, &batch.partition_key, operation).await?);
                saved.push(SavedDocument { id: operation.id().to_owned(), etag });
            }
            let appended = append(&mut session, &batch.events).await;
            appended.map_err(|error| convert_refusal(error, &batch.events))
        };
        if let Err(error) = work.await {
            // A conflict is an ordinary result. An explicit rollback lets the connection return to
            // the pool instead of being closed.
            if !matches!(error, DocumentError::Store(_)) {
                session.end("ROLLBACK").await?;
            }
            return Err(error);
        }
        session.commit().await?;
        self.ring();
        Ok(saved)
    }

    fn can_delay_events(&self) -> bool {
        true
    }
}
