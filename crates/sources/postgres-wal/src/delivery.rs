//! Tracks which rows a consumer has received, and plans the writes of each checkpoint.
//!
//! What lives here: the rule for when a row counts as delivered, and the events that were handed
//! out since the checkpoint. What does not: the tables (`checkpoints.rs`), and reading.
//! Invariant: nothing counts as delivered that lies above the checkpoint; and with the slot gone,
//! what does not count is handed out again, all of it and nothing else.
//!
//! The base is a snapshot: what it sees is delivered. It is taken now and then, the place in the
//! log read after it, and is adopted once the checkpoint has passed that place: whatever the
//! snapshot sees had its commit record below it. Transactions delivered since are kept by their
//! ids, the one in which the checkpoint stands by how far it was delivered.

use std::collections::{BTreeSet, VecDeque};

use postrider_core::{Error, Result};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::{Snapshot, WalPosition};

use crate::xids::{Xids, block_number};

/// So many bases wait for the checkpoint to pass them.
const MAX_CANDIDATES: usize = 4;
/// The most interrupted catch-ups that are tracked separately. Reaching it takes that many in a
/// row, each stopping earlier than the one before.
pub(crate) const MAX_PARTIAL_CATCH_UPS: usize = 64;
/// A base is not adopted that would leave more ids than these to be listed which the one before saw
/// beyond its end.
const MAX_BEHIND: u64 = 65_536;

/// A snapshot and its LSN. Every row that the snapshot sees is delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Baseline {
    pub(crate) snapshot: Snapshot,
    /// Read after the snapshot: every transaction that it sees has its commit record below. For a
    /// catch-up, where the stream goes on.
    pub(crate) lsn: Lsn,
    /// What had been drawn from the outbox's sequence, read after the snapshot, too.
    pub(crate) last_seq: i64,
    /// Up to this number all rows are settled, whatever their ids say: they came with a dump of
    /// another cluster, and the newest tick that the snapshot sees tells so.
    pub(crate) restored_seq: i64,
    /// The cluster whose transactions the snapshot speaks of.
    pub(crate) system: u64,
    pub(crate) timeline: u32,
    /// What was published at that moment, as one text.
    pub(crate) publication: String,
}

impl Baseline {
    /// Returns whether the base covers the row, for a reader of cluster `system`.
    ///
    /// In another cluster than the base's (a dump was restored there) ids are drawn anew: there
    /// only what was numbered before the base's moment came with the dump.
    pub(crate) fn covers(&self, system: u64, xid: u64, seq: i64) -> bool {
        (seq <= self.restored_seq || self.snapshot.sees(xid))
            && (self.system == system || seq <= self.last_seq)
    }

    /// Ids that this base sees and that the other one, taken of the same transactions, does not;
    /// `None` when they are too many to be listed.
    ///
    /// A slot's snapshot goes by the log, any other by what has ended in memory: between the two a
    /// transaction is committed and still open. And two connections may ask in one order and be
    /// answered in another.
    fn list_visible_beyond(&self, other: &Snapshot) -> Option<Vec<u64>> {
        let own = &self.snapshot;
        let end = self.snapshot.xmax();
        let above = other.xmax()..end.max(other.xmax());
        (above.end - above.start <= MAX_BEHIND).then(|| {
            let open = other.open().iter().copied().chain(above);
            open.filter(|xid| own.sees(*xid)).collect()
        })
    }
}

/// How far a transaction is delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PartialTransaction {
    pub(crate) xid: u64,
    pub(crate) seq: i64,
}

/// The progress of a catch-up, which hands out the missing rows of its snapshot in `seq` order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PartialCatchUp {
    pub(crate) snapshot: Snapshot,
    pub(crate) restored_seq: i64,
    pub(crate) seq: i64,
}

impl PartialCatchUp {
    fn has(&self, xid: u64, seq: i64) -> bool {
        seq <= self.seq && (seq <= self.restored_seq || self.snapshot.sees(xid))
    }

    /// Returns whether `other` covers at least as much.
    fn is_within(&self, other: &Self) -> bool {
        self.seq <= other.seq
            && self.restored_seq <= other.restored_seq
            && self.snapshot.is_within(&other.snapshot)
    }
}

/// What is durable.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeliveryState {
    /// Where the checkpoint stands.
    pub(crate) checkpoint: Option<WalPosition>,
    pub(crate) baseline: Option<Baseline>,
    /// Transactions delivered whole that the base does not see.
    pub(crate) complete_xids: Xids,
    /// The transaction in which the checkpoint stands.
    pub(crate) partial: Option<PartialTransaction>,
    /// Catch-ups that have not come to their end. While there is one, the stream must not be read
    /// but after another catch-up: the checkpoint's place says nothing then.
    pub(crate) partial_catch_ups: Vec<PartialCatchUp>,
}

