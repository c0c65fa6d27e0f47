//! Describes a wait that a sink asked for, such as HTTP's `Retry-After`.
//!
//! Invariant: the end time that is shown is limited to `MAX_RETRY_AFTER`, like the wait itself.

use std::time::Duration;

use postrider_core::{Error, ErrorKind, MAX_RETRY_AFTER, Timestamp, format_duration};

/// Only waits of at least this length are reported. Shorter waits are ordinary rate limiting, and
/// are over before a person could react.
const REPORTED_FROM: Duration = Duration::from_secs(5);

/// If the error asks for a long wait, returns the error's text together with the time at which the
/// wait ends.
pub(crate) fn describe_pause(error: &Error, now: Timestamp) -> Option<String> {
    let ErrorKind::Throttled { retry_after } = error.kind() else { return None };
    let asked = retry_after.filter(|asked| *asked >= REPORTED_FROM)?;
    let wait = asked.min(MAX_RETRY_AFTER);
    let end = now.plus(wait).as_millis() / 1_000;
    Some(format!(
        "{}; paused for {}, until {:02}:{:02}:{:02} UTC (the sink asked for {}; a pause lasts \
         at most one hour)",
        error.chain(),
        format_duration(wait),
        end / 3_600 % 24,
        end / 60 % 60,
        end % 60,
        format_duration(asked)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_described_with_its_limited_end() {
        let retry_after = Some(Duration::from_secs(86_400));
        let error = Error::new(ErrorKind::Throttled { retry_after }, "busy");
        // 23:30:05 on the second day.
        let text = describe_pause(&error, Timestamp::from_millis(171_005_000));
        let expected = "busy; paused for 1h 0m, until 00:30:05 UTC (the sink asked for 1d 0h; \
             a pause lasts at most one hour)";
        assert_eq!(text.as_deref(), Some(expected));
    }
}
