//! The document seam: what a unit of work commits through.
//!
//! What lives here: documents with ETags, one-partition batches, and the typed failures of a
//! commit. What does not: entities and their events (`unit-of-work`).
//! Invariant: a batch is saved whole or not at all, events included.

use async_trait::async_trait;
use bytes::Bytes;

use crate::limits::{MAX_COMMIT_BYTES, MAX_COMMIT_OPERATIONS};
use crate::{Error, EventId, NewEvent, Timestamp};

/// The version of a stored document; changes with every write. Compared byte by byte, with its
/// quotes, as HTTP shows it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ETag(String);

impl ETag {
    /// Takes a store's or an HTTP header's text, quotes included.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// The text, quotes included.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Display for ETag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// A stored document: the article's envelope.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Document {
    /// Unique within its partition key.
    pub id: String,
    /// The logical partition.
    pub partition_key: String,
    /// What kind of document, for example `contact`.
    pub document_type: String,
    /// The content: JSON text, kept as given.
    pub data: Bytes,
    /// Seconds to live; -1 for ever.
    pub ttl_seconds: i64,
    /// Whether it is softly deleted: left out of pages, still readable by id.
    pub deleted: bool,
    /// The version that was read; ignored when writing.
    pub etag: ETag,
    /// When it was last written, in the database's time; ignored when writing.
    pub written_at: Timestamp,
}

/// The answer to a point read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DocumentRead {
    /// Here it is.
    Found(Document),
    /// The caller's version is still the current one.
    NotModified,
    /// There is none.
    NotFound,
}

impl DocumentRead {
    /// Answers a read from what the store found and the version that the caller already has.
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
    /// Documents of this type only.
    pub document_type: String,
    /// Most documents; at least 1.
    pub size: u32,
    /// Where the last page ended, as it said; opaque, and checked.
    pub continuation: Option<String>,
}

/// One page; softly deleted documents are left out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DocumentPage {
    /// In a stable order of the store's choice.
    pub documents: Vec<Document>,
    /// Where the next page begins; none at the end.
    pub continuation: Option<String>,
}

/// One write within a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DocumentOperation {
    /// Must not exist yet.
    Create(Document),
    /// Must exist, in the given version if one is given.
    Replace {
        /// The new content.
        document: Document,
        /// The version that must be current.
        if_match: Option<ETag>,
    },
    /// Must exist, in the given version if one is given.
    Delete {
        /// Which document.
        id: String,
        /// The version that must be current.
        if_match: Option<ETag>,
    },
}

impl DocumentOperation {
    /// Returns the id of the document that it changes.
    pub fn id(&self) -> &str {
        match self {
            Self::Create(document) | Self::Replace { document, .. } => &document.id,
            Self::Delete { id, .. } => id,
        }
    }

    /// Returns the document that it writes; `None` for a deletion.
    pub fn document(&self) -> Option<&Document> {
        match self {
            Self::Create(document) | Self::Replace { document, .. } => Some(document),
            Self::Delete { .. } => None,
        }
    }
}

/// Writes and events that are saved together, all in one logical partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DocumentBatch {
    /// The logical partition of every document in it.
    pub partition_key: String,
    /// In order.
    pub operations: Vec<DocumentOperation>,
    /// Appended in the same transaction, in order.
    pub events: Vec<NewEvent>,
}

impl DocumentBatch {
    /// Returns whether it has neither operations nor events.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty() && self.events.is_empty()
    }

    /// Returns the first event id that occurs more than once in the batch.
    pub fn find_repeated_id(&self) -> Option<EventId> {
        let ids = || self.events.iter().filter_map(NewEvent::id);
        ids().find(|id| ids().filter(|other| other == id).count() > 1)
    }

    /// Checks everything that needs no database.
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
                "document {id} has the partition key {partition_key:?}, its batch {:?}; commit \
                 them apart",
                self.partition_key
            )));
        }
        if *ttl_seconds != -1 && !(1..=i64::from(i32::MAX)).contains(ttl_seconds) {
            return Err(Error::permanent(format!(
                "document {id} has a time to live of {ttl_seconds} s; give -1 (for ever) or 1 \
                 to {}",
                i32::MAX
            )));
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
        let text = format!("{count} {unit} in one commit; {limit} are allowed: split it");
        return Err(DocumentError::TooLarge(text));
    }
    Ok(())
}

/// A document that was saved, with its new version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedDocument {
    /// Which document.
    pub id: String,
    /// Its new version; for a deleted one, the last it had.
    pub etag: ETag,
}

/// Why a commit saved nothing.
#[derive(Debug)]
pub enum DocumentError {
    /// A document to replace or delete does not exist.
    NotFound {
        /// Which.
        id: String,
    },
    /// A document to create exists already, or an event's id was appended before.
    Conflict {
        /// Which.
        id: String,
    },
    /// The version asked for is not the current one.
    PreconditionFailed {
        /// Which.
        id: String,
        /// The version that is current.
        current_etag: Option<ETag>,
    },
    /// Above the store's limits; the text names the limit.
    TooLarge(String),
    /// Anything else: reach for its kind.
    Store(Error),
}

impl std::fmt::Display for DocumentError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotFound { id } => write!(f, "document {id} does not exist"),
            Self::Conflict { id } => write!(f, "document or event {id} exists already"),
            Self::PreconditionFailed { id, .. } => {
                write!(f, "document {id} was changed by somebody else; read it again")
            }
            Self::TooLarge(what) => f.write_str(what),
            Self::Store(_) => f.write_str("the document store failed"),
        }
    }
}

impl std::error::Error for DocumentError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Store(error) => Some(error),
            Self::NotFound { .. }
            | Self::Conflict { .. }
            | Self::PreconditionFailed { .. }
            | Self::TooLarge(_) => None,
        }
    }
}

impl From<Error> for DocumentError {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

/// Documents beside the outbox, in the same database.
#[async_trait]
pub trait DocumentStore: Send + Sync {
    /// One document by id. With `if_none_match`, its content is spared when unchanged.
    async fn read(
        &self,
        partition_key: &str,
        id: &str,
        if_none_match: Option<&ETag>,
    ) -> Result<DocumentRead, Error>;

    /// One page of a type's documents.
    ///
    /// # Errors
    /// `Permanent` for a continuation that is not the store's own.
    async fn read_page(&self, request: &PageRequest) -> Result<DocumentPage, Error>;

    /// Saves all operations and events, or nothing. One answer for each operation, in order. A
    /// batch without operations and events does nothing.
    ///
    /// # Errors
    /// The first operation that fails decides; see [`DocumentError`].
    async fn commit(&self, batch: DocumentBatch) -> Result<Vec<SavedDocument>, DocumentError>;
}
