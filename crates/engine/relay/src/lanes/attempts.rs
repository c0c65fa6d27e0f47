//! What a lane remembers of the failures of its head.

use std::time::Duration;

use postrider_core::Code;

/// A quota refuses about one call in ten, so an event that fails more often has its own problem.
const QUOTA_ATTEMPTS: u32 = 8;
/// The longest that such an event may hold the checkpoint, if the receiver names long waits.
const QUOTA_WAIT: Duration = Duration::from_secs(120);

/// How sure it is that an event fails by itself, and not because the sink is down.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Blame {
    #[default]
    Unknown,
    /// The sink confirmed others at about the time of its first failure.
    Likely,
    /// The sink confirmed others well after its first failure, and it failed again.
    Certain,
}

/// Failures of a lane's head.
#[derive(Debug, Default)]
pub(crate) struct LaneAttempts {
    /// All failures except early retries such as probes. They lengthen the backoff.
    pub(crate) all: u32,
    /// Failures while the sink accepted other events. They use up the event's attempts.
    pub(crate) counted: u32,
    /// The sink's successes when the head last failed.
    pub(crate) successes_seen: u64,
    /// The sink's successes when it first failed, if that says something about the sink
    /// (`circuit.rs`).
    pub(crate) successes_before: Option<u64>,
    /// Whether the sink said for how long to wait.
    pub(crate) is_wait_requested: bool,
    /// Whether it last failed for a quota that all of the sink's events share.
    pub(crate) is_over_quota: bool,
    /// The sink's successes when the head was first sent, and those of its own key in that call.
    pub(crate) successes_at_send: u64,
    pub(crate) blame: Blame,
    pub(crate) first_failed_at: Duration,
    /// When the head last failed.
    pub(crate) failed_at: Duration,
    /// When its backoff ends.
    pub(crate) retry_at: Duration,
    /// The last error, as the reason of a dead letter.
    pub(crate) reason: String,
    pub(crate) code: Option<&'static Code>,
    /// Whether a log line has said that it keeps failing.
    pub(crate) is_reported: bool,
}

impl LaneAttempts {
    /// Returns whether the head has only had bad luck with a quota. Setting it aside would make
    /// room for events that the receiver refuses just as often.
    pub(crate) fn is_excused(&self) -> bool {
        self.is_over_quota
            && self.all <= QUOTA_ATTEMPTS
            && self.retry_at < self.first_failed_at + QUOTA_WAIT
    }
}
