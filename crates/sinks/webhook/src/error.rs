//! Maps HTTP statuses and transport failures to error kinds.
//!
//! Invariant: a fault of the event itself is permanent. A fault of the endpoint, such as its
//! credentials, route or load, is transient, so an outage parks no event. No message holds the URL
//! or the response's body.

use std::error::Error as StdError;
use std::io;
use std::time::{Duration, UNIX_EPOCH};

use http::StatusCode;
use http::header::{HeaderMap, RETRY_AFTER};
use postrider_core::{Error, ErrorKind, Timestamp};
use postrider_transport::{describe_network_error, find_code, find_trust_error, list_causes};

use crate::codes;
use crate::resolve::ResolveError;

/// The backoff after status 410 with `standard_backoff`. It is the longest wait that the relay
/// accepts.
const GONE_WAIT: Duration = Duration::from_secs(3_600);

/// Why a request got no answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("open a connection")]
    Connect(#[source] Box<dyn StdError + Send + Sync>),
    #[error("send the request")]
    Send(#[source] hyper::Error),
    #[error("the request timed out")]
    Timeout,
}

/// Returns the error for an answer that is not 2xx.
pub(crate) fn status_error(
    status: StatusCode,
    headers: &HeaderMap,
    now: Timestamp,
    standard_backoff: bool,
) -> Error {
    let retry_after = || retry_after(headers, now);
    let (kind, meaning) = match status.as_u16() {
        300..=399 => (ErrorKind::Transient, "a redirect, which is not followed"),
        400 | 406 | 412 | 414 | 415 | 422 | 451 => {
            (ErrorKind::Permanent, "the receiver refuses the event")
        }
        401 | 403 | 407 => (ErrorKind::Transient, "the credentials are refused"),
        404 | 405 | 410 => (ErrorKind::Transient, "no endpoint accepts events at this url"),
        408 | 425 => (ErrorKind::Transient, "the receiver asks for a retry"),
        409 | 421 | 423 => (ErrorKind::Transient, "the receiver cannot accept the event now"),
        413 => (ErrorKind::Permanent, "the event is too large for the receiver"),
        429 => (
            ErrorKind::Throttled { retry_after: retry_after() },
            "the receiver is rate limiting requests",
        ),
        431 => (ErrorKind::Permanent, "the event's headers are too large for the receiver"),
        // Other 4xx statuses, such as 402, 424 or a proxy's own codes, don't blame the event.
        _ if status.is_client_error() => (ErrorKind::Transient, "the endpoint refuses requests"),
        503 => match retry_after() {
            None => (ErrorKind::Transient, "the receiver is unavailable"),
            wait => (ErrorKind::Throttled { retry_after: wait }, "the receiver is unavailable"),
        },
        _ => (ErrorKind::Transient, "the receiver failed"),
    };
    let kind = match (status.as_u16(), retry_after()) {
        _ if !standard_backoff || kind != ErrorKind::Transient => kind,
        (410, None) => ErrorKind::Throttled { retry_after: Some(GONE_WAIT) },
        (502 | 504, retry_after) | (_, retry_after @ Some(_)) => {
            ErrorKind::Throttled { retry_after }
        }
        (_, None) => kind,
    };
    let code = match status.as_u16() {
        300..=399 => Some(codes::WEBHOOK_REDIRECT),
        401 | 403 | 407 => Some(codes::WEBHOOK_CREDENTIALS),
        404 | 405 | 410 => Some(codes::WEBHOOK_PATH),
        413 | 414 | 431 => Some(codes::WEBHOOK_SIZE),
        // These statuses only ask for a later retry, so the operator has nothing to correct.
        408 | 425 | 429 => None,
        400..=499 => Some(codes::WEBHOOK_REFUSED),
        _ => Some(codes::WEBHOOK_SERVER),
    };
    let is_misdirected = matches!(status.as_u16(), 300..=399 | 404 | 405 | 410);
    Error::new(kind, format!("webhook answered {}: {meaning}", status.as_u16()))
        .with_remedy(if is_misdirected { "check the url" } else { "" })
        .with_code(code)
        .blaming_event(matches!(status.as_u16(), 409 | 500))
}

/// Parses `Retry-After`, which holds seconds or a date (RFC 9110, 10.2.3).
fn retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        // A number that overflows a `u64` means "forever". The relay limits the wait itself.
        return Some(Duration::from_secs(text.parse().unwrap_or(u64::MAX)));
    }
    let date = httpdate::parse_http_date(text).ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(Timestamp::default().plus(date).since(now))
}

