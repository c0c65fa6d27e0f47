//! Records which rows a consumer has received, so that a lost replication slot loses no event.
//!
//! # Invariant
//!
//! A row counts as delivered ([`DeliveryState::is_delivered`]) only if the consumer's stored
//! checkpoint has passed its event, or if it was committed before a consumer with `from = "now"`
//! began. Every other committed row is still read, from the slot or from the table.
//!
//! # Why a lost slot loses nothing
//!
//! ```text
//!                           checkpoint         consistent point of the new slot
//!  ─────────────────────────────┼──────────────────────────────┼──────────────▶ commit LSN
//!   delivered: visible in the   │ not delivered and in no slot:│ streamed from
//!   baseline's snapshot, or     │ a catch-up reads these rows  │ the new slot
//!   listed by transaction id    │ from the table               │
//! ```
//!
//! 1. Each checkpoint is stored together with a [`DeliveryState`], in one statement
//!    (`checkpoints.rs`). The state holds a snapshot whose visible rows are all delivered (the
//!    [`Baseline`]), and a list of the transactions that were delivered besides. It identifies rows
//!    by their columns `xid` and `seq`, so it stays valid without the log. A `seq` or a time alone
//!    would not do, because transactions commit out of order.
//! 2. Retention deletes only rows that the baseline of every consumer sees. So the table still has
//!    every row that is not delivered.
//! 3. A reader streams only if the slot's `confirmed_flush_lsn` is not beyond the reader's
//!    position. A new slot begins beyond every earlier checkpoint, so the reader finds a gap
//!    (`WalReader::find_gap`). So does a reader whose slot was moved past it.
//! 4. A new slot exports a snapshot. The snapshot sees exactly the transactions that committed
//!    before the slot's consistent point, and the slot streams exactly the others. The catch-up
//!    imports the snapshot and returns each visible row that is not delivered (`catch_up.rs`). The
//!    reader then streams from the consistent point.
//! 5. Every checkpoint inside a catch-up leaves a [`PartialCatchUp`] in the state, and only the
//!    checkpoint at the catch-up's end removes it. After a crash, a reader that finds a partial
//!    catch-up reads the table again before it streams.
//!
//! For an adopted table, step 2 relies on the triggers that keep its deleted rows. It does not hold
//! for logical decoding messages, which a lost slot can lose. An adopted table without `xid` can't
//! tell which rows are delivered, so a catch-up repeats all of its rows.
//!
//! # States of a reader (`reader.rs`)
//!
//! ```text
//!                            ┌─ no gap ─▶ Streaming ── session ended, or reader too slow ─┐
//!  Starting ──▶ Choosing ────┤                                                            │
//!                  ▲         └─ gap ────▶ CatchingUp ─ all rows returned, or an error ────┤
//!                  └──────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! # Positions
//!
//! A streamed event has the position (commit LSN, ordinal within its transaction). Row `i` of a
//! catch-up has the position (consistent point − 1, `i`), and the catch-up ends at (consistent
//! point, 0). No commit LSN can be confused with that, because WAL records are aligned.

use std::collections::{BTreeSet, VecDeque};

use postrider_core::{Error, Result};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::{Snapshot, WalPosition};

use crate::xids::{Xids, block_number};

/// The most database snapshots that wait to become the baseline, which happens when the checkpoint
/// reaches their LSN.
const MAX_CANDIDATES: usize = 4;
/// The most partial catch-ups that are stored. Reaching this limit takes as many interrupted
/// catch-ups in a row, each stopping at a lower `seq` than the one before.
pub(crate) const MAX_PARTIAL_CATCH_UPS: usize = 64;
/// How far the `xmax` of a candidate for the next baseline may lie below that of the current
/// baseline. The transaction ids in between would have to be listed one by one, so a candidate that
/// is further back is not used.
const MAX_XMAX_LAG: u64 = 65_536;

