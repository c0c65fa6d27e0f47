//! Stores documents with ETags beside the outbox, and appends their events in the same transaction.
//!
//! Invariant: an ETag is the row's `rowversion`, which a database never repeats. So an old ETag
//! does not match again, even after a document was deleted and created anew.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use postrider_core::store::{Pager, to_timestamp};
use postrider_core::{
    Document, DocumentBatch, DocumentError, DocumentOperation, DocumentPage, DocumentRead,
    DocumentStore, ETag, Error, ErrorKind, EventId, NewEvent, PageRequest, Result, SavedDocument,
};
use postrider_transport::AnswerSize;
use serde::Serialize;
use sha2::{Digest, Sha256};
use tiberius::Row;

use crate::SqlServerStore;
use crate::append::Outbox;
use crate::connections::{Param, Session};
use crate::error::{map_error, short_answer_error};
use crate::names::check_no_trailing_space;
use crate::row::{get_bytes, get_number, get_optional_bytes, get_text, get_uuid};
use crate::sql;

/// The most UTF-16 code units in a document's id, partition key or type, so that they fit into an
/// index.
const MAX_NAME_CHARS: usize = 255;
/// A version that no row ever has.
const NO_VERSION: [u8; 8] = [0xff; 8];
const ACTION: &str = "save the documents";

fn to_etag(version: &[u8]) -> ETag {
    let hex: String = version.iter().map(|byte| format!("{byte:02x}")).collect();
    ETag::new(format!("\"{hex}\""))
}

/// Returns the version that an ETag stands for. Another store's ETag matches no version.
fn parse_version(tag: &ETag) -> [u8; 8] {
    let number = u64::from_str_radix(tag.as_str().trim_matches('"'), 16).ok();
    // Only the exact form that this store writes counts. A tag in upper case, for example, matches
    // no version.
    let same = |number: &u64| to_etag(&number.to_be_bytes()) == *tag;
    number.filter(same).map_or(NO_VERSION, u64::to_be_bytes)
}

fn decode_document(row: &Row) -> Result<(Document, i64)> {
    let document = Document {
        id: get_text(row, 0, "id")?.to_owned(),
        partition_key: get_text(row, 1, "partition_key")?.to_owned(),
        document_type: get_text(row, 2, "type")?.to_owned(),
        data: Bytes::copy_from_slice(get_bytes(row, 3, "data")?),
        ttl_seconds: get_number(row, 4, "ttl")?,
        deleted: get_number(row, 5, "deleted")? != 0,
        etag: to_etag(get_bytes(row, 6, "etag")?),
        written_at: to_timestamp(get_number(row, 7, "written_ms")?),
    };
    Ok((document, get_number(row, 8, "number")?))
}

/// Checks that the batch's names fit SQL Server's indexes and comparisons.
fn check_names(batch: &DocumentBatch) -> Result<(), DocumentError> {
    check_name("partition key", &batch.partition_key)?;
    for operation in &batch.operations {
        check_name("document id", operation.id())?;
        if let Some(document) = operation.document() {
            check_name("document type", &document.document_type)?;
        }
    }
    Ok(())
}

fn check_name(what: &str, name: &str) -> Result<(), DocumentError> {
    check_no_trailing_space(what, name)?;
    let chars = name.encode_utf16().count();
    if chars > MAX_NAME_CHARS {
        return Err(DocumentError::TooLarge(format!(
            "the {what} has {chars} characters; at most {MAX_NAME_CHARS} are allowed"
        )));
    }
    Ok(())
}

/// What an operation does, with the letter by which `document_save.sql` knows it.
#[derive(Serialize)]
enum Verb {
    #[serde(rename = "c")]
    Create,
    #[serde(rename = "r")]
    Replace,
    #[serde(rename = "d")]
    Delete,
}

/// An operation as `document_save.sql` reads it. The offsets point into the bytes that are sent
/// beside the operations.
#[derive(Serialize)]
struct OperationRow<'a> {
    /// The operation's place in its batch, from 0.
    ordinal: usize,
    verb: Verb,
    id: &'a str,
    document_type: Option<&'a str>,
    ttl: Option<i64>,
    deleted: Option<u8>,
    data_at: usize,
    data_bytes: usize,
    /// The offset of the version that the document must have, if the operation demands one.
    wanted_at: Option<usize>,
}

/// The outcomes of `document_save.sql`, which declares the same names.
mod outcome {
    pub(super) const SUCCEEDED: i64 = 0;
    pub(super) const ALREADY_EXISTS: i64 = 1;
    pub(super) const NOT_FOUND: i64 = 2;
    pub(super) const ETAG_DIFFERS: i64 = 3;
    pub(super) const LOCK_REFUSED: i64 = 4;
}

