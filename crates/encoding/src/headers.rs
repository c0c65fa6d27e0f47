//! The headers that travel beside a message's body.
//!
//! What lives here: an event's trace and custom headers. What does not: each broker's names.
//! Invariant: the trace context is sent once, and only if it is valid.

use postrider_core::{Event, TRACEPARENT, TRACESTATE};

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