impl DeliveryState {
    /// Returns whether the row counts as delivered, for a reader of cluster `system`. A row without
    /// a transaction id never does.
    pub(crate) fn is_delivered(&self, system: u64, xid: Option<u64>, seq: i64) -> bool {
        let Some(xid) = xid else { return false };
        let based = |baseline: &Baseline| {
            let partly = |part: PartialTransaction| part.xid == xid && seq <= part.seq;
            baseline.covers(system, xid, seq)
                || baseline.system == system
                    && (self.complete_xids.contains(xid) || self.partial.is_some_and(partly))
        };
        self.baseline.as_ref().is_some_and(based)
            || self.partial_catch_ups.iter().any(|one| one.has(xid, seq))
    }
}

/// An event that was handed out and is not durably delivered.
#[derive(Debug, Clone, Copy)]
struct PendingEvent {
    lsn: Lsn,
    ordinal: u32,
    /// 0 for none: no transaction has that id.
    xid: u64,
    seq: i64,
}

impl PendingEvent {
    fn key(&self) -> (Lsn, u32) {
        (self.lsn, self.ordinal)
    }
}

/// How a checkpoint changes the set of delivered transactions beyond the base.
#[derive(Debug, Clone)]
enum XidsUpdate {
    /// These come to them.
    Gains(Vec<u64>),
    /// A new base leaves these.
    Becomes(Xids),
}

/// The writes of one checkpoint, which are made atomically.
#[derive(Debug, Clone)]
pub(crate) struct CheckpointWrite {
    pub(crate) to: WalPosition,
    /// A new base; what was kept beyond the old one is replaced.
    pub(crate) baseline: Option<Baseline>,
    after: XidsUpdate,
    /// The blocks to write, whole, each with its number. With a new base all others go.
    pub(crate) blocks: Vec<(u64, Vec<u8>)>,
    pub(crate) partial: Option<PartialTransaction>,
    /// Whether `partial` is another one than before.
    pub(crate) stores_partial: bool,
    /// How many of the recoveries stay as they are; those behind them go.
    pub(crate) catch_ups_kept: usize,
    /// The one that comes behind those.
    pub(crate) catch_up: Option<PartialCatchUp>,
}

/// Tracks one consumer's stored delivery state, and the events handed out since.
#[derive(Debug)]
pub(crate) struct DeliveryTracker {
    delivered: DeliveryState,
    /// In the order of their places.
    pending: VecDeque<PendingEvent>,
    /// In the order of their places in the log.
    candidates: Vec<Baseline>,
    catch_up: Option<CatchUp>,
    /// What counts as delivered comes from a copy, and is not in the database yet.
    adopting: bool,
}

#[derive(Debug)]
struct CatchUp {
    baseline: Baseline,
    /// So many of the recoveries are those of others before it.
    before: usize,
}

impl CatchUp {
    fn is_under_way(&self, at: &WalPosition) -> bool {
        at.key() < (self.baseline.lsn, 0)
    }
}

impl DeliveryTracker {
    pub(crate) fn new(delivered: DeliveryState) -> Self {
        Self {
            delivered,
            pending: VecDeque::new(),
            candidates: Vec::new(),
            catch_up: None,
            adopting: false,
        }
    }

    /// Returns the stored delivery state.
    pub(crate) fn delivered(&self) -> &DeliveryState {
        &self.delivered
    }

    /// Records an event that a reader gets; `place` is the position after it. Call it for each
    /// event, in order.
    pub(crate) fn record_pending(&mut self, position: WalPosition, xid: Option<u64>, seq: i64) {
        let WalPosition { lsn, ordinal, .. } = position;
        self.pending.push_back(PendingEvent { lsn, ordinal, xid: xid.unwrap_or(0), seq });
    }

    /// Starts a catch-up. Until the position `(base.lsn, 0)`, events come from the table in `seq`
    /// order: all undelivered rows that the base's snapshot sees. Pending events are dropped,
    /// because the catch-up hands them out again. If the checkpoint is already at that LSN,
    /// positions continue from it.
    pub(crate) fn begin_catch_up(&mut self, baseline: Baseline) {
        self.pending.clear();
        self.candidates.clear();
        let before = self.delivered.partial_catch_ups.len();
        self.catch_up = Some(CatchUp { baseline, before });
    }

    /// Counts a new consumer's offered base as delivered. The first checkpoint of the catch-up that
    /// follows stores it.
    pub(crate) fn assume_first_baseline(&mut self) {
        self.delivered.baseline = self.candidates.pop();
    }

