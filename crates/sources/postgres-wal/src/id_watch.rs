//! Notices when an adopted table's sequence gives the same event id twice. The log does not show
//! `setval`.
//!
//! Invariant: only a second row with the same id counts as a repetition. A low id alone does not,
//! because the application may have fetched it in advance.

use std::collections::HashSet;

use postrider_core::{Error, Result, Timestamp};
use postrider_postgres_session::{ReadCell, only_row};
use postrider_store_postgres::tables::Database;
use tokio_postgres::types::Type;

/// The most event ids that are remembered to notice a repetition. It is more than one `Chunk` of
/// the stream has rows. A sequence that was set back further is noticed when it reaches the highest
/// id again.
const MAX_REMEMBERED_IDS: usize = 8_192;

const RECORD_IDS: &str =
    "SELECT problem, version, used, used_ms FROM {schema}.{outbox_ids}($1, $2)";

/// What the database has recorded about a table whose event ids come from a sequence.
#[derive(Debug, Clone)]
pub(crate) struct IdState {
    /// The version of the table's mapping. It also changes when a restored database begins to hash
    /// new event ids with another salt.
    pub(crate) version: String,
    /// The highest id that a reader has returned.
    used: i64,
    /// A time by which the row with the id `used` had been committed.
    used_at: Timestamp,
}

/// Records in the database that the ids up to `highest` are used; `None` stands for the ids of all
/// rows in the table. Returns `None` if the ids do not come from a sequence.
///
/// # Errors
/// `Transient` with the remedy if the sequence was set back.
pub(crate) async fn record_ids(
    store: &Database,
    highest: Option<i64>,
    is_repeated: bool,
) -> Result<Option<IdState>> {
    let params = [(&highest as _, Type::INT8), (&is_repeated as _, Type::BOOL)];
    let rows = store.query("check an adopted table", RECORD_IDS, &params).await?;
    let row = only_row(&rows)?;
    if let Some(problem) = row.cell::<Option<String>>(0)? {
        return Err(Error::transient(problem).with_code(crate::codes::POSTGRES_NUMBERS));
    }
    let Some(version) = row.cell(1)? else { return Ok(None) };
    let used_at = Timestamp::from_millis(row.cell::<i64>(3)?.unsigned_abs());
    Ok(Some(IdState { version, used: row.cell(2)?, used_at }))
}

/// The sequence numbers behind the event ids that one stream has read, kept to notice a number that
/// occurs twice.
pub(crate) struct IdWatch {
    /// The highest used id, as the database had stored it when the stream began.
    initial: IdState,
    recent: HashSet<i64>,
    highest: i64,
    has_new_ids: bool,
    is_repeated: bool,
}

impl IdWatch {
    pub(crate) fn new(initial: IdState) -> Self {
        Self { initial, recent: HashSet::new(), highest: 0, has_new_ids: false, is_repeated: false }
    }

    pub(crate) fn record(&mut self, id: i64, committed_at: Timestamp) {
        if self.recent.len() >= MAX_REMEMBERED_IDS {
            self.recent.clear();
            self.recent.insert(self.highest);
        }
        self.is_repeated |= !self.recent.insert(id);
        self.is_repeated |=
            id > 0 && id == self.initial.used && committed_at > self.initial.used_at;
        self.highest = self.highest.max(id);
        self.has_new_ids = true;
    }

    /// Reports to the database the highest id that was read, and whether an id was repeated, if
    /// there are new ids since the last call. Their events must not be returned before this call
    /// has succeeded.
    pub(crate) async fn report(&mut self, store: &Database) -> Result<Option<IdState>> {
        if !std::mem::take(&mut self.has_new_ids) {
            return Ok(None);
        }
        record_ids(store, Some(self.highest), self.is_repeated).await
    }
}
