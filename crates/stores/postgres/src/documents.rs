//! Stores documents with ETags, in one transaction with their events.
//!
//! Invariant: a database never reuses a version, so an ETag never returns, even for a document that
//! is deleted and created again. A batch is checked under its rows' locks, and written whole or not
//! at all.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use postrider_core::store::{Pager, check_version, format_etag, to_timestamp};
use postrider_core::{
    Document, DocumentBatch, DocumentError, DocumentOperation, DocumentPage, DocumentRead,
    DocumentStore, ETag, Error, ErrorKind, EventId, NewEvent, PageRequest, Result, SavedDocument,
};
use postrider_postgres_session::{Param, ReadCell, SearchPath, only_row, query_rows, to_column};
use postrider_transport::AnswerSize;
use tokio_postgres::types::Type;
use tokio_postgres::{Row, Transaction};
use uuid::Uuid;

use crate::PostgresStore;
use crate::append::append_in;
use crate::error::failed;
use crate::names::Names;

/// Expands to the columns of the document `d`, in the order that [`from_row`] reads.
macro_rules! columns {
    () => {
        "d.id, d.partition_key, d.type, d.data, d.ttl, d.deleted, d.version,
            (extract(epoch FROM d.written_at) * 1000)::bigint, d.number"
    };
}
/// Whether document `d` is past its time to live.
macro_rules! expired {
    () => {
        "(d.ttl > 0 AND d.ttl <= extract(epoch FROM clock_timestamp())
            - extract(epoch FROM d.written_at))"
    };
}

const READ: &str = concat!(
    "SELECT ",
    columns!(),
    " FROM {schema}.document AS d WHERE d.partition_key = $1 AND d.id = $2 AND NOT ",
    expired!()
);

const READ_PAGE: &str = concat!(
    "SELECT ",
    columns!(),
    " FROM {schema}.document AS d WHERE d.type = $1 AND d.number > $2 AND NOT d.deleted AND NOT ",
    expired!(),
    " ORDER BY d.number LIMIT $3"
);

/// Locks a batch's documents and reads their versions. All batches lock in the order of the ids. If
/// another batch holds a lock, this waits and then sees the versions that the other batch wrote.
const CURRENT: &str = concat!(
    "SELECT d.id, d.number, d.version, ",
    expired!(),
    " FROM {schema}.document AS d WHERE d.partition_key = $1 AND d.id = ANY ($2)
    ORDER BY d.id FOR UPDATE"
);

const VERSIONS: &str = "SELECT nextval(({schema_ident_text} || '.document_version')::regclass)
    FROM generate_series(1, $1)";

/// Deletes documents that [`CURRENT`] has locked.
const REMOVE: &str = "DELETE FROM {schema}.document WHERE number = ANY ($1)";

/// Inserts documents and returns their ids. If another batch is creating the same document, this
/// waits for that batch, and leaves the document out if that batch commits.
const CREATE: &str = "INSERT INTO {schema}.document
        (partition_key, id, type, data, ttl, deleted, version)
    SELECT $1, n.id, n.type, n.data, n.ttl, n.deleted, n.version
    FROM unnest($2::text[], $3::text[], $4::bytea[], $5::bigint[], $6::boolean[], $7::bigint[])
        WITH ORDINALITY AS n (id, type, data, ttl, deleted, version, place)
    ORDER BY n.place
    ON CONFLICT (partition_key, id) DO NOTHING
    RETURNING id";

/// Updates documents that [`CURRENT`] has locked.
const REPLACE: &str = "UPDATE {schema}.document AS d
    SET type = n.type, data = n.data, ttl = n.ttl, deleted = n.deleted, version = n.version,
        written_at = clock_timestamp()
    FROM unnest($2::text[], $3::text[], $4::bytea[], $5::bigint[], $6::boolean[], $7::bigint[])
        AS n (id, type, data, ttl, deleted, version)
    WHERE d.partition_key = $1 AND d.id = n.id";

/// Deletes up to `$1` expired documents. Skips a document that a batch has locked.
const REMOVE_EXPIRED: &str = "SELECT {schema}.remove_expired_documents($1)";

const FIND_KNOWN_ID: &str = "SELECT id FROM {schema}.{outbox_given} WHERE id = ANY ($1) LIMIT 1";

fn from_row(row: &Row) -> Result<(Document, i64)> {
    let document = Document {
        id: row.cell(0)?,
        partition_key: row.cell(1)?,
        document_type: row.cell(2)?,
        data: Bytes::copy_from_slice(row.cell(3)?),
        ttl_seconds: row.cell(4)?,
        deleted: row.cell(5)?,
        etag: format_etag(row.cell(6)?),
        written_at: to_timestamp(row.cell(7)?),
    };
    Ok((document, row.cell(8)?))
}

/// Returns the row whose first column is `id`.
fn find_row<'a>(rows: &'a [Row], id: &str) -> Result<Option<&'a Row>> {
    for row in rows {
        if row.cell::<&str>(0)? == id {
            return Ok(Some(row));
        }
    }
    Ok(None)
}

