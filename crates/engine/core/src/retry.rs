//! Decides, in a pure function, what follows a failed attempt to deliver an event.
//!
//! Invariant: the same arguments give the same reaction. The caller passes the random jitter as a
//! number.

use std::time::Duration;

use crate::ErrorKind;

/// What happens to an event that can't be delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnFailure {
    /// The event becomes a dead letter, and later events of its key wait behind it.
    #[default]
    Park,
    /// The event becomes a dead letter, and later events of its key are delivered.
    Skip,
    /// The sink stops and reports the error.
    Halt,
}

/// The number of an event's failed attempt, from 1. Failures during an outage of the sink do not
/// count towards `max_attempts`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attempt(pub u32);

/// A random factor from 0 to 1 that spreads retries out.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Jitter(f64);

impl Jitter {
    /// No jitter: always the longest wait.
    pub const NONE: Self = Self(1.0);

    /// Wraps a random number, clamped to [0, 1].
    pub fn new(fraction: f64) -> Self {
        Self(if fraction.is_finite() { fraction.clamp(0.0, 1.0) } else { 1.0 })
    }
}

/// How the relay retries an event, and what it does when it gives up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetryPolicy {
    /// The upper bound of the first wait.
    pub base_delay: Duration,
    /// The upper bound of every wait, unless the server asks for more.
    pub max_delay: Duration,
    /// The number of attempts after which a transient failure is treated as permanent.
    pub max_attempts: u32,
    /// What happens to an event that can't be delivered.
    pub on_failure: OnFailure,
}

impl Default for RetryPolicy {
    /// Waits from 100 ms up to 30 s, and parks the event after 12 attempts. That takes about two
    /// minutes if the sink accepts other events.
    fn default() -> Self {
        Self {
            base_delay: Duration::from_millis(100),
            max_delay: Duration::from_secs(30),
            max_attempts: 12,
            on_failure: OnFailure::Park,
        }
    }
}

impl RetryPolicy {
    /// Sets the upper bound of the first wait.
    #[must_use]
    pub fn base_delay(self, base_delay: Duration) -> Self {
        Self { base_delay, ..self }
    }

    /// Sets the upper bound of every wait.
    #[must_use]
    pub fn max_delay(self, max_delay: Duration) -> Self {
        Self { max_delay, ..self }
    }

    /// Sets after how many attempts a transient failure counts as permanent.
    #[must_use]
    pub fn max_attempts(self, max_attempts: u32) -> Self {
        Self { max_attempts, ..self }
    }

    /// Sets what happens to an event that can't be delivered.
    #[must_use]
    pub fn on_failure(self, on_failure: OnFailure) -> Self {
        Self { on_failure, ..self }
    }
}

/// The longest wait that a server can request. A wrong header must not stall a key for days.
pub const MAX_RETRY_AFTER: Duration = Duration::from_secs(3_600);

/// What the relay does after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reaction {
    /// Send the event again after this wait.
    RetryAfter(Duration),
    /// Store the event as a dead letter. Later events of its key wait behind it.
    Park,
    /// Store the event as a dead letter. Later events of its key are delivered.
    Skip,
    /// Stop this sink with the error.
    Halt,
    /// Stop working on the partition, because another relay has taken it over.
    StepDown,
}

/// Decides what follows a failure of `kind` at the event's `attempt`-th attempt.
///
/// Waits are exponential with full jitter: uniform in [0, min(`max_delay`, `base_delay` × 2ⁿ⁻¹)]
/// (the scheme of "Exponential Backoff and Jitter", AWS Architecture Blog, 2015). A wait that the
/// server requested is added to this, up to [`MAX_RETRY_AFTER`].
pub fn react(kind: ErrorKind, attempt: Attempt, policy: &RetryPolicy, jitter: Jitter) -> Reaction {
    let give_up = match policy.on_failure {
        OnFailure::Park => Reaction::Park,
        OnFailure::Skip => Reaction::Skip,
        OnFailure::Halt => Reaction::Halt,
    };
    match kind {
        ErrorKind::Transient if attempt.0 >= policy.max_attempts => give_up,
        ErrorKind::Transient => Reaction::RetryAfter(compute_backoff(attempt, policy, jitter)),
        ErrorKind::Throttled { retry_after } => {
            let requested = retry_after.unwrap_or_default().min(MAX_RETRY_AFTER);
            Reaction::RetryAfter(requested + compute_backoff(attempt, policy, jitter))
        }
        ErrorKind::Permanent | ErrorKind::Unsupported => give_up,
        ErrorKind::Fenced => Reaction::StepDown,
        ErrorKind::Corrupt => Reaction::Halt,
    }
}

fn compute_backoff(attempt: Attempt, policy: &RetryPolicy, jitter: Jitter) -> Duration {
    let doublings = attempt.0.saturating_sub(1).min(31);
    let ceiling = policy.base_delay.saturating_mul(1 << doublings).min(policy.max_delay);
    ceiling.mul_f64(jitter.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn policy(on_failure: OnFailure) -> RetryPolicy {
        RetryPolicy { on_failure, ..RetryPolicy::default() }
    }

    #[test]
    fn every_kind_has_its_reaction() {
        let park = policy(OnFailure::Park);
        let at = |kind, attempt| react(kind, Attempt(attempt), &park, Jitter::NONE);
        assert_eq!(at(ErrorKind::Transient, 1), Reaction::RetryAfter(Duration::from_millis(100)));
        assert_eq!(at(ErrorKind::Transient, 4), Reaction::RetryAfter(Duration::from_millis(800)));
        assert_eq!(at(ErrorKind::Transient, 12), Reaction::Park);
        assert_eq!(at(ErrorKind::Permanent, 1), Reaction::Park);
        assert_eq!(at(ErrorKind::Unsupported, 1), Reaction::Park);
        assert_eq!(at(ErrorKind::Fenced, 1), Reaction::StepDown);
        assert_eq!(at(ErrorKind::Corrupt, 1), Reaction::Halt);
        for (on_failure, reaction) in
            [(OnFailure::Skip, Reaction::Skip), (OnFailure::Halt, Reaction::Halt)]
        {
            let given_up =
                react(ErrorKind::Permanent, Attempt(1), &policy(on_failure), Jitter::NONE);
            assert_eq!(given_up, reaction);
        }
    }

    #[test]
    fn throttling_honours_the_server_and_never_gives_up() {
        let park = policy(OnFailure::Park);
        let named = ErrorKind::Throttled { retry_after: Some(Duration::from_secs(7)) };
        assert_eq!(
            react(named, Attempt(100), &park, Jitter::new(0.0)),
            Reaction::RetryAfter(Duration::from_secs(7))
        );
        let absurd = ErrorKind::Throttled { retry_after: Some(Duration::MAX) };
        assert_eq!(
            react(absurd, Attempt(1), &park, Jitter::new(0.0)),
            Reaction::RetryAfter(MAX_RETRY_AFTER)
        );
    }

    proptest! {
        #[test]
        fn waits_stay_within_their_bounds(attempt: u32, jitter: f64) {
            let policy = RetryPolicy { max_attempts: u32::MAX, ..RetryPolicy::default() };
            let jitter = Jitter::new(jitter);
            match react(ErrorKind::Transient, Attempt(attempt), &policy, jitter) {
                Reaction::RetryAfter(wait) => prop_assert!(wait <= policy.max_delay),
                Reaction::Park => prop_assert_eq!(attempt, u32::MAX),
                other => prop_assert!(false, "{:?}", other),
            }
        }
    }
}
