//! The history: who did what and when, and the controls in force after each action.
//!
//! Invariant: history entries have consecutive numbers, and the newest entry lists every control in
//! force. So one insert both changes the controls and records the change, and no concurrent change
//! is lost.

use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::limits::{MAX_HISTORY_ENTRY_BYTES, MAX_HISTORY_TEXT_BYTES};
use crate::{ActiveControl, Control, Error, Result, Timestamp, codes};

/// How often `record` tries to insert its history entry. Each failed attempt means that another
/// writer succeeded, so this many writers may write at once.
const MAX_ATTEMPTS: usize = 100;
/// How many bytes of its actor and of its reason a control keeps. The limit is low, because every
/// later history entry repeats the control.
const ORIGIN_BYTES: usize = 200;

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
    /// Parses the entry, or fails with `Corrupt`.
    pub fn parse(self) -> Result<HistoryEntry> {
        let Self { number, at, text } = self;
        let EntryBody { action, controls, facts } = serde_json::from_str(&text).map_err(|_| {
            Error::corrupt(format!("entry {number} of the history can't be read"))
                .with_remedy("use the Postrider version that wrote it, or delete the entry")
                .with_code(codes::CONTROLS_READ)
        })?;
        Ok(HistoryEntry { number, at, action, controls, facts })
    }
}

/// Stores the history of one outbox as numbered entries, in the source's own database.
///
/// Stores implement the methods below. Callers use `record`, `list` and `latest`.
#[async_trait]
pub trait History: Send + Sync {
    /// Writes a history entry unless its number is taken, and returns whether the entry was
    /// written. It also deletes all but the newest
    /// [`HISTORY_ENTRIES`](crate::limits::HISTORY_ENTRIES) entries.
    async fn insert_row(&self, number: u64, text: &str) -> Result<bool>;

    /// Returns at most `limit` rows with numbers below `before`, newest first.
    async fn read_rows(&self, before: Option<u64>, limit: usize) -> Result<Vec<HistoryRow>>;

    /// Returns how often a relay polls the history for changed controls, if the store does not
    /// report the newest history entry's number with each lease renewal.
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
    /// The controls in force after this entry, oldest first.
    pub controls: Vec<ActiveControl>,
    /// What the writer has recorded for programs, or null.
    pub facts: Json,
}

#[derive(Serialize, Deserialize)]
struct EntryBody {
    #[serde(flatten)]
    action: Action,
    controls: Vec<ActiveControl>,
    #[serde(default, skip_serializing_if = "Json::is_null")]
    facts: Json,
}

impl dyn History {
    /// Returns at most `limit` history entries with numbers below `before`, newest first.
    ///
    /// # Errors
    /// Returns the store's error, or `Corrupt` for an entry that can't be read.
    pub async fn list(&self, before: Option<u64>, limit: usize) -> Result<Vec<HistoryEntry>> {
        self.read_rows(before, limit).await?.into_iter().map(HistoryRow::parse).collect()
    }

    /// Returns the number of the newest history entry, or 0 if there is none, and the controls in
    /// force.
    ///
    /// # Errors
    /// Fails like `list`.
    pub async fn latest(&self) -> Result<(u64, Vec<ActiveControl>)> {
        let entry = self.list(None, 1).await?.pop();
        Ok(entry.map(|entry| (entry.number, entry.controls)).unwrap_or_default())
    }

    /// Records `action` with its [`facts`](HistoryEntry::facts), removes the controls that `remove`
    /// selects, and then sets each control of `add` that is not in force. Returns the new history
    /// entry's number. Each text of `action` is cut to [`MAX_HISTORY_TEXT_BYTES`].
    ///
    /// # Errors
    /// Fails like `list`, and with `Permanent` if the controls would exceed
    /// [`MAX_HISTORY_ENTRY_BYTES`].
    ///
    /// # Cancellation
    /// The entry may or may not be written. Repeating the call gives the same controls.
    pub async fn record(
        &self,
        mut action: Action,
        facts: Json,
        remove: &(dyn Fn(&Control) -> bool + Sync),
        add: &[Control],
    ) -> Result<u64> {
        let Action { actor, verb, detail, reason } = &mut action;
        for text in [actor, verb, detail, reason] {
            text.truncate(text.floor_char_boundary(MAX_HISTORY_TEXT_BYTES));
        }
        for _ in 0..MAX_ATTEMPTS {
            let (newest, mut controls) = self.latest().await?;
            let number = newest.saturating_add(1);
            controls.retain(|active| !remove(&active.control));
            for control in add {
                if !controls.iter().any(|active| active.control == *control) {
                    let cut =
                        |text: &str| text[..text.floor_char_boundary(ORIGIN_BYTES)].to_owned();
                    let actor = cut(&action.actor);
                    let reason = cut(&action.reason);
                    controls.push(ActiveControl {
                        control: control.clone(),
                        number,
                        actor,
                        reason,
                    });
                }
            }
            let body = EntryBody { action: action.clone(), controls, facts: facts.clone() };
            let text = format_body(&body, !add.is_empty())?;
            if self.insert_row(number, &text).await? {
                return Ok(number);
            }
        }
        Err(Error::transient("cannot write the history: too many concurrent writers")
            .with_remedy("try again"))
    }
}

/// Formats a history entry as JSON. An entry that adds controls may take only half of the size
/// limit, so that a later action, such as a resume, always has room.
fn format_body(body: &EntryBody, is_growing: bool) -> Result<String> {
    let count = body.controls.len();
    let text = serde_json::to_string(body).expect("texts serialise");
    if text.len() > MAX_HISTORY_ENTRY_BYTES / if is_growing { 2 } else { 1 } {
        return Err(Error::permanent(format!(
            "cannot store the controls: there are too many pauses and other controls ({count})"
        ))
        .with_remedy("resume some keys, or pause the whole sink instead"));
    }
    Ok(text)
}
