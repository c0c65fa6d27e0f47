//! The failed attempts of a lane's first event.

use std::time::Duration;

use postrider_core::{Code, Error, ErrorKind};

/// The receiver's quota counts as the cause of an event's failures for at most this many attempts.
/// Once the sink is slowed down, the receiver refuses about one call in ten, so an event that fails
/// more often has its own problem.
const QUOTA_ATTEMPTS: u32 = 8;
/// How long an event that the receiver refuses for its quota may keep the checkpoint from moving,
/// if the receiver asks for long waits.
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

/// The failures of a lane's first event.
#[derive(Debug, Default)]
pub(crate) struct LaneAttempts {
    /// The number of failures. It leaves out retries that came before the end of a backoff, such as
    /// test calls during an outage. Each failure in this number lengthens the backoff.
    pub(crate) all: u32,
    /// The number of failures that count towards `max_attempts`: permanent errors, and transient
    /// errors while the sink confirmed other events.
    pub(crate) counted: u32,
    /// How many events the sink had confirmed at this event's last failure that counted towards
    /// `max_attempts`.
    pub(crate) successes_seen: u64,
    /// When that failure was.
    pub(crate) counted_at: Duration,
    /// How many events the sink had confirmed when this event first failed. `None` if that failure
    /// is no sign of an outage, for example because other events of the same call succeeded.
    pub(crate) successes_before: Option<u64>,
    /// Whether the sink said for how long to wait.
    pub(crate) is_wait_requested: bool,
    /// Whether the event last failed because of a quota that all of the sink's events share.
    pub(crate) is_over_quota: bool,
    /// How many events the sink had confirmed when this event was first sent, plus the earlier
    /// events of its key that the same call confirmed.
    pub(crate) successes_at_send: u64,
    pub(crate) blame: Blame,
    pub(crate) first_failed_at: Duration,
    /// When the event last failed.
    pub(crate) failed_at: Duration,
    /// When the event's backoff ends.
    pub(crate) retry_at: Duration,
    /// The text of the last error, for the reason of a dead letter.
    pub(crate) reason: String,
    pub(crate) code: Option<&'static Code>,
    /// Whether a log line has reported that the event keeps failing.
    pub(crate) is_reported: bool,
}

impl LaneAttempts {
    /// Keeps the details of the event's latest error. It does not count the failure as an attempt.
    pub(crate) fn record_error(&mut self, error: &Error, now: Duration) {
        self.is_wait_requested =
            matches!(error.kind(), ErrorKind::Throttled { retry_after: Some(_) });
        self.is_over_quota = error.is_over_quota();
        self.reason = error.chain();
        self.code = error.code();
        self.failed_at = now;
    }

    /// Returns whether the receiver's quota explains the event's failures. Such an event is not
    /// stored as a dead letter to make room for other events, because the receiver would refuse the
    /// next events just as often.
    pub(crate) fn is_excused(&self) -> bool {
        self.is_over_quota
            && self.all <= QUOTA_ATTEMPTS
            && self.retry_at < self.first_failed_at + QUOTA_WAIT
    }
}
