//! The headers that travel beside a message's body.
//!
//! Invariant: the trace context is sent once, and only if it is valid.

use std::borrow::Cow;

use postrider_core::{Event, Result, TRACEPARENT, TRACESTATE};

use crate::http::{CLOUD_EVENTS_PREFIX, encode_header_value};
use crate::message::Message;

/// Returns the event's trace context as headers: none, `traceparent`, or that and `tracestate`.
pub fn trace_headers(event: &Event) -> impl Iterator<Item = (&'static str, String)> {
    event.trace().into_iter().flat_map(|trace| {
        let state = trace.tracestate.map(|state| (TRACESTATE, state));
        std::iter::once((TRACEPARENT, trace.traceparent)).chain(state)
    })
}

/// Returns the event's headers without the trace context.
pub fn custom_headers(event: &Event) -> impl Iterator<Item = (&str, &str)> {
    event.headers().iter().filter(|(name, _)| {
        !name.eq_ignore_ascii_case(TRACEPARENT) && !name.eq_ignore_ascii_case(TRACESTATE)
    })
}

/// Returns the name under which an event's header is sent beside those of the sink and the broker.
///
/// A name that starts with `postrider-`, or matches one of `reserved`, gets the prefix
/// `postrider-header-`. Case is ignored, and a trailing `*` in `reserved` matches any rest.
pub fn escape_header_name<'a>(name: &'a str, reserved: &[&str]) -> Cow<'a, str> {
    let matches = |pattern| matches_pattern(name, pattern);
    if matches("postrider-*") || reserved.iter().copied().any(matches) {
        return format!("postrider-header-{name}").into();
    }
    name.into()
}

pub(crate) fn matches_pattern(name: &str, pattern: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => name.get(..prefix.len()).is_some_and(|it| it.eq_ignore_ascii_case(prefix)),
        None => name.eq_ignore_ascii_case(pattern),
    }
}

/// Passes the name and value of each header that describes an event over HTTP or NATS to `insert`.
/// Values are percent-encoded, except the content type and the trace context.
///
/// # Errors
/// The first error of `insert`.
pub fn write_http_headers(
    event: &Event,
    message: &Message,
    insert: &mut dyn FnMut(&str, &str) -> Result<()>,
) -> Result<()> {
    insert("content-type", &message.content_type)?;
    insert("postrider-topic", &encode_header_value(event.topic().as_str()))?;
    insert("postrider-key", &encode_header_value(event.key().as_str()))?;
    insert("postrider-type", &encode_header_value(event.event_type().as_str()))?;
    for (name, value) in &message.attributes {
        insert(&format!("{CLOUD_EVENTS_PREFIX}{name}"), &encode_header_value(value))?;
    }
    for (name, value) in trace_headers(event) {
        insert(name, &value)?;
    }
    for (name, value) in custom_headers(event) {
        insert(&format!("postrider-header-{name}"), &encode_header_value(value))?;
    }
    Ok(())
}