/// A snapshot of the database, and an LSN below which all of its visible transactions committed.
/// Once the checkpoint has reached that LSN, every row that the snapshot sees is delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Baseline {
    pub(crate) snapshot: Snapshot,
    /// The WAL insert LSN, read after the snapshot was taken. For the snapshot of a catch-up, it is
    /// the slot's consistent point.
    pub(crate) lsn: Lsn,
    /// The last value of the outbox's sequence, read after the snapshot was taken. The snapshot
    /// sees no row with a higher `seq`.
    pub(crate) last_seq: i64,
    /// Rows up to this `seq` were restored from a dump. Their `xid` is from another cluster, so
    /// they count as visible whatever the snapshot says. It is stored under the name `floor`.
    pub(crate) restored_seq: i64,
    /// The system identifier of the cluster in which the snapshot was taken.
    pub(crate) system: u64,
    pub(crate) timeline: u32,
    /// The publication's fingerprint when the snapshot was taken: a text that changes whenever the
    /// publication is altered (`slot.rs`).
    pub(crate) publication: String,
}

impl Baseline {
    /// Returns the position that covers every transaction with a commit LSN below `self.lsn`.
    pub(crate) fn position(&self) -> WalPosition {
        WalPosition { system: self.system, timeline: self.timeline, lsn: self.lsn, ordinal: 0 }
    }

    /// Returns whether the baseline sees a row that is read in the cluster `system`.
    ///
    /// If a dump was restored into another cluster, that cluster assigns the same transaction ids
    /// again. Its new rows could then pass for visible, but their `seq` is above `last_seq`.
    pub(crate) fn covers(&self, system: u64, xid: u64, seq: i64) -> bool {
        let is_visible = seq <= self.restored_seq || self.snapshot.sees(xid);
        is_visible && (self.system == system || seq <= self.last_seq)
    }

    /// Lists the transaction ids that this baseline sees and `next` does not. Returns `None` if
    /// there could be more than [`MAX_XMAX_LAG`].
    ///
    /// A snapshot with a later LSN can see less. A slot's snapshot sees a transaction as soon as
    /// its commit record is written, but an ordinary snapshot only once its process has ended it.
    /// Two connections can also take their snapshots in one order and read their LSNs in the other.
    fn list_xids_missing_from(&self, next: &Snapshot) -> Option<Vec<u64>> {
        let above_xmax = next.xmax()..self.snapshot.xmax().max(next.xmax());
        (above_xmax.end - above_xmax.start <= MAX_XMAX_LAG).then(|| {
            let invisible = next.open().iter().copied().chain(above_xmax);
            invisible.filter(|xid| self.snapshot.sees(*xid)).collect()
        })
    }
}

/// A transaction whose rows are delivered up to and including `seq`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PartialTransaction {
    pub(crate) xid: u64,
    pub(crate) seq: i64,
}

/// The progress of a catch-up that has not reached its end. A catch-up reads in `seq` order, so the
/// rows that its snapshot sees are delivered up to and including `seq`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PartialCatchUp {
    pub(crate) snapshot: Snapshot,
    /// The [`Baseline::restored_seq`] that belongs to the snapshot.
    pub(crate) restored_seq: i64,
    /// `i64::MIN` until the first row is delivered.
    pub(crate) seq: i64,
}

impl PartialCatchUp {
    fn covers(&self, xid: u64, seq: i64) -> bool {
        seq <= self.seq && (seq <= self.restored_seq || self.snapshot.sees(xid))
    }

    /// Returns whether `other` covers every row that this catch-up covers.
    fn is_within(&self, other: &Self) -> bool {
        self.seq <= other.seq
            && self.restored_seq <= other.restored_seq
            && self.snapshot.is_within(&other.snapshot)
    }
}

/// A consumer's checkpoint, and the rows that are delivered up to that checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeliveryState {
    pub(crate) checkpoint: Option<WalPosition>,
    /// Every row that the baseline sees is delivered. Stored in the table `wal_base`.
    pub(crate) baseline: Option<Baseline>,
    /// The transactions that are completely delivered, but that the baseline does not see. Stored
    /// in the table `wal_after`.
    pub(crate) complete_xids: Xids,
    /// The transaction whose commit LSN is the checkpoint's LSN, if a part of it is delivered. A
    /// catch-up leaves it unchanged until its end. Stored in the table `wal_base`.
    pub(crate) partial: Option<PartialTransaction>,
    /// The catch-ups that were begun and not finished, oldest first. Stored in `wal_recovery`.
    pub(crate) partial_catch_ups: Vec<PartialCatchUp>,
}

