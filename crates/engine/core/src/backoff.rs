//! Retries a call to a database or a source, and logs its failures.
//!
//! Invariant: an unchanged error is logged at most once a minute.

use std::borrow::Cow;
use std::time::Duration;

use crate::{Clock, ConsumerName, Error, ErrorKind, PartitionId, Result};

/// How soon an unchanged error is logged again. The time doubles with each log line, up to
/// `MAX_LOG_AGAIN_AFTER`.
const LOG_AGAIN_AFTER: Duration = Duration::from_secs(60);
const MAX_LOG_AGAIN_AFTER: Duration = Duration::from_secs(3_600);

/// Waits that double after each failure, up to a limit.
#[derive(Debug, Clone)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    max_requested: Duration,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff whose wait starts at `first` and doubles up to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, max_requested: Duration::ZERO, failures: 0 }
    }

    /// Creates a backoff whose wait is always `wait`.
    pub const fn fixed(wait: Duration) -> Self {
        Self::new(wait, wait)
    }

    /// Lets a `Throttled` error lengthen a wait to the time that the error asks for, up to
    /// `max_requested`.
    #[must_use]
    pub const fn max_requested(self, max_requested: Duration) -> Self {
        Self { max_requested, ..self }
    }

    /// Counts a failure and returns the wait before the next attempt.
    pub fn next_wait(&mut self, error: &Error) -> Duration {
        let mut wait = self.first.saturating_mul(1 << self.failures.min(31)).min(self.max);
        if let ErrorKind::Throttled { retry_after: Some(requested) } = error.kind() {
            wait = wait.max(requested.min(self.max_requested));
        }
        self.failures = self.failures.saturating_add(1);
        wait
    }

    /// Starts again at the first wait.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// A [`Backoff`] that logs "*action* failed; retrying" and "*action* works again".
#[derive(Debug)]
pub struct Retry {
    action: Cow<'static, str>,
    backoff: Backoff,
    partition: Option<PartitionId>,
    sink: Option<ConsumerName>,
    /// The text of the last error that was logged, when it was logged, and for how long it is not
    /// logged again.
    logged: Option<(String, Duration, Duration)>,
}

impl Retry {
    /// Creates a retry for `action`, which names the call in log lines, such as "reading the
    /// source".
    pub fn new(action: impl Into<Cow<'static, str>>, backoff: Backoff) -> Self {
        Self { action: action.into(), backoff, partition: None, sink: None, logged: None }
    }

    /// Adds the fields `partition` and `sink` to the log lines.
    #[must_use]
    pub fn for_sink(self, partition: &PartitionId, sink: &ConsumerName) -> Self {
        Self { partition: Some(partition.clone()), sink: Some(sink.clone()), ..self }
    }

    /// Repeats `call` until it succeeds. `before_wait` receives each retryable error, and can end
    /// the loop by returning an error.
    ///
    /// # Errors
    /// Returns the first error that is not [retryable](Error::is_retryable), or the error of
    /// `before_wait`.
    ///
    /// # Cancellation
    /// Cancel-safe if `call` is.
    pub async fn run<T, F: Future<Output = Result<T>>>(
        &mut self,
        clock: &dyn Clock,
        mut call: impl FnMut() -> F,
        mut before_wait: impl FnMut(&Error) -> Result<()>,
    ) -> Result<T> {
        loop {
            let error = match call().await {
                Err(error) if error.is_retryable() => error,
                done => return done,
            };
            before_wait(&error)?;
            clock.sleep(self.record_failure(&error, clock.elapsed())).await;
        }
    }

    /// Logs a failure of any kind, unless the same error was logged recently. Returns the wait
    /// before the next attempt. `now` is a monotonic time, such as [`Clock::elapsed`].
    pub fn record_failure(&mut self, error: &Error, now: Duration) -> Duration {
        let wait = self.backoff.next_wait(error);
        let text = error.chain();
        if self.should_log(&text, now) {
            tracing::warn!(
                event = "operation_failed",
                partition = self.partition.as_ref().map(display),
                sink = self.sink.as_ref().map(display),
                attempt = self.backoff.failures, retry_in = ?wait, error = text,
                code = error.code_id(),
                "{} failed; retrying", self.action
            );
        }
        wait
    }

