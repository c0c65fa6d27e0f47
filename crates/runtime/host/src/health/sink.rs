//! The condition of one sink on one relay, as relays show it and post it for each other.

use postrider_relay::{Fault, SinkSnapshot, SinkState};
use serde::{Deserialize, Serialize};

use super::reach::is_unchecked;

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
    pub(crate) fn of(fault: &Fault, sinks: &[SinkSnapshot]) -> Self {
        let sink = sinks.iter().find(|sink| Some(&sink.name) == fault.sink.as_ref());
        match sink.map(|sink| (&sink.state, sink.outstanding)) {
            Some((SinkState::Halted { .. }, _)) => Self::Halted,
            Some((SinkState::Outage { .. }, _)) => Self::Outage,
            _ if is_unchecked(fault) => Self::Starting,
            Some((_, 0)) if fault.is_of_sink => Self::Outage,
            _ => Self::Stalled,
        }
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
}
