//! W3C trace context: the two headers that travel with an event.
//!
//! Invariant: a `traceparent` that does not have the W3C form is never passed on.

use crate::{Error, Result};

/// The name of the header that carries the caller's span (<https://www.w3.org/TR/trace-context/>).
pub const TRACEPARENT: &str = "traceparent";
/// The name of the header that carries vendor-specific trace data.
pub const TRACESTATE: &str = "tracestate";

/// The caller's span, to be continued by whoever receives the event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceContext {
    /// The value of the `traceparent` header: `00-<32 hex>-<16 hex>-<2 hex>`.
    pub traceparent: String,
    /// The value of the `tracestate` header, which holds vendor-specific trace data.
    pub tracestate: Option<String>,
}

impl TraceContext {
    /// Creates a context from a `traceparent` in W3C format.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](crate::ErrorKind::Permanent) if `traceparent` has another format.
    pub fn new(traceparent: impl Into<String>, tracestate: Option<String>) -> Result<Self> {
        let traceparent = traceparent.into();
        let mut parts = traceparent.split('-');
        let mut part = |len: usize| {
            parts.next().is_some_and(|part| {
                part.len() == len
                    && part.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
            })
        };
        let well_formed = part(2) && part(32) && part(16) && part(2);
        if !well_formed {
            return Err(Error::permanent(
                "traceparent is not in the W3C format 00-<32 hex>-<16 hex>-<2 hex>",
            ));
        }
        Ok(Self { traceparent, tracestate })
    }
}
