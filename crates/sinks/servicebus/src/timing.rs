//! Reads a message's scheduled enqueue time and time to live from the headers of its event.
//!
//! Invariant: only a header that the configuration names has an effect. A scheduled event is
//! overtaken by later events of its key, and when a message expires, all messages of its session
//! do. So an application must not cause either just by writing a header.

use std::time::Duration;

use postrider_core::{Error, Headers, Result};
use postrider_encoding::parse_rfc3339;
use postrider_settings::units::{DAY, parse_duration};

/// The longest time to live. AMQP counts it in milliseconds, in 32 bits.
const MAX_TIME_TO_LIVE: Duration = Duration::from_millis(49 * DAY);

/// The names of the event headers that hold the scheduled enqueue time and the time to live.
#[derive(Debug, Clone, Default)]
pub(crate) struct TimingHeaders {
    pub(crate) scheduled_time: Option<String>,
    pub(crate) time_to_live: Option<String>,
}

impl TimingHeaders {
    /// Returns the scheduled enqueue time in milliseconds since 1970, if the event has one.
    pub(crate) fn read_scheduled_ms(&self, headers: &Headers) -> Result<Option<i64>> {
        let expected = "a time with an offset, such as 2030-01-02T15:04:05Z";
        read_header(headers, self.scheduled_time.as_deref(), expected, |text| {
            parse_rfc3339(text).ok()?.as_millis().try_into().ok()
        })
    }

    /// Returns the time to live in milliseconds, if the event has one.
    pub(crate) fn read_time_to_live_ms(&self, headers: &Headers) -> Result<Option<u32>> {
        let expected = "a time to live from 1ms to 49d, such as 90s";
        read_header(headers, self.time_to_live.as_deref(), expected, |text| {
            let time = parse_duration(text).ok()?;
            let is_valid = !time.is_zero() && time <= MAX_TIME_TO_LIVE;
            if is_valid { time.as_millis().try_into().ok() } else { None }
        })
    }
}

/// Parses a header. The error omits the value, because headers stay out of logs.
fn read_header<T>(
    headers: &Headers,
    name: Option<&str>,
    expected: &str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<Option<T>> {
    let Some((name, text)) = name.and_then(|name| Some((name, headers.get(name)?))) else {
        return Ok(None);
    };
    parse(text).map(Some).ok_or_else(|| {
        Error::permanent(format!("the header {name} is not {expected}"))
            .with_remedy("fix the application that writes it, and skip this event")
    })
}