impl DeliveryState {
    /// Returns whether a row that is read in the cluster `system` counts as delivered. A row
    /// without a transaction id never does.
    pub(crate) fn is_delivered(&self, system: u64, xid: Option<u64>, seq: i64) -> bool {
        let Some(xid) = xid else { return false };
        if let Some(baseline) = &self.baseline {
            let is_listed = self.complete_xids.contains(xid)
                || self.partial.is_some_and(|partial| partial.xid == xid && seq <= partial.seq);
            // The ids in `complete_xids` and `partial` are valid only in the baseline's cluster.
            // Another cluster uses them for other transactions.
            if baseline.covers(system, xid, seq) || is_listed && baseline.system == system {
                return true;
            }
        }
        self.partial_catch_ups.iter().any(|catch_up| catch_up.covers(xid, seq))
    }

    /// Returns whether the checkpoint lies inside a catch-up. Rows with a commit LSN below the
    /// checkpoint may then still be undelivered.
    pub(crate) fn is_catching_up(&self) -> bool {
        !self.partial_catch_ups.is_empty()
    }
}

/// An event that the reader has returned, and that the stored checkpoint has not passed yet.
#[derive(Debug, Clone, Copy)]
struct PendingEvent {
    lsn: Lsn,
    ordinal: u32,
    /// 0 if the event has no transaction id. PostgreSQL never assigns that id.
    xid: u64,
    seq: i64,
}

/// How a checkpoint changes [`DeliveryState::complete_xids`].
#[derive(Debug, Clone)]
enum XidsUpdate {
    /// The baseline stays, and these transactions are added to the set.
    Add(Vec<u64>),
    /// The baseline changes, and this set replaces the old one.
    Replace(Xids),
}

/// Everything that one checkpoint changes in the stored [`DeliveryState`].
#[derive(Debug, Clone)]
pub(crate) struct CheckpointWrite {
    pub(crate) to: WalPosition,
    /// The new baseline, or `None` if the stored baseline stays.
    pub(crate) baseline: Option<Baseline>,
    xids: XidsUpdate,
    /// The encoded blocks of `complete_xids` to store, each with its number. With a new baseline,
    /// all other stored blocks are deleted.
    pub(crate) blocks: Vec<(u64, Vec<u8>)>,
    pub(crate) partial: Option<PartialTransaction>,
    /// Whether `partial` must be stored, because it or the baseline has changed.
    pub(crate) stores_partial: bool,
    /// How many of the stored partial catch-ups stay, counted from the oldest. The rest are
    /// deleted.
    pub(crate) catch_ups_kept: usize,
    /// The partial catch-up to store after those that stay.
    pub(crate) catch_up: Option<PartialCatchUp>,
}

impl CheckpointWrite {
    /// Creates a write that moves the checkpoint to `to` and deletes all partial catch-ups.
    /// `partial` is the transaction that is stored already.
    fn new(to: WalPosition, partial: Option<PartialTransaction>) -> Self {
        Self {
            to,
            baseline: None,
            xids: XidsUpdate::Add(Vec::new()),
            blocks: Vec::new(),
            partial,
            stores_partial: false,
            catch_ups_kept: 0,
            catch_up: None,
        }
    }

    /// Makes the write replace the baseline, the complete transactions and the partial transaction.
    fn with_baseline(self, baseline: Option<Baseline>, complete_xids: Xids) -> Self {
        let blocks = complete_xids.encode_blocks();
        let xids = XidsUpdate::Replace(complete_xids);
        Self { stores_partial: baseline.is_some(), baseline, xids, blocks, ..self }
    }
}

/// The catch-up whose rows the reader is returning, until the checkpoint reaches its end.
#[derive(Debug)]
struct CurrentCatchUp {
    /// The snapshot that the catch-up reads. It becomes the baseline at the catch-up's end.
    baseline: Baseline,
    /// The index of this catch-up's progress in `DeliveryState::partial_catch_ups`. The items
    /// before it belong to earlier catch-ups.
    index: usize,
}

impl CurrentCatchUp {
    fn ends_after(&self, position: WalPosition) -> bool {
        position.lsn < self.baseline.lsn
    }
}