    /// Offers a base. It is adopted by the checkpoint that passes its place. One taken in a
    /// catch-up, or while another publication was in force than when reading began, is not: the
    /// stream may lack what it sees.
    pub(crate) fn offer_baseline(&mut self, baseline: Baseline) {
        let fits = |own: &Baseline| {
            (own.system, &own.publication) == (baseline.system, &baseline.publication)
                && own.timeline <= baseline.timeline
                && own.lsn <= baseline.lsn
                && own.restored_seq <= baseline.restored_seq
        };
        let known = self.candidates.last().or(self.delivered.baseline.as_ref());
        if self.catch_up.is_some() || !known.is_none_or(fits) {
            return;
        }
        if self.candidates.len() == MAX_CANDIDATES {
            // Never the first: it is the next one to be passed, however far ahead the others are.
            self.candidates.pop();
        }
        self.candidates.push(baseline);
    }

    /// Plans the writes of a checkpoint at `to`. It changes nothing, so a write that failed or has
    /// an unknown outcome can be planned again, for this position or a later one.
    ///
    /// # Errors
    /// `Permanent` for a place behind the checkpoint, and for one in the stream that this tracker
    /// can't account for: without a base, in another cluster than the base's, or after a catch-up
    /// that was interrupted.
    pub(crate) fn plan(&self, to: WalPosition) -> Result<CheckpointWrite> {
        let here = self.delivered.checkpoint.filter(|position| position.system == to.system);
        if here.is_some_and(|position| to.key() < position.key()) {
            return Err(Error::permanent(format!(
                "the checkpoint would move back to LSN {}; the update was refused",
                to.lsn
            )));
        }
        match &self.catch_up {
            Some(catch_up) if catch_up.is_under_way(&to) => Ok(self.plan_catch_up(to, catch_up)),
            _ => self.plan_stream(to),
        }
    }

    /// Returns the last pending event at or below a position.
    fn find_last_event(&self, to: &WalPosition) -> Option<&PendingEvent> {
        let count = self.pending.partition_point(|event| event.key() <= to.key());
        count.checked_sub(1).and_then(|last| self.pending.get(last))
    }

    fn plan_catch_up(&self, to: WalPosition, catch_up: &CatchUp) -> CheckpointWrite {
        let partial_catch_ups = &self.delivered.partial_catch_ups;
        let so_far = partial_catch_ups.get(catch_up.before).map(|own| own.seq);
        // Before its first event there is one, too: it tells that the catch-up has not ended.
        let seq = self.find_last_event(&to).map(|event| event.seq).or(so_far).unwrap_or(i64::MIN);
        let baseline = &catch_up.baseline;
        let own = PartialCatchUp {
            snapshot: baseline.snapshot.clone(),
            restored_seq: baseline.restored_seq,
            seq,
        };
        let earlier = &partial_catch_ups[..catch_up.before];
        let implied = earlier.iter().rev().take_while(|one| one.is_within(&own)).count();
        let kept = catch_up.before - implied;
        CheckpointWrite {
            to,
            baseline: self
                .delivered
                .baseline
                .clone()
                .filter(|_| self.delivered.checkpoint.is_none()),
            after: XidsUpdate::Gains(Vec::new()),
            blocks: Vec::new(),
            partial: self.delivered.partial,
            stores_partial: false,
            catch_ups_kept: kept,
            // With all full, nothing of this one counts until it makes another superfluous.
            catch_up: (kept < MAX_PARTIAL_CATCH_UPS).then_some(own),
        }
    }

    fn plan_stream(&self, to: WalPosition) -> Result<CheckpointWrite> {
        let old = &self.delivered;
        let caught_up = self.catch_up.as_ref().map(|catch_up| &catch_up.baseline);
        if caught_up.is_none() && !old.partial_catch_ups.is_empty() {
            return Err(Error::permanent(
                "internal error: the stream was read before the catch-up had finished",
            ));
        }
        let from = caught_up.or(old.baseline.as_ref());
        let passed = self.find_passed_base(&to, from);
        let Some(baseline) = passed.or(from).filter(|baseline| baseline.system == to.system) else {
            return Err(Error::permanent(
                "internal error: the log was read before the relay knew which transactions had \
                 committed; please report this",
            ));
        };
        let new_base = (passed.is_some() || caught_up.is_some()).then(|| baseline.clone());
        let mut whole = self.list_complete_xids(&to, from);
        whole.retain(|xid| !baseline.snapshot.sees(*xid));
        let (after, blocks) = if new_base.is_some() {
            let mut left = match caught_up {
                Some(_) => Xids::default(),
                None => old.complete_xids.filter_invisible(&baseline.snapshot),
            };
            let behind = from
                .filter(|_| passed.is_some())
                .and_then(|f| f.list_visible_beyond(&baseline.snapshot));
            behind.into_iter().flatten().chain(whole).for_each(|xid| left.insert(xid));
            (XidsUpdate::Becomes(left.clone()), encode_blocks(&left))
        } else {
            let numbers: BTreeSet<u64> = whole.iter().map(|xid| block_number(*xid)).collect();
            let mut touched = old.complete_xids.copy_blocks(&numbers);
            whole.iter().for_each(|xid| touched.insert(*xid));
            (XidsUpdate::Gains(whole), encode_blocks(&touched))
        };
        let partial = self.find_partial(&to);
        Ok(CheckpointWrite {
            to,
            stores_partial: partial != old.partial || new_base.is_some(),
            baseline: new_base,
            after,
            blocks,
            partial,
            catch_ups_kept: 0,
            catch_up: None,
        })
    }