    /// Resets the backoff, and logs the recovery if a failure was logged.
    pub fn record_success(&mut self) {
        self.backoff.reset();
        if self.logged.take().is_some() {
            tracing::info!(
                event = "operation_recovered",
                partition = self.partition.as_ref().map(display),
                sink = self.sink.as_ref().map(display),
                "{} works again",
                self.action
            );
        }
    }

    /// Returns whether to log `text` at `now`, and if so, counts it as logged.
    fn should_log(&mut self, text: &str, now: Duration) -> bool {
        let quiet = match self.logged.as_ref().filter(|(logged, ..)| logged == text) {
            Some((_, at, quiet)) if now.saturating_sub(*at) < *quiet => return false,
            Some((_, _, quiet)) => quiet.saturating_mul(2).min(MAX_LOG_AGAIN_AFTER),
            None => LOG_AGAIN_AFTER,
        };
        self.logged = Some((text.to_owned(), now, quiet));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));

    #[test]
    fn waits_double_up_to_the_limit_and_start_again_after_a_success() {
        let mut retry = Retry::new("reading", BACKOFF);
        let fail = |retry: &mut Retry| {
            retry.record_failure(&Error::transient("away"), Duration::ZERO).as_secs()
        };
        let waits: Vec<_> = (0..100).map(|_| fail(&mut retry)).collect();
        assert_eq!(waits[..3], [1, 2, 4]);
        assert_eq!(waits[3..], [5; 97]);
        retry.record_success();
        assert_eq!(fail(&mut retry), 1);
    }

    #[test]
    fn a_requested_wait_counts_up_to_its_own_limit() {
        for (limit, requested, expected) in [(0, 7, 1), (9, 7, 7), (9, 60, 9), (9, 0, 1)] {
            let retry_after = Some(Duration::from_secs(requested));
            let error = Error::new(ErrorKind::Throttled { retry_after }, "busy");
            let mut backoff = BACKOFF.max_requested(Duration::from_secs(limit));
            assert_eq!(backoff.next_wait(&error).as_secs(), expected);
        }
    }

    #[test]
    fn a_lasting_error_is_logged_ever_more_rarely() {
        let mut retry = Retry::new("reading", BACKOFF);
        let is_logged = |minute: &u64| retry.should_log("away", Duration::from_secs(minute * 60));
        let minutes: Vec<u64> = (0..200).filter(is_logged).collect();
        assert_eq!(minutes, [0, 1, 3, 7, 15, 31, 63, 123, 183]);
    }

    #[test]
    fn an_unchanged_error_is_logged_after_a_minute_and_a_new_one_at_once() {
        let mut retry = Retry::new("reading", BACKOFF);
        let at = Duration::from_secs;
        assert!(retry.should_log("nobody listens", at(1)));
        assert!(!retry.should_log("nobody listens", at(2)));
        assert!(!retry.should_log("nobody listens", at(60)));
        assert!(retry.should_log("nobody listens", at(61)));
        assert!(!retry.should_log("nobody listens", at(62)));
        assert!(retry.should_log("the server starts", at(63)));
        assert!(retry.should_log("nobody listens", at(64)));
    }

    #[test]
    fn a_recovery_is_logged_once_and_only_after_a_failure() {
        let mut retry = Retry::new("reading", BACKOFF);
        assert!(retry.logged.is_none());
        retry.record_failure(&Error::transient("nobody listens"), Duration::ZERO);
        assert!(retry.logged.is_some());
        retry.record_success();
        assert!(retry.logged.is_none());
        assert!(retry.should_log("nobody listens", Duration::ZERO), "a new one is news");
    }
}
