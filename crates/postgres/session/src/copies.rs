//! Notices when another copy of the database answers: a promoted standby, a restored backup, an
//! older data directory or a loaded dump.
//!
//! Invariant: each new copy gets a higher number than the last. A copy may lack writes that the
//! previous copy had acknowledged. So every write under an earlier copy's lease is `Fenced`, and
//! the relay acquires the lease and reads its checkpoint again.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use postrider_core::{Epoch, Error, ErrorKind, GroupName, HeldLease, PartitionId, Result};

use crate::error::{BEYOND_HEAD, NAMES_NOTHING, code_of};

/// Numbers the copies of the database that this process has seen, starting at 0. A failover or a
/// restore begins the next copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct CopyNumber(u64);

/// The cluster, timeline and log position that a server reports; `None` for a value that the server
/// refuses to report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CopyObservation {
    /// The cluster's system identifier. Physical copies share it.
    pub(crate) system: Option<i64>,
    /// The timeline. Each promotion and each point-in-time recovery begins a new timeline.
    pub(crate) timeline: Option<i64>,
    /// The current LSN. On one timeline, it goes back only if data was lost.
    pub(crate) written: Option<i64>,
    /// When the server was started, in microseconds since 1970.
    pub(crate) started: i64,
}

impl CopyObservation {
    pub(crate) fn list_known(self) -> [bool; 3] {
        [self.system, self.timeline, self.written].map(|fact| fact.is_some())
    }

    fn change_to(self, now: Self) -> Option<CopyChange> {
        let differ = |(old, new): &(i64, i64)| old != new;
        let is_partial = [self, now].iter().any(|one| one.list_known().contains(&false));
        if self.system.zip(now.system).filter(differ).is_some() {
            Some(CopyChange::System)
        } else if let Some((old, new)) = self.timeline.zip(now.timeline).filter(differ) {
            Some(CopyChange::Timeline(old, new))
        } else if is_partial && self.started != now.started {
            Some(CopyChange::Restart)
        } else {
            None
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum CopyChange {
    System,
    Timeline(i64, i64),
    Restart,
    OlderState,
    Tables,
}

impl fmt::Display for CopyChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::System => f.write_str("another cluster"),
            Self::Timeline(old, new) => write!(f, "timeline {old} → {new}"),
            Self::OlderState => f.write_str("an earlier state of the same timeline"),
            Self::Restart => f.write_str("or only restarted, which this server does not tell"),
            Self::Tables => f.write_str("restored tables"),
        }
    }
}

#[derive(Default)]
struct CopyState {
    now: Option<CopyObservation>,
    change: Option<CopyChange>,
    tick_file: Option<u32>,
    /// The epoch of each lease that this process acquired, and the number of the copy of the
    /// database that granted it. The map has one item for each group and partition that the process
    /// has worked on.
    leases: HashMap<(GroupName, PartitionId), (Epoch, CopyNumber)>,
}

/// Notices when another copy of the database answers, such as a promoted standby or a restored
/// backup, and remembers which copy granted each lease.
#[derive(Default)]
pub struct DatabaseCopies {
    number: AtomicU64,
    seen: Mutex<CopyState>,
    /// The newest tick in any feed position that this process has given to a reader, as the tick's
    /// stamp: a number that grows with each tick.
    handed_out: AtomicI64,
    /// The value of `handed_out` when the current copy of the database first answered, after a
    /// failover or a restore.
    handed_out_before: AtomicI64,
}

/// The cluster, timeline and LSN that were known before a query was sent. If the query reports a
/// lower LSN, an older copy of the database has answered, such as a restored backup.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PriorObservation(pub(crate) Option<CopyObservation>);

impl DatabaseCopies {
    fn state(&self) -> MutexGuard<'_, CopyState> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of the current copy of the database, which grows with each failover or
    /// restore. Read it before acquiring a lease, and pass it to [`Self::record_lease`].
    pub fn number(&self) -> CopyNumber {
        CopyNumber(self.number.load(Ordering::Acquire))
    }

    pub(crate) fn last_observation(&self) -> PriorObservation {
        PriorObservation(self.state().now)
    }

