//! The document store that a unit of work commits to.
//!
//! Invariant: a batch is saved completely or not at all, including its events.

use async_trait::async_trait;
use bytes::Bytes;

use crate::limits::{MAX_COMMIT_BYTES, MAX_COMMIT_OPERATIONS};
use crate::{Error, EventId, NewEvent, Timestamp};

/// The version of a stored document, which changes with every write. ETags are compared byte by
/// byte, including the quotes that HTTP puts around them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ETag(String);

impl ETag {
    /// Wraps the text from a store or an HTTP header, including its quotes.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the text, including its quotes.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Display for ETag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// A stored document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Document {
    /// The document's id, which is unique within its partition key.
    pub id: String,
    /// The key that groups related documents, such as a customer's id. One commit can change
    /// documents of only one partition key.
    pub partition_key: String,
    /// The kind of document, for example `contact`.
    pub document_type: String,
    /// The content: JSON text, kept as given.
    pub data: Bytes,
    /// The document's time to live in seconds; -1 means that it never expires.
    pub ttl_seconds: i64,
    /// Whether the document is soft-deleted. `read_page` leaves such a document out, but it can
    /// still be read by id.
    pub deleted: bool,
    /// The version that was read; ignored when writing.
    pub etag: ETag,
    /// When the document was last written, in the database's time; ignored when writing.
    pub written_at: Timestamp,
}

/// The result of reading one document by id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DocumentRead {
    /// The document exists.
    Found(Document),
    /// The caller's version is still the current one.
    NotModified,
    /// The document does not exist.
    NotFound,
}

impl DocumentRead {
    /// Builds the result from the stored document and the version that the caller already has.
    pub fn new(found: Option<Document>, if_none_match: Option<&ETag>) -> Self {
        match found {
            None => Self::NotFound,
            Some(document) if if_none_match == Some(&document.etag) => Self::NotModified,
            Some(document) => Self::Found(document),
        }
    }
}

/// Which page of documents to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageRequest {
    /// The type of the documents to read.
    pub document_type: String,
    /// The maximum number of documents; at least 1.
    pub size: u32,
    /// The continuation token from the previous page, or `None` for the first page. The token is
    /// opaque, and the store validates it.
    pub continuation: Option<String>,
}

/// One page of documents, without soft-deleted documents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DocumentPage {
    /// The documents, in a stable order that the store chooses.
    pub documents: Vec<Document>,
    /// The token with which to request the next page; `None` on the last page.
    pub continuation: Option<String>,
}

/// One write within a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DocumentOperation {
    /// Creates a document, which must not exist yet.
    Create(Document),
    /// Replaces a document, which must exist.
    Replace {
        /// The new content.
        document: Document,
        /// If set, the write fails unless this is the document's current version.
        if_match: Option<ETag>,
    },
    /// Deletes a document, which must exist.
    Delete {
        /// The document's id.
        id: String,
        /// If set, the write fails unless this is the document's current version.
        if_match: Option<ETag>,
    },
}

impl DocumentOperation {
    /// Returns the id of the document that the operation changes.
    pub fn id(&self) -> &str {
        match self {
            Self::Create(document) | Self::Replace { document, .. } => &document.id,
            Self::Delete { id, .. } => id,
        }
    }

    /// Returns the document that the operation writes; `None` for a deletion.
    pub fn document(&self) -> Option<&Document> {
        match self {
            Self::Create(document) | Self::Replace { document, .. } => Some(document),
            Self::Delete { .. } => None,
        }
    }
}

/// Writes and events that are saved together, all under one partition key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DocumentBatch {
    /// The partition key of every document in the batch.
    pub partition_key: String,
    /// The writes, in order.
    pub operations: Vec<DocumentOperation>,
    /// The events, which are appended in the same transaction, in order.
    pub events: Vec<NewEvent>,
}