/// Deletes up to `most` expired documents, and returns how many. Retention calls it.
pub(crate) async fn remove_expired(store: &PostgresStore, most: u32) -> Result<u64> {
    let params: [Param<'_>; 1] = [(&i64::from(most), Type::INT8)];
    let rows =
        store.query_with_policies("remove expired documents", REMOVE_EXPIRED, &params).await?;
    Ok(only_row(&rows)?.cell::<i64>(0)?.unsigned_abs())
}

/// The state of one document while a batch's operations are planned.
#[derive(Default)]
struct DocumentState<'a> {
    /// The number of the document's locked row, if it has one.
    row: Option<i64>,
    /// Whether the existing row must be deleted, because it has expired or an operation deletes it.
    deletes_row: bool,
    /// The version after the operations so far; `None` while the document does not exist.
    version: Option<i64>,
    /// The content to write, if an operation creates or replaces the document.
    write: Option<&'a Document>,
}

/// The writes of a batch, decided before anything is written.
struct WritePlan<'a> {
    states: HashMap<&'a str, DocumentState<'a>>,
    /// The documents' ids, in the order in which the batch first names them.
    order: Vec<&'a str>,
    saved: Vec<SavedDocument>,
}

impl<'a> WritePlan<'a> {
    /// Applies the operations, in order, to the stored rows in `found`. Each write takes the next
    /// of `versions`.
    fn make(
        operations: &'a [DocumentOperation],
        found: &[Row],
        mut versions: impl Iterator<Item = Result<i64>>,
    ) -> Result<Self, DocumentError> {
        let mut plan = Self { states: HashMap::new(), order: Vec::new(), saved: Vec::new() };
        for operation in operations {
            let id = operation.id();
            if !plan.states.contains_key(id) {
                let mut state = DocumentState::default();
                if let Some(row) = find_row(found, id)? {
                    let version: i64 = row.cell(2)?;
                    let expired: bool = row.cell(3)?;
                    state.row = Some(row.cell(1)?);
                    state.deletes_row = expired;
                    state.version = (!expired).then_some(version);
                }
                plan.states.insert(id, state);
                plan.order.push(id);
            }
            let state = plan.states.get_mut(id).expect("inserted above");
            let missing = || Error::corrupt("save documents: the server returned too few versions");
            let mut next = || versions.next().unwrap_or_else(|| Err(missing()));
            let version = match operation {
                DocumentOperation::Create(_) if state.version.is_some() => {
                    return Err(DocumentError::Conflict { id: id.to_owned() });
                }
                DocumentOperation::Create(document) => state.put(document, next()?),
                DocumentOperation::Replace { document, if_match } => {
                    check_version(state.version, id, if_match.as_ref())?;
                    state.put(document, next()?)
                }
                DocumentOperation::Delete { if_match, .. } => {
                    let last = check_version(state.version, id, if_match.as_ref())?;
                    *state = DocumentState {
                        row: state.row,
                        deletes_row: true,
                        version: None,
                        write: None,
                    };
                    last
                }
            };
            plan.saved.push(SavedDocument { id: id.to_owned(), etag: format_etag(version) });
        }
        Ok(plan)
    }

    fn list_writes(&self, is_wanted: fn(&DocumentState<'_>) -> bool) -> Vec<(&'a Document, i64)> {
        let wanted = self.iter_in_order().filter(|state| is_wanted(state));
        wanted.filter_map(|state| state.write.zip(state.version)).collect()
    }

    fn iter_in_order(&self) -> impl Iterator<Item = &DocumentState<'a>> {
        self.order.iter().filter_map(|id| self.states.get(id))
    }
}

impl<'a> DocumentState<'a> {
    fn put(&mut self, document: &'a Document, version: i64) -> i64 {
        self.version = Some(version);
        self.write = Some(document);
        version
    }

    fn is_replaced(&self) -> bool {
        self.row.is_some() && !self.deletes_row
    }
}

/// Runs [`CREATE`] or [`REPLACE`] for documents with their new versions.
async fn write_documents(
    tx: &Transaction<'_>,
    sql: &str,
    partition_key: &str,
    writes: &[(&Document, i64)],
) -> Result<Vec<Row>> {
    if writes.is_empty() {
        return Ok(Vec::new());
    }
    let params: [Param<'_>; 7] = [
        (&partition_key, Type::TEXT),
        (&to_column(writes, |(document, _)| &document.id), Type::TEXT_ARRAY),
        (&to_column(writes, |(document, _)| &document.document_type), Type::TEXT_ARRAY),
        (&to_column(writes, |(document, _)| &document.data[..]), Type::BYTEA_ARRAY),
        (&to_column(writes, |(document, _)| document.ttl_seconds), Type::INT8_ARRAY),
        (&to_column(writes, |(document, _)| document.deleted), Type::BOOL_ARRAY),
        (&to_column(writes, |(_, version)| *version), Type::INT8_ARRAY),
    ];
    query_rows(tx.client(), sql, &params).await.map_err(failed("write the documents"))
}