    /// Records the cluster, timeline and LSN that a server reports, and returns the number of its
    /// copy of the database. The number grows if the values show a failover or a restore.
    pub(crate) fn observe(&self, before: PriorObservation, now: CopyObservation) -> CopyNumber {
        let mut seen = self.state();
        let Some(known) = seen.now else {
            seen.now = Some(now);
            return self.number();
        };
        let older = |before: CopyObservation| {
            before.change_to(now).is_none() && now.written.is_some() && now.written < before.written
        };
        let change = known
            .change_to(now)
            .or_else(|| before.0.is_some_and(older).then_some(CopyChange::OlderState));
        match change {
            None => {
                let written = now.written.and(known.written.max(now.written));
                seen.now = Some(CopyObservation { written, ..now });
            }
            Some(change) => {
                seen.now = Some(now);
                self.begin_copy(&mut seen, change);
            }
        }
        self.number()
    }

    /// Records the `relfilenode` of the table that stores the ticks. A change means that the tables
    /// were restored.
    pub fn observe_tick_file(&self, file: u32) {
        let mut seen = self.state();
        if seen.tick_file.replace(file).is_some_and(|before| before != file) {
            self.begin_copy(&mut seen, CopyChange::Tables);
        }
    }

    fn begin_copy(&self, seen: &mut CopyState, change: CopyChange) {
        tracing::warn!(
            event = "postgres_database_replaced",
            %change,
            "the database was replaced by another copy; consumers restart at that copy's \
             checkpoints"
        );
        seen.change = Some(change);
        let last = self.handed_out.load(Ordering::Acquire);
        self.handed_out_before.store(last, Ordering::Release);
        self.number.fetch_add(1, Ordering::AcqRel);
    }

    /// Records a granted lease. `since` is the number of the database's copy before the request. So
    /// a lease that was granted during a failover or a restore counts as the old copy's, and is
    /// fenced.
    pub fn record_lease(&self, lease: &HeldLease, since: CopyNumber) {
        let key = (lease.group().clone(), lease.partition().clone());
        self.state().leases.insert(key, (lease.epoch(), since));
    }

    /// Returns whether a failover or a restore has replaced the database since it granted the
    /// lease. For a lease of another process it returns false, and only the database's check of the
    /// epoch can fence that lease.
    pub fn is_stale(&self, lease: &HeldLease) -> bool {
        let key = (lease.group().clone(), lease.partition().clone());
        let number = self.number();
        self.state()
            .leases
            .get(&key)
            .is_some_and(|(epoch, since)| *epoch == lease.epoch() && *since < number)
    }

    /// Fails if a failover or a restore has replaced the database since it granted the lease.
    ///
    /// # Errors
    /// `Fenced`.
    pub fn check(&self, action: &str, lease: &HeldLease) -> Result<()> {
        if self.is_stale(lease) { Err(self.replaced_error(action)) } else { Ok(()) }
    }

    fn replaced_error(&self, action: &str) -> Error {
        let change = self.state().change.map(|change| format!(" ({change})")).unwrap_or_default();
        Error::fenced(format!(
            "{action}: the database was replaced by another copy{change}; reading again from its \
             checkpoint"
        ))
    }

    /// Records that a reader was given a feed position in the tick with this stamp. A stamp is a
    /// number that identifies a tick, and grows with each tick.
    pub fn record_stamp(&self, stamp: i64) {
        self.handed_out.fetch_max(stamp, Ordering::AcqRel);
    }

    /// Returns whether a position in the tick with this stamp may have been given to a reader
    /// before the last failover or restore.
    fn is_lost(&self, stamp: i64) -> bool {
        stamp <= self.handed_out_before.load(Ordering::Acquire)
    }

    /// Turns the error for an unknown position into `Fenced`, if the position may date from before
    /// a failover or a restore. `stamp` identifies the position's tick. The reader then restarts at
    /// the checkpoint that the database has now.
    pub fn classify_position_error(&self, action: &str, stamp: i64, error: Error) -> Error {
        if is_unknown_position(&error) && self.is_lost(stamp) {
            self.replaced_error(action).with_source(error)
        } else {
            error
        }
    }
}

/// Returns whether the database refused a position because it has no such tick.
pub fn is_unknown_position(error: &Error) -> bool {
    error.kind() == ErrorKind::Permanent
        && code_of(error).is_some_and(|code| [BEYOND_HEAD, NAMES_NOTHING].contains(&code))
}