/// Returns the error for a request that got no answer.
pub(crate) fn transport_error(error: Failure) -> Error {
    if let Some(untrusted) = find_trust_error("webhook got no answer", "ca_file", &error) {
        return untrusted;
    }
    let is_connect = matches!(error, Failure::Connect(_));
    let is_timeout = matches!(error, Failure::Timeout)
        || list_causes(&error)
            .filter_map(|layer| layer.downcast_ref::<io::Error>())
            .any(|cause| cause.kind() == io::ErrorKind::TimedOut);
    let meaning = match (find::<ResolveError>(&error), find::<io::Error>(&error)) {
        (Some(ResolveError::Lookup(_) | ResolveError::Empty), _) => {
            "the host name cannot be resolved"
        }
        (Some(ResolveError::Refused(_)), _) => {
            return Error::transient("webhook got no answer: the host has only private addresses")
                .with_remedy("set allow_private = true to allow them")
                .with_source(error);
        }
        _ if is_timeout && is_connect => "connecting took too long",
        _ if is_timeout => "there was no answer in time",
        (None, Some(cause)) => match describe_network_error(cause) {
            Some(text) => text,
            None if is_connect => "the TLS handshake failed",
            None => "the connection failed",
        },
        (None, None) => "the connection was closed before an answer came",
    };
    let code = match find(&error) {
        Some(ResolveError::Lookup(_) | ResolveError::Empty) => Some(codes::NET_NAME),
        _ if is_timeout && !is_connect => Some(codes::WEBHOOK_TIMEOUT),
        _ => find_code(&error).or(is_timeout.then_some(codes::NET_CONNECT)),
    };
    // The outcome is unknown, so the event is not confirmed and will be sent again.
    Error::transient(format!("webhook got no answer: {meaning}")).with_code(code).with_source(error)
}

/// Returns the error for a failed lookup of the host in `Sink::check`. A private address is a
/// permanent error, because only a change of the configuration helps.
pub(crate) fn resolve_error(error: ResolveError) -> Error {
    match error {
        ResolveError::Refused(address) => {
            Error::permanent(format!("the webhook's host resolves to {address}, a private address"))
                .with_remedy("set allow_private = true to allow it")
        }
        ResolveError::Lookup(_) | ResolveError::Empty => {
            Error::transient("resolve the webhook's host")
                .with_code(codes::NET_NAME)
                .with_source(error)
        }
    }
}

/// Returns the innermost cause of type `T`. Outer layers may have the same type, but only wrap it.
fn find<'a, T: StdError + 'static>(error: &'a (dyn StdError + 'static)) -> Option<&'a T> {
    list_causes(error).filter_map(|layer| layer.downcast_ref()).last()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(status: u16, retry_after: Option<&str>) -> ErrorKind {
        let mut headers = HeaderMap::new();
        if let Some(text) = retry_after {
            headers.insert(RETRY_AFTER, text.parse().expect("a header value"));
        }
        let now = Timestamp::from_millis(784_111_770_000); // Sun, 06 Nov 1994 08:49:30 GMT
        status_error(StatusCode::from_u16(status).expect("valid"), &headers, now, false).kind()
    }

    #[test]
    fn every_row_of_the_table() {
        for status in [301, 302, 304, 307, 308, 402, 410, 411, 417, 424, 426, 428, 495, 499] {
            assert_eq!(answer(status, None), ErrorKind::Transient, "{status}");
        }
        for status in [400, 406, 412, 413, 414, 415, 422, 431, 451] {
            assert_eq!(answer(status, None), ErrorKind::Permanent, "{status}");
        }
        for status in [401, 403, 404, 405, 407, 408, 409, 421, 423, 425] {
            assert_eq!(answer(status, None), ErrorKind::Transient, "{status}");
        }
        for status in [500, 501, 502, 503, 504, 507, 599] {
            assert_eq!(answer(status, None), ErrorKind::Transient, "{status}");
        }
        assert_eq!(answer(429, None), ErrorKind::Throttled { retry_after: None });
    }

    #[test]
    fn retry_after_is_read_as_seconds_and_as_a_date() {
        let wait =
            |seconds| ErrorKind::Throttled { retry_after: Some(Duration::from_secs(seconds)) };
        assert_eq!(answer(429, Some("120")), wait(120));
        assert_eq!(answer(503, Some(" 7 ")), wait(7));
        assert_eq!(answer(503, Some("Sun, 06 Nov 1994 08:49:37 GMT")), wait(7));
        assert_eq!(answer(429, Some("Sunday, 06-Nov-94 08:49:37 GMT")), wait(7));
        assert_eq!(answer(429, Some("Sun, 06 Nov 1994 08:00:00 GMT")), wait(0));
        assert_eq!(answer(429, Some("99999999999999999999999")), wait(u64::MAX));
        for nonsense in ["", "-1", "soon", "1.5"] {
            assert_eq!(answer(429, Some(nonsense)), ErrorKind::Throttled { retry_after: None });
            assert_eq!(answer(503, Some(nonsense)), ErrorKind::Transient);
        }
    }
}