    /// Returns the newest base that a checkpoint at `to` has passed.
    fn find_passed_base(&self, to: &WalPosition, from: Option<&Baseline>) -> Option<&Baseline> {
        let fits = |baseline: &&Baseline| {
            baseline.lsn <= to.lsn
                && baseline.timeline == to.timeline
                && baseline.system == to.system
                && from.is_none_or(|own| own.list_visible_beyond(&baseline.snapshot).is_some())
        };
        self.candidates.iter().rev().find(fits)
    }

    /// Transactions that a checkpoint at `to` has behind it as a whole, with events not durably
    /// delivered, and the one in which it stood before.
    fn list_complete_xids(&self, to: &WalPosition, from: Option<&Baseline>) -> Vec<u64> {
        // The end of a catch-up has its snapshot for all before. What it read may bear the ids of
        // another cluster, which mean nothing here; so may the transaction of before.
        let exported = self.catch_up.as_ref().map(|catch_up| catch_up.baseline.lsn);
        let stood = self.find_previous_partial(to).filter(|_| exported.is_none());
        let events = self.pending.iter().take_while(|event| event.lsn < to.lsn);
        let events = events.filter(|event| exported.is_none_or(|exported| event.lsn >= exported));
        let ids = events.map(|event| event.xid).filter(|xid| *xid != 0);
        let mut whole: Vec<u64> = stood.map(|part| part.xid).into_iter().chain(ids).collect();
        whole.dedup();
        whole.retain(|xid| from.is_none_or(|baseline| !baseline.snapshot.sees(*xid)));
        whole
    }

    /// Returns the transaction that contains the current checkpoint, if `to` lies beyond it.
    fn find_previous_partial(&self, to: &WalPosition) -> Option<PartialTransaction> {
        let position = self.delivered.checkpoint?;
        self.delivered.partial.filter(|_| position.lsn < to.lsn)
    }

    /// Returns the transaction that contains `to`.
    fn find_partial(&self, to: &WalPosition) -> Option<PartialTransaction> {
        let stays = || {
            let position = self.delivered.checkpoint.filter(|position| position.lsn == to.lsn)?;
            self.delivered
                .partial
                .filter(|_| self.catch_up.is_none() && position.system == to.system)
        };
        let last = self.find_last_event(to).filter(|event| event.lsn == to.lsn);
        match last {
            Some(event) => {
                (event.xid != 0).then_some(PartialTransaction { xid: event.xid, seq: event.seq })
            }
            None => stays(),
        }
    }

    /// Applies a step that has been stored.
    pub(crate) fn apply(&mut self, step: CheckpointWrite) {
        let delivered = &mut self.delivered;
        let key = step.to.key();
        delivered.checkpoint = Some(step.to);
        delivered.partial = step.partial;
        delivered.partial_catch_ups.truncate(step.catch_ups_kept);
        delivered.partial_catch_ups.extend(step.catch_up);
        match step.after {
            XidsUpdate::Becomes(left) => delivered.complete_xids = left,
            XidsUpdate::Gains(whole) => {
                whole.into_iter().for_each(|xid| delivered.complete_xids.insert(xid))
            }
        }
        if let Some(baseline) = step.baseline {
            self.candidates.retain(|other| other.lsn > baseline.lsn);
            delivered.baseline = Some(baseline);
        }
        match &mut self.catch_up {
            Some(catch_up) if catch_up.is_under_way(&step.to) => {
                catch_up.before = step.catch_ups_kept;
            }
            catch_up => *catch_up = None,
        }
        let behind = self.pending.partition_point(|event| event.key() <= key);
        self.pending.drain(..behind);
    }
}

/// Encodes all blocks of a set for storage.
fn encode_blocks(set: &Xids) -> Vec<(u64, Vec<u8>)> {
    let block = |number: u64| set.encode_block(number).map(|bytes| (number, bytes));
    set.block_numbers().into_iter().filter_map(block).collect()
}

mod adoption;
#[cfg(test)]
mod by_created_at;
#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
