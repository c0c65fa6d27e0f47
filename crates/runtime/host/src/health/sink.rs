//! The condition of one sink, on this relay and the others of its group.

use std::collections::BTreeMap;

use postrider_core::{ConsumerName, Step};
use postrider_relay::{Fault, SinkSnapshot, SinkState};
use serde::{Deserialize, Serialize};

use super::reach::is_unchecked;
use crate::running::RunningRelay;

/// What a sink is doing, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SinkCondition {
    /// It is stopped until an operator acts.
    Halted,
    /// The whole destination fails, or cannot be reached.
    Outage,
    /// Its events or its checkpoints have not moved for a while.
    Stalled,
    /// The relay has not tried it yet.
    Starting,
    /// Its events are being confirmed or parked, or there are none.
    Flowing,
}

impl SinkCondition {
    /// Returns the word in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Halted => "halted",
            Self::Outage => "outage",
            Self::Stalled => "stalled",
            Self::Starting => "starting",
            Self::Flowing => "flowing",
        }
    }

    /// Returns the condition in which a fault leaves its sink.
    pub(super) fn of(fault: &Fault, sinks: &[SinkSnapshot]) -> Self {
        let sink = sinks.iter().find(|sink| Some(&sink.name) == fault.sink.as_ref());
        match sink.map(|sink| (&sink.state, sink.outstanding)) {
            Some((SinkState::Halted { .. }, _)) => Self::Halted,
            Some((SinkState::Outage { .. }, _)) => Self::Outage,
            _ if is_unchecked(fault) => Self::Starting,
            Some((_, 0)) if fault.is_of_sink => Self::Outage,
            _ => Self::Stalled,
        }
    }

    /// Returns a sink's worst condition on any relay.
    pub fn judge(running: &RunningRelay, name: &ConsumerName) -> Self {
        let sinks = running.status.snapshot().sinks;
        let faults = running.status.list_faults();
        let own = faults.iter().filter(|fault| fault.sink.as_ref() == Some(name));
        let peers = running.peers.borrow();
        let others = peers.iter().flat_map(|peer| &peer.faults);
        let others = others.filter(|(reason, _)| reason.sink.as_ref() == Some(name));
        let all = own.map(|fault| Self::of(fault, &sinks)).chain(others.map(|one| one.1));
        // Without its database, no sink gets events.
        let is_cut_off = faults.iter().any(|fault| {
            fault.sink.is_none() && fault.cause.is_some_and(|code| code.step == Step::Connect)
        });
        let worst = all.chain(is_cut_off.then_some(Self::Stalled)).min();
        let is_known = sinks.iter().any(|sink| sink.name == *name);
        worst.unwrap_or(if is_known { Self::Flowing } else { Self::Starting })
    }
}

/// One relay's attempts of the last minute at one sink.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct RecentAttempts {
    /// All attempts.
    pub all: u64,
    /// Those that failed.
    pub failed: u64,
    /// Whether events fail or pile up behind parked keys, and none was confirmed since.
    pub is_blocked: bool,
}

impl RecentAttempts {
    /// Returns whether most attempts failed, or nothing gets through.
    pub fn is_failing(self) -> bool {
        self.is_blocked || self.failed > self.all / 2
    }

    /// Returns each sink's attempts: those of this relay, unless they fail only on another one.
    pub fn list(running: &RunningRelay) -> BTreeMap<ConsumerName, Self> {
        let mut all = Self::list_own(running);
        for (sink, other) in running.peers.borrow().iter().flat_map(|peer| &peer.attempts) {
            if !all.get(sink).is_some_and(|own| own.is_failing()) {
                all.insert(sink.clone(), *other);
            }
        }
        all
    }

    pub(super) fn list_own(running: &RunningRelay) -> BTreeMap<ConsumerName, Self> {
        let snapshot = running.status.snapshot();
        // A relay without partitions makes no attempts, so its last ones say nothing about a sink.
        if snapshot.partitions.is_empty() {
            return BTreeMap::new();
        }
        let rows = &running.progress.borrow().rows;
        let attempts = snapshot.sinks.into_iter().map(|sink| {
            let counts = running.status.count_attempts(&sink.name);
            let has_letters = rows.iter().any(|row| row.consumer == sink.name && row.parked > 0);
            let is_blocked = counts.is_blocked && (has_letters || sink.outstanding > 0);
            (sink.name, Self { all: counts.recent, failed: counts.recent_failures, is_blocked })
        });
        attempts.collect()
    }
}