#[cfg(test)]
mod tests {
    use postrider_core::RelayId;

    use super::*;

    fn observation(system: i64, timeline: i64, written: i64) -> CopyObservation {
        let [system, timeline, written] = [system, timeline, written].map(Some);
        CopyObservation { system, timeline, written, started: 0 }
    }

    fn lease(epoch: u64) -> HeldLease {
        HeldLease::granted(
            GroupName::new("g").unwrap(),
            PartitionId::new("0").unwrap(),
            RelayId::new("r").unwrap(),
            Epoch::new(epoch),
        )
    }

    #[test]
    fn another_copy_gets_a_new_number() {
        let copies = DatabaseCopies::default();
        let meet = |observation| copies.observe(copies.last_observation(), observation).0;
        assert_eq!(meet(observation(7, 1, 100)), 0);
        assert_eq!(meet(observation(7, 1, 100)), 0);
        assert_eq!(meet(observation(7, 1, 200)), 0);
        assert_eq!(meet(observation(7, 2, 150)), 1, "a promotion");
        assert_eq!(meet(observation(7, 2, 149)), 2, "an older state of the same files");
        assert_eq!(meet(observation(7, 2, 149)), 2);
        assert_eq!(meet(observation(8, 2, 500)), 3, "another cluster");
        assert_eq!(meet(observation(7, 2, 500)), 4, "and back");
    }

    #[test]
    fn a_restart_counts_as_a_copy_only_while_a_fact_is_withheld() {
        let copies = DatabaseCopies::default();
        let meet = |written, started| {
            let now = CopyObservation { written, started, ..observation(7, 1, 0) };
            copies.observe(copies.last_observation(), now).0
        };
        assert_eq!([meet(Some(5), 1), meet(Some(5), 2)], [0, 0]);
        assert_eq!([meet(None, 2), meet(Some(6), 2)], [0, 0], "it goes and comes");
        assert_eq!([meet(None, 3), meet(None, 4), meet(Some(9), 5)], [1, 2, 3]);
    }

    #[test]
    fn answers_that_overtake_each_other_are_no_older_state() {
        let copies = DatabaseCopies::default();
        copies.observe(copies.last_observation(), observation(7, 1, 100));
        let slow = copies.last_observation();
        let fast = copies.last_observation();
        copies.observe(fast, observation(7, 1, 120));
        assert_eq!(copies.observe(slow, observation(7, 1, 110)).0, 0);
        assert_eq!(copies.observe(copies.last_observation(), observation(7, 1, 119)).0, 1);
    }

    #[test]
    fn a_lease_of_an_earlier_copy_is_fenced_and_a_new_one_is_not() {
        let copies = DatabaseCopies::default();
        copies.observe(copies.last_observation(), observation(7, 3, 100));
        copies.record_lease(&lease(5), copies.number());
        assert!(copies.check("advance", &lease(5)).is_ok());
        // The next lease is requested from the old copy, and granted while the copy changes.
        let since = copies.number();
        copies.observe(copies.last_observation(), observation(7, 4, 90));
        let error = copies.check("advance", &lease(5)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Fenced);
        assert_eq!(
            error.to_string(),
            "advance: the database was replaced by another copy (timeline 3 → 4); reading again \
             from its checkpoint"
        );
        copies.record_lease(&lease(6), since);
        assert!(copies.is_stale(&lease(6)));
        copies.record_lease(&lease(6), copies.number());
        assert!(copies.check("advance", &lease(6)).is_ok());
        assert!(!copies.is_stale(&lease(9)), "a lease of another process");
    }

    #[test]
    fn only_a_position_that_the_copy_before_gave_is_taken_for_lost() {
        let copies = DatabaseCopies::default();
        copies.observe(copies.last_observation(), observation(7, 1, 100));
        copies.record_stamp(50);
        assert!(!copies.is_lost(50), "still the same copy");
        copies.observe(copies.last_observation(), observation(7, 2, 100));
        assert!(copies.is_lost(50));
        assert!(!copies.is_lost(51), "nobody was given this one");
        copies.record_stamp(60);
        assert!(!copies.is_lost(60), "given in this copy");
        let other =
            copies.classify_position_error("read", 50, Error::permanent("not the server's"));
        assert_eq!(other.kind(), ErrorKind::Permanent);
    }
}