/// Encodes the operations as JSON, with their contents and versions concatenated.
fn encode_operations(operations: &[DocumentOperation]) -> (String, Vec<u8>) {
    let mut bytes = Vec::new();
    let rows: Vec<OperationRow<'_>> = operations
        .iter()
        .enumerate()
        .map(|(ordinal, operation)| {
            let document = operation.document();
            let (verb, wanted) = match operation {
                DocumentOperation::Create(_) => (Verb::Create, None),
                DocumentOperation::Replace { if_match, .. } => (Verb::Replace, if_match.as_ref()),
                DocumentOperation::Delete { if_match, .. } => (Verb::Delete, if_match.as_ref()),
            };
            let wanted_at = wanted.map(|tag| {
                let at = bytes.len();
                bytes.extend(parse_version(tag));
                at
            });
            let data_at = bytes.len();
            let data = document.map_or(&[][..], |document| &document.data);
            bytes.extend_from_slice(data);
            OperationRow {
                ordinal,
                verb,
                id: operation.id(),
                document_type: document.map(|document| document.document_type.as_str()),
                ttl: document.map(|document| document.ttl_seconds),
                deleted: document.map(|document| u8::from(document.deleted)),
                data_at,
                data_bytes: data.len(),
                wanted_at,
            }
        })
        .collect();
    (serde_json::to_string(&rows).expect("texts always serialise"), bytes)
}

/// Decodes the server's outcome for the operations.
fn decode_outcome(
    operations: &[DocumentOperation],
    sets: &[Vec<Row>],
) -> Result<Vec<SavedDocument>, DocumentError> {
    let [outcome_row, saved] = sets else { return Err(short_answer_error(ACTION).into()) };
    let outcome_row = outcome_row.first().ok_or_else(|| short_answer_error(ACTION))?;
    let at = |number: i64| usize::try_from(number).ok().and_then(|n| operations.get(n));
    let code = get_number(outcome_row, 0, "outcome")?;
    if code == outcome::LOCK_REFUSED {
        return Err(Error::transient(format!(
            "{ACTION}: timed out waiting for another commit with the same partition key"
        ))
        .with_remedy("try again")
        .into());
    }
    if code != outcome::SUCCEEDED {
        let operation =
            at(get_number(outcome_row, 1, "ordinal")?).ok_or_else(|| short_answer_error(ACTION))?;
        let id = operation.id().to_owned();
        return Err(match code {
            outcome::ALREADY_EXISTS => DocumentError::Conflict { id },
            outcome::NOT_FOUND => DocumentError::NotFound { id },
            outcome::ETAG_DIFFERS => {
                let current_etag = get_optional_bytes(outcome_row, 2, "etag")?.map(to_etag);
                DocumentError::PreconditionFailed { id, current_etag }
            }
            _ => short_answer_error(ACTION).into(),
        });
    }
    if saved.len() != operations.len() {
        return Err(short_answer_error(ACTION).into());
    }
    let saved = saved.iter().zip(operations).map(|(row, operation)| {
        let etag = to_etag(get_bytes(row, 1, "etag")?);
        Ok(SavedDocument { id: operation.id().to_owned(), etag })
    });
    saved.collect::<Result<_>>().map_err(DocumentError::Store)
}

/// Returns the name of the application lock that serialises the commits of documents with this
/// partition key.
fn lock_name(partition_key: &str) -> String {
    let hash = Sha256::digest(partition_key);
    hash.iter().take(16).map(|byte| format!("{byte:02x}")).collect()
}

