//! The history: who did what, and when.
//!
//! Invariant: entries have consecutive numbers, and each number is written once.

use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::limits::MAX_HISTORY_TEXT_BYTES;
use crate::{ActiveControl, Error, Result, Timestamp, codes};

/// A history entry as a store keeps it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryRow {
    /// The entry's number. The first entry has the number 1.
    pub number: u64,
    /// When the entry was written, in the database's time.
    pub at: Timestamp,
    /// The entry's content as JSON, which the store does not parse.
    pub text: String,
}

impl HistoryRow {
    fn parse(self) -> Result<HistoryEntry> {
        let action = serde_json::from_str(&self.text).map_err(|_| self.to_unreadable_error())?;
        Ok(HistoryEntry { number: self.number, at: self.at, action })
    }

    pub(crate) fn to_unreadable_error(&self) -> Error {
        Error::corrupt(format!("entry {} of the history can't be read", self.number))
            .with_remedy("use the Postrider version that wrote it, or delete the entry")
            .with_code(codes::CONTROLS_READ)
    }
}

/// Stores the history of one outbox as numbered entries, in the source's own database.
///
/// Stores implement the methods below. Callers use `list`, and
/// [`RelayStore::record`](crate::RelayStore::record).
#[async_trait]
pub trait History: Send + Sync {
    /// Writes a history entry unless its number is taken, and returns whether the entry was
    /// written. It also deletes all but the newest
    /// [`HISTORY_ENTRIES`](crate::limits::HISTORY_ENTRIES) entries.
    async fn insert_row(&self, number: u64, text: &str) -> Result<bool>;

    /// Returns at most `limit` rows with numbers below `before`, newest first.
    async fn read_rows(&self, before: Option<u64>, limit: usize) -> Result<Vec<HistoryRow>>;

    /// Returns how often a relay polls for changed controls while no lease renewal reports them.
    fn history_poll_interval(&self) -> Duration {
        Duration::from_secs(1)
    }
}

/// Something that a person or a relay did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Action {
    /// Who performed the action, as stated by the writer of the history entry. Nothing verifies the
    /// name.
    pub actor: String,
    /// What was done, such as `pause`.
    pub verb: String,
    /// What the action was applied to, or the action's result.
    pub detail: String,
    /// Why the action was performed. It may be empty.
    pub reason: String,
}

/// One entry of the history.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryEntry {
    /// The entry's number. The first entry has the number 1.
    pub number: u64,
    /// When the entry was written, in the database's time.
    pub at: Timestamp,
    /// What was done.
    pub action: Action,
}

impl dyn History {
    /// Returns at most `limit` history entries with numbers below `before`, newest first.
    ///
    /// # Errors
    /// Returns the store's error, or `Corrupt` for an entry that can't be read.
    pub async fn list(&self, before: Option<u64>, limit: usize) -> Result<Vec<HistoryEntry>> {
        self.read_rows(before, limit).await?.into_iter().map(HistoryRow::parse).collect()
    }
}

/// Formats an entry, with each text cut to [`MAX_HISTORY_TEXT_BYTES`]. `wanted/upgrade.rs` explains
/// the `controls` and the `format`.
pub(crate) fn format_entry(action: &Action, controls: Option<Vec<ActiveControl>>) -> String {
    let Action { actor, verb, detail, reason } = action;
    let [actor, verb, detail, reason] = [actor, verb, detail, reason]
        .map(|text| &text[..text.floor_char_boundary(MAX_HISTORY_TEXT_BYTES)]);
    let mut entry =
        json!({ "actor": actor, "verb": verb, "detail": detail, "reason": reason, "format": 2 });
    if let Some(controls) = controls {
        entry["controls"] = json!(controls);
    }
    entry.to_string()
}
