//! The failed attempts of a lane's head, which is its first event.

use std::time::Duration;

use postrider_core::{Code, Error, ErrorKind};

/// An event's failures are put down to a quota for at most this many attempts. A quota refuses
/// about one call in ten, so an event that fails more often has its own problem.
const QUOTA_ATTEMPTS: u32 = 8;
/// How long an event that a quota refuses may keep the checkpoint from moving, if the receiver asks
/// for long waits.
const QUOTA_WAIT: Duration = Duration::from_secs(120);

/// How certain it is that an event fails because of its own problem, and not because the sink is
/// down.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Blame {
    #[default]
    Unknown,
    /// The sink confirmed other events at about the time of this event's first failure.
    Likely,
    /// The sink confirmed other events well after this event's first failure, and this event failed
    /// again.
    Certain,
}

/// Failures of a lane's head.
#[derive(Debug, Default)]
pub(crate) struct LaneAttempts {
    /// The number of failures, without retries before the end of a backoff, such as probes. Each
    /// failure lengthens the backoff.
    pub(crate) all: u32,
    /// The number of failures that count towards `max_attempts`: permanent errors, and transient
    /// errors while the sink confirmed other events.
    pub(crate) counted: u32,
    /// How many events the sink had confirmed at the head's last counted failure.
    pub(crate) successes_seen: u64,
    /// How many events the sink had confirmed when the head first failed. `None` if that failure
    /// says nothing about the sink; see `flow/circuit.rs`.
    pub(crate) successes_before: Option<u64>,
    /// Whether the sink said for how long to wait.
    pub(crate) is_wait_requested: bool,
    /// Whether the head last failed because of a quota that all of the sink's events share.
    pub(crate) is_over_quota: bool,
    /// How many events the sink had confirmed when the head was first sent, plus the earlier events
    /// of the head's key that the same call confirmed.
    pub(crate) successes_at_send: u64,
    pub(crate) blame: Blame,
    pub(crate) first_failed_at: Duration,
    /// When the head last failed.
    pub(crate) failed_at: Duration,
    /// When the head's backoff ends.
    pub(crate) retry_at: Duration,
    /// The text of the last error, for the reason of a dead letter.
    pub(crate) reason: String,
    pub(crate) code: Option<&'static Code>,
    /// Whether a log line has reported that the head keeps failing.
    pub(crate) is_reported: bool,
}

impl LaneAttempts {
    /// Keeps the details of the head's latest error. It does not count the failure as an attempt.
    pub(crate) fn record_error(&mut self, error: &Error, now: Duration) {
        self.is_wait_requested =
            matches!(error.kind(), ErrorKind::Throttled { retry_after: Some(_) });
        self.is_over_quota = error.is_over_quota();
        self.reason = error.chain();
        self.code = error.code();
        self.failed_at = now;
    }

    /// Returns whether a quota explains the head's failures. Such an event is not set aside as a
    /// dead letter, because the receiver would refuse the next events just as often.
    pub(crate) fn is_excused(&self) -> bool {
        self.is_over_quota
            && self.all <= QUOTA_ATTEMPTS
            && self.retry_at < self.first_failed_at + QUOTA_WAIT
    }
}