impl DocumentBatch {
    /// Returns whether the batch has neither operations nor events.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty() && self.events.is_empty()
    }

    /// Returns the first event id that occurs more than once in the batch.
    pub fn find_repeated_id(&self) -> Option<EventId> {
        let ids = || self.events.iter().filter_map(NewEvent::id);
        ids().find(|id| ids().filter(|other| other == id).count() > 1)
    }

    /// Makes all checks of the batch that need no database.
    ///
    /// # Errors
    /// `TooLarge` above [`MAX_COMMIT_OPERATIONS`] or [`MAX_COMMIT_BYTES`]. `Permanent` for a
    /// document with another partition key or an invalid time to live.
    pub fn check(&self) -> Result<(), DocumentError> {
        check_commit_operations(self.operations.len() + self.events.len())?;
        let mut bytes: usize = self.events.iter().map(NewEvent::content_bytes).sum();
        for document in self.operations.iter().filter_map(DocumentOperation::document) {
            self.check_document(document)?;
            bytes += document.data.len() + document.id.len() + document.partition_key.len();
        }
        check_commit_bytes(bytes)
    }

    fn check_document(&self, document: &Document) -> Result<(), Error> {
        let Document { id, partition_key, ttl_seconds, .. } = document;
        if *partition_key != self.partition_key {
            return Err(Error::permanent(format!(
                "document {id} has the partition key {partition_key:?}, but its batch has {:?}",
                self.partition_key
            ))
            .with_remedy("use one commit for each partition key"));
        }
        if *ttl_seconds != -1 && !(1..=i64::from(i32::MAX)).contains(ttl_seconds) {
            return Err(Error::permanent(format!(
                "document {id} has a time to live of {ttl_seconds} s"
            ))
            .with_remedy(format!("use -1 (never expires) or 1 to {}", i32::MAX)));
        }
        Ok(())
    }
}

/// Fails with `TooLarge` if `count` is above [`MAX_COMMIT_OPERATIONS`].
pub fn check_commit_operations(count: usize) -> Result<(), DocumentError> {
    check_limit(count, "operations and events", MAX_COMMIT_OPERATIONS)
}

/// Fails with `TooLarge` if `bytes` is above [`MAX_COMMIT_BYTES`].
pub fn check_commit_bytes(bytes: usize) -> Result<(), DocumentError> {
    check_limit(bytes, "bytes", MAX_COMMIT_BYTES)
}

fn check_limit(count: usize, unit: &str, limit: usize) -> Result<(), DocumentError> {
    if count > limit {
        let text = format!("the commit has {count} {unit}, but only {limit} are allowed; split it");
        return Err(DocumentError::TooLarge(text));
    }
    Ok(())
}

/// A document that was saved, with its new version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedDocument {
    /// The document's id.
    pub id: String,
    /// The document's new version; for a deleted document, its last version.
    pub etag: ETag,
}

/// Why a commit saved nothing.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    /// A document to replace or delete does not exist.
    #[error("document {id} does not exist")]
    NotFound {
        /// The document's id.
        id: String,
    },
    /// A document to create exists already, or an event's id was appended before.
    #[error("document or event {id} exists already")]
    Conflict {
        /// The id of the document or event.
        id: String,
    },
    /// The version in `if_match` is not the document's current version.
    #[error("document {id} was changed by somebody else; read it again")]
    PreconditionFailed {
        /// The document's id.
        id: String,
        /// The version that is current.
        current_etag: Option<ETag>,
    },
    /// The batch exceeds a limit of the store; the text names the limit.
    #[error("{0}")]
    TooLarge(String),
    /// Any other failure; see [`Error::kind`].
    #[error("the document store failed")]
    Store(#[from] Error),
}

/// Stores documents in the same database as the outbox.
#[async_trait]
pub trait DocumentStore: Send + Sync {
    /// Reads one document by id. Returns `NotModified` if `if_none_match` is its current version.
    async fn read(
        &self,
        partition_key: &str,
        id: &str,
        if_none_match: Option<&ETag>,
    ) -> Result<DocumentRead, Error>;

    /// Reads one page of the documents of a type.
    ///
    /// # Errors
    /// `Permanent` for a continuation that this store did not issue.
    async fn read_page(&self, request: &PageRequest) -> Result<DocumentPage, Error>;

    /// Saves all operations and events, or nothing. Returns one result for each operation, in
    /// order. An empty batch does nothing.
    ///
    /// # Errors
    /// Returns the error of the first operation that fails; see [`DocumentError`].
    async fn commit(&self, batch: DocumentBatch) -> Result<Vec<SavedDocument>, DocumentError>;

    /// Returns whether [`commit`](Self::commit) honours [`NewEvent::not_before`]. If not, a unit of
    /// work refuses events that have such a time, so that they are never published early.
    fn can_delay_events(&self) -> bool {
        false
    }
}
