//! Notices integer ids of an adopted table that were drawn twice. The log does not show `setval`.
//!
//! What lives here: the ids of a stream's recent rows, and reporting them to the database. What
//! does not: judging the sequence, and new ids after a restore (`routines/event_ids.sql`).
//! Invariant: only a second row with the same id counts as a repetition. A low id alone may have
//! been drawn in advance.

use std::collections::HashSet;

use postrider_core::{Error, Result, Timestamp};
use postrider_postgres_session::{ReadCell, only_row};
use postrider_store_postgres::tables::Database;
use tokio_postgres::types::Type;

/// More than the rows of a chunk. A sequence that went further back still meets the highest id.
const MAX_REMEMBERED_IDS: usize = 8_192;

const RECORD_IDS: &str =
    "SELECT problem, version, used, used_ms FROM {schema}.{outbox_ids}($1, $2)";

/// What the database has noted of a table whose ids come from a sequence.
#[derive(Debug, Clone)]
pub(crate) struct IdState {
    /// The table's version, which changes with the epochs of its ids.
    pub(crate) version: String,
    /// The highest id that was handed out, and a time by which its row was committed.
    used: i64,
    used_at: Timestamp,
}

/// Notes that ids up to `highest` are handed out; `None` means the table's rows. Returns `None` if
/// the ids come from no sequence.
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

/// The ids that one stream has read.
pub(crate) struct IdWatch {
    /// As it was when the stream began.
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

    /// Reports the ids since the last call. Their events must wait until it has succeeded.
    pub(crate) async fn report(&mut self, store: &Database) -> Result<Option<IdState>> {
        if !std::mem::take(&mut self.has_new_ids) {
            return Ok(None);
        }
        record_ids(store, Some(self.highest), self.is_repeated).await
    }
}
