//! The outage state that all partitions of a sink share.
//!
//! Invariant: partitions make their test calls (probes) to a failing sink in the order in which
//! they asked for a turn, and a success in any partition wakes all partitions.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_core::{RetryPolicy, lock};
use tokio_util::sync::CancellationToken;

/// A sink is down when no partition has had a confirmation for this long after a failure.
const DOWN_AFTER: Duration = Duration::from_secs(2);
/// The time between two probes, the calls that test a sink during an outage. It is short enough to
/// notice a recovered sink within two seconds.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// When a sink goes down, some calls still succeed for this long after the first one has failed.
pub(crate) const OUTAGE_ONSET: Duration = Duration::from_secs(1);

/// One sink's outage state. Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedOutage(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    outage: Option<Outage>,
    confirmed_at: Duration,
}

#[derive(Debug)]
struct Outage {
    down_at: Duration,
    next_probe_at: Duration,
    ended: CancellationToken,
}

impl SharedOutage {
    /// Records a failure that may be the start of an outage.
    pub(crate) fn record_failure(&self, now: Duration) {
        let down_at = now + DOWN_AFTER;
        let begin = || Outage { down_at, next_probe_at: down_at, ended: CancellationToken::new() };
        lock(&self.0).outage.get_or_insert_with(begin);
    }

    /// Ends the outage, if there is one.
    pub(crate) fn record_success(&self, now: Duration) {
        let mut state = lock(&self.0);
        state.confirmed_at = now;
        let outage = state.outage.take();
        drop(state);
        if let Some(outage) = outage {
            outage.ended.cancel();
        }
    }

    /// Returns when the sink last confirmed an event in any partition; zero if it never has.
    pub(crate) fn confirmed_at(&self) -> Duration {
        lock(&self.0).confirmed_at
    }

    /// Returns from when the sink counts as down, unless it confirms an event first.
    pub(crate) fn down_at(&self) -> Option<Duration> {
        lock(&self.0).outage.as_ref().map(|outage| outage.down_at)
    }

    /// While the sink is down, returns a token that is cancelled when it recovers.
    pub(crate) fn watch_end(&self, now: Duration) -> Option<CancellationToken> {
        let state = lock(&self.0);
        let outage = state.outage.as_ref().filter(|outage| now >= outage.down_at);
        outage.map(|outage| outage.ended.clone())
    }

    /// Reserves the next free time at which a partition may test the sink with one call. Returns
    /// `None` if the outage has ended.
    pub(crate) fn reserve_probe(&self, policy: &RetryPolicy, now: Duration) -> Option<Duration> {
        let mut guard = lock(&self.0);
        let outage = guard.outage.as_mut()?;
        let at = outage.next_probe_at.max(now);
        outage.next_probe_at = at + PROBE_EVERY.max(policy.base_delay / 2).min(policy.max_delay);
        Some(at)
    }
}