async fn save(
    session: &mut Session,
    outbox: &Outbox,
    batch: &DocumentBatch,
) -> Result<Vec<SavedDocument>, DocumentError> {
    let saved = if batch.operations.is_empty() {
        Vec::new()
    } else {
        let (json, bytes) = encode_operations(&batch.operations);
        let lock = lock_name(&batch.partition_key);
        let params: [Param<'_>; 4] = [&json, &bytes, &batch.partition_key, &lock];
        let sets = outbox.send(session, sql::DOCUMENT_SAVE, &params).await;
        decode_outcome(&batch.operations, &sets.map_err(map_error(ACTION))?)?
    };
    if !batch.events.is_empty() {
        outbox.append(session, &batch.events).await?;
    }
    Ok(saved)
}

impl SqlServerStore {
    /// Finds the event that was appended before, or occurs twice in the batch. Called after a
    /// failed append.
    async fn find_duplicate(&self, batch: &DocumentBatch) -> Result<Option<EventId>> {
        let ids = batch.events.iter().filter_map(NewEvent::id);
        let given = Vec::from_iter(ids.map(|id| serde_json::json!({ "i": id.as_uuid() })));
        if given.is_empty() {
            return Ok(None);
        }
        let rows = serde_json::to_string(&given).expect("ids always serialise");
        let known = self.select("look up the events' ids", sql::APPEND_KNOWN, &[&rows]).await?;
        if let Some(row) = known.first() {
            return Ok(Some(EventId::from_uuid(get_uuid(row, 0, "id")?)));
        }
        Ok(batch.find_repeated_id())
    }
}

#[async_trait]
impl DocumentStore for SqlServerStore {
    async fn read(
        &self,
        partition_key: &str,
        id: &str,
        if_none_match: Option<&ETag>,
    ) -> Result<DocumentRead, Error> {
        // No document has a name that ends in a space. SQL Server ignores trailing spaces, and
        // would return the document whose name has none.
        if check_no_trailing_space("document id", id)
            .and(check_no_trailing_space("partition key", partition_key))
            .is_err()
        {
            return Ok(DocumentRead::NotFound);
        }
        let rows =
            self.select("read the document", sql::DOCUMENT_READ, &[&partition_key, &id]).await?;
        let found = rows.first().map(decode_document).transpose()?;
        Ok(DocumentRead::new(found.map(|(document, _)| document), if_none_match))
    }

    async fn read_page(&self, request: &PageRequest) -> Result<DocumentPage, Error> {
        let pager = Pager::new(&self.inner.identity, request)?;
        let params: [Param<'_>; 3] = [&request.document_type, &pager.after, &pager.limit];
        let read = self.select("read a page of documents", sql::DOCUMENT_PAGE, &params);
        let rows = AnswerSize::Unbounded.apply_to(read).await?;
        Ok(pager.into_page(rows.iter().map(decode_document).collect::<Result<_>>()?))
    }

    fn can_delay_events(&self) -> bool {
        true
    }

    async fn commit(&self, batch: DocumentBatch) -> Result<Vec<SavedDocument>, DocumentError> {
        batch.check()?;
        check_names(&batch)?;
        if batch.is_empty() {
            return Ok(Vec::new());
        }
        let batch = Arc::new(batch);
        let outbox = self.outbox();
        let own = Arc::clone(&batch);
        let saved = self.transaction(move |session| {
            Box::pin(async move { save(session, &outbox, &own).await })
        });
        match saved.await {
            Err(DocumentError::Store(error)) if error.kind() == ErrorKind::Permanent => {
                Err(match self.find_duplicate(&batch).await? {
                    Some(id) => DocumentError::Conflict { id: id.to_string() },
                    None => error.into(),
                })
            }
            outcome => outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_etag_reads_back_and_anothers_stands_for_no_version() {
        let version_7 = [0, 0, 0, 0, 0, 0, 7, 0xd1];
        let tag = to_etag(&version_7);
        assert_eq!(tag.as_str(), "\"00000000000007d1\"");
        assert_eq!(parse_version(&tag), version_7);
        for foreign in
            ["", "\"\"", "7d1", "\"7d1\"", "\"00000000000007D1\"", "\"+0000000000007d1\"", "*"]
        {
            assert_eq!(parse_version(&ETag::new(foreign)), NO_VERSION, "{foreign}");
        }
    }

    #[test]
    fn operations_are_sent_with_their_contents_and_versions() {
        let document = |id: &str, data: &str| Document {
            id: id.to_owned(),
            partition_key: "p".to_owned(),
            document_type: "contact".to_owned(),
            data: data.to_owned().into(),
            ttl_seconds: -1,
            deleted: false,
            etag: ETag::new(""),
            written_at: to_timestamp(0),
        };
        let (json, bytes) = encode_operations(&[
            DocumentOperation::Create(document("a", "{}")),
            DocumentOperation::Replace {
                document: document("b", "[1]"),
                if_match: Some(to_etag(&[0, 0, 0, 0, 0, 0, 0, 9])),
            },
            DocumentOperation::Delete { id: "c".to_owned(), if_match: None },
        ]);
        assert_eq!(bytes, b"{}\0\0\0\0\0\0\0\x09[1]");
        let rows: serde_json::Value = serde_json::from_str(&json).expect("JSON");
        assert_eq!(rows[0]["verb"], "c");
        assert_eq!(
            (&rows[1]["wanted_at"], &rows[1]["data_at"], &rows[1]["data_bytes"]),
            (&2.into(), &10.into(), &3.into())
        );
        assert_eq!(
            (&rows[2]["verb"], &rows[2]["document_type"]),
            (&"d".into(), &serde_json::Value::Null)
        );
    }
}