/// Turns the events that a consumer's reader returns into the [`DeliveryState`] of each checkpoint.
///
/// The reader calls [`Self::record_pending`] for each event. To move the checkpoint, the store
/// calls [`Self::plan`], stores the write, and only then calls [`Self::apply`].
#[derive(Debug)]
pub(crate) struct DeliveryTracker {
    delivered: DeliveryState,
    /// Sorted by position.
    pending: VecDeque<PendingEvent>,
    /// Future baselines, sorted by LSN. The list is empty while `catch_up` is set.
    candidates: Vec<Baseline>,
    catch_up: Option<CurrentCatchUp>,
    /// Whether `delivered` was read from a mirror, and is not in the database yet.
    is_adopting: bool,
}

impl DeliveryTracker {
    pub(crate) fn new(delivered: DeliveryState) -> Self {
        let pending = VecDeque::new();
        Self { delivered, pending, candidates: Vec::new(), catch_up: None, is_adopting: false }
    }

    /// Returns the last checkpoint that is known to be stored, and the rows that are delivered up
    /// to it.
    pub(crate) fn delivered(&self) -> &DeliveryState {
        &self.delivered
    }

    /// Records an event before the reader returns it. Call it for each event, in order of position.
    pub(crate) fn record_pending(&mut self, position: WalPosition, xid: Option<u64>, seq: i64) {
        let WalPosition { lsn, ordinal, .. } = position;
        self.pending.push_back(PendingEvent { lsn, ordinal, xid: xid.unwrap_or(0), seq });
    }

    /// Records that the next events come from a catch-up under the snapshot of `baseline`. Pending
    /// events are forgotten: they are not delivered, so the catch-up returns them again.
    pub(crate) fn begin_catch_up(&mut self, baseline: Baseline) {
        self.pending.clear();
        self.candidates.clear();
        let index = self.delivered.partial_catch_ups.len();
        self.catch_up = Some(CurrentCatchUp { baseline, index });
    }

    /// For a new consumer with `from = "now"`, makes the snapshot that was taken at its start its
    /// baseline at once. The catch-up that follows then skips the older rows, and its first
    /// checkpoint stores the baseline.
    pub(crate) fn assume_first_baseline(&mut self) {
        self.delivered.baseline = self.candidates.pop();
    }

