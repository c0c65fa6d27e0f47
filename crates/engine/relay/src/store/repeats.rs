//! Removes dead letters that only repeat events which were confirmed before a crash.
//!
//! A crash can leave a key's dead letter beyond the checkpoint. The next relay reads the key's
//! earlier events again, finds the key blocked, and stores these events behind that dead letter. If
//! they were sent from there, they would arrive after newer events of their key.
//!
//! Invariant: a dead letter is removed only if a later event of its key was stored before it. A
//! later event is stored only when all the key's earlier events are confirmed or stored.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use postrider_core::limits::WINDOW_RECORDS;
use postrider_core::store::CountedBy;
use postrider_core::{DeadLetterId, Event, EventId, Key, NewDeadLetter, Position, Result};

use crate::store::ops::{MAX_LETTERS, StoreWriter};
use crate::window::Seq;

/// The dead letters that a pipeline has written, by key and in the order of the feed.
#[derive(Debug, Default)]
pub(crate) struct Repeats {
    written: HashMap<Key, Vec<WrittenLetter>>,
    /// How many more new dead letters must be checked for repeating an event that was confirmed
    /// before a crash. A crash repeats at most one window of records.
    left: usize,
    /// The dead letters that only repeat an event that was confirmed before a crash, each with the
    /// sequence number of its record.
    found: BTreeMap<Seq, DeadLetterId>,
    /// The sequence number of the first record that the stored checkpoint does not cover.
    covered: Seq,
}

#[derive(Debug, Clone)]
struct WrittenLetter {
    seq: Seq,
    position: Position,
    event: Option<EventId>,
    /// The dead letter's number in the store. It is looked up only when needed.
    id: Option<DeadLetterId>,
}

impl Repeats {
    /// `blocking` is the number of dead letters that block keys when the pipeline starts. If it is
    /// zero, no event that was confirmed before a crash can end up behind such a dead letter.
    pub(crate) fn new(blocking: u64) -> Self {
        Self { left: if blocking > 0 { WINDOW_RECORDS } else { 0 }, ..Self::default() }
    }

    /// Records that `letters` were written, and that `added` of them were new to the store. The
    /// call can be repeated after an error.
    pub(crate) async fn record(
        &mut self,
        writer: &StoreWriter,
        (letters, seqs): (&[NewDeadLetter], &[Seq]),
        added: u64,
    ) -> Result<()> {
        if self.left == 0 {
            self.written = HashMap::new();
            return Ok(());
        }
        let mut changed: HashMap<Key, Vec<WrittenLetter>> = HashMap::new();
        for (NewDeadLetter { entry, .. }, &seq) in letters.iter().zip(seqs) {
            let Some(key) = entry.key() else { continue };
            let position = entry.position().clone();
            let own =
                WrittenLetter { seq, position, event: entry.event().map(Event::id), id: None };
            changed.entry(key.clone()).or_default().push(own);
        }
        if added < letters.len() as u64 {
            for (key, new) in &mut changed {
                let earlier = self.written.get(key).into_iter().flatten().cloned();
                let all = earlier.chain(new.drain(..)).collect();
                *new = find_repeats(writer, all, &mut self.found).await?;
            }
            self.written.extend(changed);
        } else {
            for (key, new) in changed {
                self.written.entry(key).or_default().extend(new);
            }
        }
        self.left = self.left.saturating_sub(letters.len());
        Ok(())
    }

    /// Removes the dead letters below the sequence number `end` that only repeat confirmed events.
    /// Call it just before the checkpoint moves there, which would allow them to be sent. The call
    /// can be repeated after an error.
    ///
    /// Returns how many of them that checkpoint must count as published. If the removal counted
    /// them, a crash before the checkpoint would make the next relay count them again.
    pub(crate) async fn remove_below(&self, writer: &StoreWriter, end: Seq) -> Result<u64> {
        let StoreWriter { store, lease, consumer, .. } = writer;
        let list = |seqs: Range<Seq>| Vec::from_iter(self.found.range(seqs).map(|(_, id)| *id));
        // No relay reads these events again, so their removal has to count them.
        for ids in list(0..self.covered).chunks(MAX_LETTERS) {
            store.dead_letters.resolve(lease, consumer, ids, CountedBy::Removal).await?;
        }
        let uncounted = list(self.covered..end);
        for ids in uncounted.chunks(MAX_LETTERS) {
            store.dead_letters.resolve(lease, consumer, ids, CountedBy::Checkpoint).await?;
        }
        Ok(uncounted.len() as u64)
    }

    /// Records that the stored checkpoint covers the records below `end`.
    pub(crate) fn record_checkpoint(&mut self, end: Seq) {
        self.found.retain(|seq, _| *seq >= end);
        self.covered = end;
    }
}

/// Finds the dead letters that were stored after a later event of their key, and so only repeat
/// confirmed events. Adds them to `repeats`. `letters` are one key's dead letters, in feed order.
/// Returns the dead letters that stay.
async fn find_repeats(
    writer: &StoreWriter,
    letters: Vec<WrittenLetter>,
    repeats: &mut BTreeMap<Seq, DeadLetterId>,
) -> Result<Vec<WrittenLetter>> {
    let StoreWriter { store, lease, consumer, .. } = writer;
    let mut kept: Vec<WrittenLetter> = Vec::new();
    for mut letter in letters {
        if letter.id.is_none() {
            let found =
                store.dead_letters.at(consumer, lease.partition(), &letter.position).await?;
            let own = found.filter(|found| found.entry.event().map(Event::id) == letter.event);
            let Some(own) = own else { continue };
            letter.id = Some(own.id);
        }
        while let Some(repeat) = kept.pop_if(|earlier| earlier.id > letter.id) {
            repeats.extend(repeat.id.map(|id| (repeat.seq, id)));
        }
        kept.push(letter);
    }
    Ok(kept)
}
