//! Takes over the sinks and controls that releases up to 0.1.3 kept in the history.
//!
//! Their relays know only the history's newest entry. So during a rolling upgrade each new entry
//! repeats the controls for them, and an entry of theirs replaces the controls of the record.
//!
//! Invariant: [`import`] finds in [`export`]'s controls exactly what they were made of.

use serde::Deserialize;
use serde_json::Value as Json;

use super::{SinkMark, SinkRecord, Wanted};
use crate::limits::MAX_HISTORY_ENTRY_BYTES;
use crate::{ActiveControl, ConsumerName, Control, HistoryRow, RelayStore, Result};

/// Begins the reason of the pause that a rename left on a sink's former name.
const RENAMED_TO: &str = "renamed to ";
/// The history is searched for sinks in at most `PAGES` pages of `PAGE` entries.
const PAGES: usize = 20;
const PAGE: usize = 50;

#[derive(Deserialize)]
struct Entry {
    /// Only later releases write it.
    format: Option<u32>,
    #[serde(default)]
    controls: Vec<ActiveControl>,
    /// The group and the sinks of a relay that has started or reloaded.
    #[serde(default)]
    facts: Json,
}

/// Returns the controls for an entry of the history. Without room for all there are none, and a
/// relay of 0.1.3 then keeps those that it knows and reports that it is not ready.
pub(super) fn export(wanted: &Wanted) -> Option<Vec<ActiveControl>> {
    let mut controls = wanted.controls.clone();
    for sink in &wanted.sinks {
        // Under any other name than its identity, such a relay would send everything again.
        let names = sink.former.iter().chain([&sink.name]).filter(|it| wanted.find(it).is_none());
        controls.extend(names.map(|name| ActiveControl {
            control: Control::Pause { sink: name.clone(), partition: None },
            number: 0,
            actor: "postrider".to_owned(),
            reason: format!("{RENAMED_TO}{}", sink.id),
        }));
    }
    let bytes = serde_json::to_string(&controls).expect("texts serialise").len();
    (bytes <= MAX_HISTORY_ENTRY_BYTES / 2).then_some(controls)
}

/// Adds what the history's `newest` entry says, if an earlier release has written it.
pub(super) async fn import(
    store: &RelayStore,
    wanted: &mut Wanted,
    newest: HistoryRow,
) -> Result<()> {
    let entry = match serde_json::from_str::<Entry>(&newest.text) {
        Ok(entry) if entry.format.is_none() && newest.number > wanted.imported => entry,
        Err(_) if wanted.version == 0 => return Err(newest.to_unreadable_error()),
        _ => return Ok(()),
    };
    if wanted.version == 0 {
        wanted.sinks = find_sinks(store).await?;
    }
    (wanted.controls, wanted.imported, wanted.is_unsaved) = (entry.controls, newest.number, true);
    for active in wanted.controls.clone() {
        if let Control::Pause { sink: old, partition: None } = &active.control
            && let Some(Ok(new)) = active.reason.strip_prefix(RENAMED_TO).map(ConsumerName::new)
            && take_rename(store, wanted, old, &new).await?
        {
            wanted.controls.retain(|other| *other != active);
        }
    }
    Ok(())
}

/// Returns the sinks of the relays that have started or reloaded last, one relay for each group.
async fn find_sinks(store: &RelayStore) -> Result<Vec<SinkRecord>> {
    let mut sinks: Vec<SinkRecord> = Vec::new();
    let mut groups = Vec::new();
    let mut before = None;
    for _ in 0..PAGES {
        let rows = store.history.read_rows(before, PAGE).await?;
        before = rows.last().map(|row| row.number);
        for Entry { facts, .. } in rows.iter().filter_map(|it| serde_json::from_str(&it.text).ok())
        {
            let group = &facts["group"];
            if groups.contains(group) {
                continue;
            }
            groups.push(group.clone());
            for mark in facts["sinks"].as_array().into_iter().flatten().filter_map(Json::as_object)
            {
                let mut mark = mark.clone();
                mark.insert("group".to_owned(), group.clone());
                if let Ok(mark) = SinkMark::deserialize(mark)
                    && sinks.iter().all(|sink| sink.name != mark.name)
                {
                    let record = SinkRecord::new(mark.name.clone(), mark.name.clone());
                    sinks.push(SinkRecord { mark: Some(mark), ..record });
                }
            }
        }
        if rows.len() < PAGE || !sinks.is_empty() {
            break;
        }
    }
    Ok(sinks)
}

/// Records a rename, whether or not it has moved the checkpoints. Returns false if both names have
/// checkpoints, because they are then two consumers, of which the older stays paused.
async fn take_rename(
    store: &RelayStore,
    wanted: &mut Wanted,
    old: &ConsumerName,
    new: &ConsumerName,
) -> Result<bool> {
    if wanted.find(new).is_some_and(|sink| sink.is_called(old)) {
        return Ok(true);
    }
    let rows = store.checkpoints.progress().await?;
    let has_rows = |id: &ConsumerName| rows.iter().any(|it| store.names.to_id(&it.consumer) == *id);
    if has_rows(old) && has_rows(new) {
        return Ok(false);
    }
    let id = if has_rows(old) { old } else { new };
    let found = wanted.find(new).or_else(|| wanted.find(old));
    let mut sink = SinkRecord::new(id.clone(), old.clone());
    sink.mark = found.and_then(|found| found.mark.clone());
    wanted.sinks.retain(|other| {
        let is_same = other.id == *old || other.id == *new;
        sink.former.extend(other.former.iter().filter(|_| is_same).cloned());
        !is_same
    });
    sink.rename(new);
    wanted.sinks.push(sink);
    // The rename has given the controls to the new name before anything else.
    wanted.move_controls(new, id);
    Ok(true)
}