    /// Returns whether a catch-up has begun, and no checkpoint has reached its end.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.catch_up.is_some()
    }

    /// Offers a snapshot that becomes the baseline when the checkpoint reaches its LSN. A newer
    /// baseline keeps `complete_xids` small, and lets retention delete more rows.
    ///
    /// The candidate is ignored during a catch-up, and if it does not follow from the newest
    /// baseline: it has another cluster or publication, or is older. After a change of the
    /// publication, for example, it may see rows that the stream left out.
    pub(crate) fn offer_baseline(&mut self, candidate: Baseline) {
        let is_continued = |newest: &Baseline| {
            (newest.system, &newest.publication) == (candidate.system, &candidate.publication)
                && newest.timeline <= candidate.timeline
                && newest.lsn <= candidate.lsn
                && newest.restored_seq <= candidate.restored_seq
        };
        let newest = self.candidates.last().or(self.delivered.baseline.as_ref());
        if self.catch_up.is_some() || !newest.is_none_or(is_continued) {
            return;
        }
        if self.candidates.len() == MAX_CANDIDATES {
            // If the oldest were dropped instead, a consumer with a backlog would never reach one.
            self.candidates.pop();
        }
        self.candidates.push(candidate);
    }

    /// Plans the write that moves the checkpoint to `to`. It changes nothing, so a write that
    /// failed or has an unknown outcome can be planned again, for this position or a later one.
    ///
    /// # Errors
    /// `Permanent` if `to` is before the checkpoint. Also for a position in the stream if there is
    /// no baseline from the same cluster, or if an interrupted catch-up was not finished.
    pub(crate) fn plan(&self, to: WalPosition) -> Result<CheckpointWrite> {
        let is_ahead = |stored: WalPosition| stored.system == to.system && stored.key() > to.key();
        if self.delivered.checkpoint.is_some_and(is_ahead) {
            return Err(Error::permanent(format!(
                "the checkpoint would move back to LSN {}; the update was refused",
                to.lsn
            )));
        }
        match &self.catch_up {
            Some(catch_up) if catch_up.ends_after(to) => Ok(self.plan_in_catch_up(to, catch_up)),
            Some(catch_up) => self.plan_end_of_catch_up(to, &catch_up.baseline),
            None if self.delivered.is_catching_up() => Err(Error::permanent(
                "internal error: the stream was read before the catch-up had finished",
            )),
            None => match self.find_reached_candidate(to) {
                Some(candidate) => Ok(self.plan_new_baseline(to, candidate)),
                None => self.plan_same_baseline(to),
            },
        }
    }

    /// Plans a checkpoint among the rows of a catch-up. It stores the catch-up's progress. The
    /// baseline must not move yet, because the snapshot sees rows that are not delivered.
    fn plan_in_catch_up(&self, to: WalPosition, catch_up: &CurrentCatchUp) -> CheckpointWrite {
        let old = &self.delivered;
        let (earlier, own) = old.partial_catch_ups.split_at(catch_up.index);
        let last_seq = self.find_last_event(to).map(|event| event.seq);
        let progress = PartialCatchUp {
            snapshot: catch_up.baseline.snapshot.clone(),
            restored_seq: catch_up.baseline.restored_seq,
            seq: last_seq.or(own.first().map(|stored| stored.seq)).unwrap_or(i64::MIN),
        };
        let redundant = earlier.iter().rev().take_while(|other| other.is_within(&progress)).count();
        let catch_ups_kept = earlier.len() - redundant;
        CheckpointWrite {
            // With `from = "now"`, a new consumer has a baseline only in memory
            // (`assume_first_baseline`), so its first checkpoint stores it.
            baseline: if old.checkpoint.is_none() { old.baseline.clone() } else { None },
            catch_ups_kept,
            // While `MAX_PARTIAL_CATCH_UPS` are stored, the progress is not stored, so a crash
            // repeats these rows.
            catch_up: (catch_ups_kept < MAX_PARTIAL_CATCH_UPS).then_some(progress),
            ..CheckpointWrite::new(to, old.partial)
        }
    }

    /// Plans the first checkpoint at or after a catch-up's consistent point. All rows of its
    /// snapshot are now delivered, so the snapshot replaces the whole earlier state.
    fn plan_end_of_catch_up(&self, to: WalPosition, next: &Baseline) -> Result<CheckpointWrite> {
        check_baseline(Some(next), to)?;
        // Only the transactions of streamed events go into `complete_xids`. The catch-up's own rows
        // may have ids of another cluster.
        let streamed = self.list_pending_xids(next.lsn, to.lsn);
        let mut complete_xids = Xids::default();
        complete_xids.extend(streamed.filter(|xid| !next.snapshot.sees(*xid)));
        let write = CheckpointWrite::new(to, self.find_partial(to, None));
        Ok(write.with_baseline(Some(next.clone()), complete_xids))
    }

    /// Plans a checkpoint in the stream that has reached the LSN of `next`, which becomes the
    /// baseline. Every delivered transaction that `next` does not see must be in `complete_xids`,
    /// or a catch-up would repeat its rows.
    fn plan_new_baseline(&self, to: WalPosition, next: &Baseline) -> CheckpointWrite {
        let old = &self.delivered;
        let mut complete_xids = old.complete_xids.filter_invisible(&next.snapshot);
        if let Some(previous) = &old.baseline {
            let missing = previous.list_xids_missing_from(&next.snapshot);
            complete_xids.extend(missing.into_iter().flatten());
        }
        complete_xids.extend(self.list_completed_xids(to, next));
        let write = CheckpointWrite::new(to, self.find_partial(to, old.checkpoint));
        write.with_baseline(Some(next.clone()), complete_xids)
    }

    /// Plans a checkpoint in the stream that keeps the baseline. It adds the completed
    /// transactions, and stores only those blocks of `complete_xids` that contain their ids.
    fn plan_same_baseline(&self, to: WalPosition) -> Result<CheckpointWrite> {
        let old = &self.delivered;
        let completed = self.list_completed_xids(to, check_baseline(old.baseline.as_ref(), to)?);
        let numbers: BTreeSet<u64> = completed.iter().map(|xid| block_number(*xid)).collect();
        let mut changed = old.complete_xids.copy_blocks(&numbers);
        changed.extend(completed.iter().copied());
        let partial = self.find_partial(to, old.checkpoint);
        Ok(CheckpointWrite {
            xids: XidsUpdate::Add(completed),
            blocks: changed.encode_blocks(),
            stores_partial: partial != old.partial,
            ..CheckpointWrite::new(to, partial)
        })
    }

    /// Returns the newest offered snapshot that may become the baseline of a checkpoint at `to`.
    fn find_reached_candidate(&self, to: WalPosition) -> Option<&Baseline> {
        let current = self.delivered.baseline.as_ref();
        self.candidates.iter().rev().find(|next| {
            next.lsn <= to.lsn
                && (next.system, next.timeline) == (to.system, to.timeline)
                && current.is_none_or(|old| old.list_xids_missing_from(&next.snapshot).is_some())
        })
    }

    /// Lists the streamed transactions that a checkpoint at `to` completes, and that `baseline`
    /// does not see. A transaction is complete only when `to` is beyond its commit LSN: at that
    /// LSN, more of its events may follow.
    fn list_completed_xids(&self, to: WalPosition, baseline: &Baseline) -> Vec<u64> {
        let old = &self.delivered;
        let mut xids = Vec::new();
        if old.checkpoint.is_some_and(|checkpoint| checkpoint.lsn < to.lsn) {
            xids.extend(old.partial.map(|partial| partial.xid));
        }
        xids.extend(self.list_pending_xids(Lsn(0), to.lsn));
        xids.dedup();
        xids.retain(|xid| !baseline.snapshot.sees(*xid));
        xids
    }

    /// Lists the transaction id of each pending event whose LSN is in `from..before`.
    fn list_pending_xids(&self, from: Lsn, before: Lsn) -> impl Iterator<Item = u64> {
        let events = self.pending.iter().take_while(move |event| event.lsn < before);
        events.filter(move |event| event.lsn >= from && event.xid != 0).map(|event| event.xid)
    }

    /// Returns how much of the transaction with the commit LSN `to.lsn` is delivered at `to`.
    /// `previous` is the stored checkpoint, unless a catch-up lies between it and `to`.
    fn find_partial(
        &self,
        to: WalPosition,
        previous: Option<WalPosition>,
    ) -> Option<PartialTransaction> {
        match self.find_last_event(to) {
            Some(&PendingEvent { lsn, xid, seq, .. }) if lsn == to.lsn => {
                (xid != 0).then_some(PartialTransaction { xid, seq })
            }
            // The checkpoint stays in its transaction, and passes no further event.
            _ if previous.is_some_and(|at| (at.system, at.lsn) == (to.system, to.lsn)) => {
                self.delivered.partial
            }
            _ => None,
        }
    }

    /// Returns the last pending event at or before `to`.
    fn find_last_event(&self, to: WalPosition) -> Option<&PendingEvent> {
        self.pending.get(self.count_pending(to).checked_sub(1)?)
    }

    /// Counts the pending events at or before `to`.
    fn count_pending(&self, to: WalPosition) -> usize {
        self.pending.partition_point(|event| (event.lsn, event.ordinal) <= to.key())
    }

    /// Updates the tracker after the database has stored `write`.
    pub(crate) fn apply(&mut self, write: CheckpointWrite) {
        let delivered = &mut self.delivered;
        delivered.checkpoint = Some(write.to);
        delivered.partial = write.partial;
        delivered.partial_catch_ups.truncate(write.catch_ups_kept);
        delivered.partial_catch_ups.extend(write.catch_up);
        match write.xids {
            XidsUpdate::Add(xids) => delivered.complete_xids.extend(xids),
            XidsUpdate::Replace(xids) => delivered.complete_xids = xids,
        }
        if let Some(baseline) = write.baseline {
            self.candidates.retain(|candidate| candidate.lsn > baseline.lsn);
            delivered.baseline = Some(baseline);
        }
        match &mut self.catch_up {
            Some(current) if current.ends_after(write.to) => current.index = write.catch_ups_kept,
            _ => self.catch_up = None,
        }
        self.pending.drain(..self.count_pending(write.to));
    }
}

/// Returns the baseline if it exists and was taken in the cluster of `to`. Without such a baseline,
/// the transaction ids in the stream could not be compared with anything.
fn check_baseline(baseline: Option<&Baseline>, to: WalPosition) -> Result<&Baseline> {
    baseline.filter(|baseline| baseline.system == to.system).ok_or_else(|| {
        Error::permanent(
            "internal error: the log was read before the relay knew which transactions had \
             committed",
        )
        .with_remedy("please report this")
    })
}

mod adoption;
#[cfg(test)]
mod by_created_at;
#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