/// Locks the batch's documents, checks its operations against them, and writes the result.
async fn save(
    tx: &Transaction<'_>,
    names: &Names,
    batch: &DocumentBatch,
) -> Result<Vec<SavedDocument>, DocumentError> {
    let action = "read the documents' versions";
    let ids: Vec<&str> = batch.operations.iter().map(DocumentOperation::id).collect();
    let writes = batch.operations.iter();
    let writes = writes.filter(|one| !matches!(one, DocumentOperation::Delete { .. })).count();
    let writes = i32::try_from(writes).expect("at most MAX_COMMIT_OPERATIONS");
    let current: [Param<'_>; 2] = [(&batch.partition_key, Type::TEXT), (&ids, Type::TEXT_ARRAY)];
    let count: [Param<'_>; 1] = [(&writes, Type::INT4)];
    let current_sql = names.fill(CURRENT);
    let versions_sql = names.fill(VERSIONS);
    // The two queries are pipelined, so they cost one round trip.
    let (found, versions) = futures_util::future::try_join(
        query_rows(tx.client(), &current_sql, &current),
        query_rows(tx.client(), &versions_sql, &count),
    )
    .await
    .map_err(failed(action))?;
    let plan = WritePlan::make(&batch.operations, &found, versions.iter().map(|row| row.cell(0)))?;
    let to_delete: Vec<i64> = plan
        .iter_in_order()
        .filter(|state| state.deletes_row)
        .filter_map(|state| state.row)
        .collect();
    if !to_delete.is_empty() {
        let params: [Param<'_>; 1] = [(&to_delete, Type::INT8_ARRAY)];
        let removed = query_rows(tx.client(), &names.fill(REMOVE), &params).await;
        removed.map_err(failed("delete the documents"))?;
    }
    let created = plan.list_writes(|state| !state.is_replaced());
    let inserted = write_documents(tx, &names.fill(CREATE), &batch.partition_key, &created).await?;
    for (Document { id, .. }, _) in &created {
        if find_row(&inserted, id)?.is_none() {
            return Err(DocumentError::Conflict { id: id.clone() });
        }
    }
    let replaced = plan.list_writes(|state| state.is_replaced());
    write_documents(tx, &names.fill(REPLACE), &batch.partition_key, &replaced).await?;
    Ok(plan.saved)
}

impl PostgresStore {
    /// Finds an event of the batch that was appended before or occurs twice. Call it after the
    /// append has failed.
    async fn find_duplicate_event(&self, batch: &DocumentBatch) -> Result<Option<EventId>> {
        let ids = batch.events.iter().filter_map(NewEvent::id);
        let given: Vec<Uuid> = ids.map(|id| *id.as_uuid()).collect();
        if given.is_empty() {
            return Ok(None);
        }
        let params: [Param<'_>; 1] = [(&given, Type::UUID_ARRAY)];
        let rows = self.query("look up the events' ids", FIND_KNOWN_ID, &params).await?;
        let known = rows.first().map(|row| row.cell::<Uuid>(0)).transpose()?;
        Ok(known.map(EventId::from_uuid).or_else(|| batch.find_repeated_id()))
    }
}

#[async_trait]
impl DocumentStore for PostgresStore {
    async fn read(
        &self,
        partition_key: &str,
        id: &str,
        if_none_match: Option<&ETag>,
    ) -> Result<DocumentRead, Error> {
        let params: [Param<'_>; 2] = [(&partition_key, Type::TEXT), (&id, Type::TEXT)];
        let rows = self.query_with_policies("read the document", READ, &params).await?;
        let found = rows.first().map(from_row).transpose()?;
        Ok(DocumentRead::new(found.map(|(document, _)| document), if_none_match))
    }

    async fn read_page(&self, request: &PageRequest) -> Result<DocumentPage, Error> {
        let pager = Pager::new(&self.inner.identity, request)?;
        let params: [Param<'_>; 3] = [
            (&request.document_type, Type::TEXT),
            (&pager.after, Type::INT8),
            (&pager.limit, Type::INT8),
        ];
        let read = self.query_with_policies("read a page of documents", READ_PAGE, &params);
        let rows = AnswerSize::Unbounded.apply_to(read).await?;
        Ok(pager.into_page(rows.iter().map(from_row).collect::<Result<_>>()?))
    }

    fn can_delay_events(&self) -> bool {
        true
    }

    async fn commit(&self, batch: DocumentBatch) -> Result<Vec<SavedDocument>, DocumentError> {
        batch.check()?;
        if batch.is_empty() {
            return Ok(Vec::new());
        }
        let batch = Arc::new(batch);
        let names = self.inner.names.clone();
        let own = Arc::clone(&batch);
        let saved = self.transaction_with(SearchPath::PinnedWithPolicies, move |tx| {
            Box::pin(async move {
                let saved = save(tx, &names, &own).await?;
                if !own.events.is_empty() {
                    append_in(tx, &names, &own.events).await?;
                }
                Ok(saved)
            })
        });
        match saved.await {
            Err(DocumentError::Store(error)) if error.kind() == ErrorKind::Permanent => {
                Err(match self.find_duplicate_event(&batch).await? {
                    Some(id) => DocumentError::Conflict { id: id.to_string() },
                    None => error.into(),
                })
            }
            outcome => outcome,
        }
    }
}
