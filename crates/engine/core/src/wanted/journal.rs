//! Reads and changes what is wanted, and tells the history who did it.
//!
//! Invariant: an action's entry is written before its change. So the history lacks no change, and
//! concurrent changes never undo each other.

use super::{WANTED_KIND, Wanted, upgrade};
use crate::history::format_entry;
use crate::limits::MAX_RECORD_BYTES;
use crate::{Action, ActiveControl, Control, Error, RelayStore, Result};

/// How often a write is tried. Each failed attempt means that another writer succeeded, so this
/// many writers may write at once.
const MAX_ATTEMPTS: usize = 100;
/// How many bytes of its actor and of its reason a control keeps.
const ORIGIN_BYTES: usize = 200;
/// Skips leave a quarter of the record to pauses and sinks.
const MAX_BYTES_WITH_SKIP: usize = MAX_RECORD_BYTES / 4 * 3;

/// Changes what is wanted, given the number of the action's entry. Returns whether to write it.
type Edit<'a> = &'a (dyn Fn(&mut Wanted, u64) -> Result<bool> + Sync);

impl RelayStore {
    /// Reads the sinks and the controls.
    ///
    /// # Errors
    /// Returns the store's error, or `Corrupt` for a record that can't be read.
    pub async fn read_wanted(&self) -> Result<Wanted> {
        // The history is read first. An entry is then never newer than the record beside it.
        let newest = self.history.read_rows(None, 1).await?.pop();
        let mut wanted = match self.records.read_records(WANTED_KIND).await?.pop() {
            Some(record) => Wanted { version: record.version, ..Wanted::parse(&record.text)? },
            None => Wanted::default(),
        };
        if let Some(newest) = newest {
            wanted.revision = newest.number;
            upgrade::import(self, &mut wanted, newest).await?;
        }
        wanted.revision = wanted.revision.saturating_add(wanted.version);
        self.names.learn(&wanted);
        Ok(wanted)
    }

    /// Returns the controls in force, with this process's names for the sinks.
    ///
    /// # Errors
    /// Fails like [`read_wanted`](Self::read_wanted).
    pub async fn read_controls(&self) -> Result<Vec<ActiveControl>> {
        Ok(self.names.list_controls(&self.read_wanted().await?))
    }

    /// Returns the [`version`](Wanted::version) of what is wanted, with one request.
    ///
    /// # Errors
    /// Returns the store's error.
    pub async fn read_wanted_version(&self) -> Result<u64> {
        Ok(self.records.read_records(WANTED_KIND).await?.pop().map_or(0, |record| record.version))
    }

    /// Writes `wanted` unless the record has changed since it was read, and returns whether it did.
    ///
    /// # Errors
    /// Returns the store's error, or `Permanent` if the record would be too large.
    pub async fn replace_wanted(&self, wanted: &mut Wanted) -> Result<bool> {
        let text = format_wanted(wanted, MAX_RECORD_BYTES)?;
        if !self.records.write_record(WANTED_KIND, WANTED_KIND, wanted.version, &text).await? {
            return Ok(false);
        }
        wanted.version += 1;
        wanted.revision += 1;
        wanted.is_unsaved = false;
        self.names.learn(wanted);
        Ok(true)
    }

    /// Records `action` in the history, and then makes its change. Returns the entry's number.
    /// `edit` runs again whenever another writer was faster.
    ///
    /// # Errors
    /// Fails like `edit`, and like [`replace_wanted`](Self::replace_wanted).
    ///
    /// # Cancellation
    /// The history may have the entry without the change.
    pub async fn change(&self, action: &Action, edit: Edit<'_>) -> Result<u64> {
        let mut entry = None;
        for _ in 0..MAX_ATTEMPTS {
            let mut wanted = self.read_wanted().await?;
            // A new entry would hide the one from which these parts were taken.
            if wanted.is_unsaved && !self.replace_wanted(&mut wanted).await? {
                continue;
            }
            let number = entry.unwrap_or((wanted.revision - wanted.version).saturating_add(1));
            let is_changed = edit(&mut wanted, number)?;
            if entry.is_none() {
                format_wanted(&wanted, MAX_RECORD_BYTES)?;
                let text = format_entry(action, upgrade::export(&wanted));
                if !self.history.insert_row(number, &text).await? {
                    continue;
                }
                entry = Some(number);
            }
            if !is_changed || self.replace_wanted(&mut wanted).await? {
                return Ok(number);
            }
        }
        Err(Error::transient("cannot record the change: too many concurrent writers")
            .with_remedy("try again"))
    }

    /// Records `action`, removes the controls that `remove` selects, and then sets each control of
    /// `add` that is not in force. Both use this process's names for the sinks. Returns the number
    /// of the history's new entry.
    ///
    /// # Errors
    /// Fails like [`change`](Self::change). Repeating the call gives the same controls.
    pub async fn record(
        &self,
        action: &Action,
        remove: &(dyn Fn(&Control) -> bool + Sync),
        add: &[Control],
    ) -> Result<u64> {
        let cut = |text: &str| text[..text.floor_char_boundary(ORIGIN_BYTES)].to_owned();
        let edit = |wanted: &mut Wanted, number: u64| {
            let (before, controls) = (wanted.controls.len(), &mut wanted.controls);
            controls.retain(|it| !remove(&it.control.with_sink(|id| self.names.to_name(id))));
            let has_removed = controls.len() < before;
            for control in add.iter().map(|it| it.with_sink(|name| self.names.to_id(name))) {
                if controls.iter().all(|active| active.control != control) {
                    let (actor, reason) = (cut(&action.actor), cut(&action.reason));
                    controls.push(ActiveControl { control, number, actor, reason });
                }
            }
            if add.iter().any(|control| matches!(control, Control::Skip { .. })) {
                format_wanted(wanted, MAX_BYTES_WITH_SKIP)?;
            }
            Ok(has_removed || !add.is_empty())
        };
        self.change(action, &edit).await
    }
}

fn format_wanted(wanted: &Wanted, max_bytes: usize) -> Result<String> {
    let text = serde_json::to_string(wanted).expect("texts serialise");
    if text.len() > max_bytes {
        let (controls, sinks) = (wanted.controls.len(), wanted.sinks.len());
        return Err(Error::permanent(format!(
            "there is no room to record {controls} controls and {sinks} sinks"
        ))
        .with_remedy("resume some keys, let the relays carry out some skips, or withdraw some"));
    }
    Ok(text)
}
