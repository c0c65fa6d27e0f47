//! Converts the broker's answers and the client's failures into errors of the right kind.
//!
//! Invariant: an outage parks nothing. A fault of the event is permanent. A fault of one stream is
//! throttled, because the relay would park an event with a transient error while other streams go
//! on. A fault of the connection is transient, because then no event is confirmed.
//!
//! | the broker says | kind |
//! |---|---|
//! | larger than `max_payload` or the stream's `max_msg_size`; headers too large | permanent |
//! | the subject has no stream, the wrong stream, or a counter stream | as `unroutable` says |
//! | stream full, storage or account resources used up; sealed, busy | throttled |
//! | any other answer with the status 500 and above: no leader, offline | throttled |
//! | no acknowledgement, no permission | throttled |
//! | anything else: another answer, connection lost | transient |

use postrider_core::{Error, ErrorKind, Evidence, Unroutable};

use crate::codes;
use crate::connect::Connection;
use crate::jetstream::ApiError;

/// The lowest status for which JetStream blames the broker instead of the request, as in HTTP.
const SERVERS_FAULT: u64 = 500;

// Error codes from the NATS server's list, `errors.json`.
const ACCOUNT_RESOURCES_EXCEEDED: u64 = 10_002;
pub(crate) const INSUFFICIENT_RESOURCES: u64 = 10_023;
const MEMORY_RESOURCES_EXCEEDED: u64 = 10_028;
const NOT_ENABLED_FOR_ACCOUNT: u64 = 10_039;
const STORAGE_RESOURCES_EXCEEDED: u64 = 10_047;
pub(crate) const STREAM_MESSAGE_EXCEEDS_MAXIMUM: u64 = 10_054;
pub(crate) const STREAM_NOT_FOUND: u64 = 10_059;
pub(crate) const STREAM_NOT_MATCH: u64 = 10_060;
const NOT_ENABLED: u64 = 10_076;
const STREAM_STORE_FAILED: u64 = 10_077;
const STREAM_HEADER_EXCEEDS_MAXIMUM: u64 = 10_097;
const STREAM_SEALED: u64 = 10_109;
const NO_LIMITS: u64 = 10_120;
const STREAM_DUPLICATE_MESSAGE_CONFLICT: u64 = 10_158;
const STREAM_TOO_MANY_REQUESTS: u64 = 10_167;
const MESSAGE_INCR_MISSING: u64 = 10_169;
const MESSAGE_INCR_PAYLOAD: u64 = 10_170;
const MESSAGE_INCR_INVALID: u64 = 10_171;
const MESSAGE_COUNTER_BROKEN: u64 = 10_172;

// Parts of the server's `-ERR` texts, which have no numbers.
const PUBLISH_DENIED: &str = "Permissions Violation for Publish";
pub(crate) const SUBSCRIPTION_DENIED: &str = "Permissions Violation for Subscription";

/// Why a request to JetStream failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    /// Not sent: the message with its headers exceeds the server's `max_payload`.
    #[error("the message has {bytes} bytes, but the limit is {limit}")]
    TooLarge { bytes: usize, limit: usize },
    #[error("no responders")]
    NoResponders,
    /// The login may not call this part of the API. The string is the server's `-ERR` text.
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Refused(ApiError),
    #[error("the stream knows the event's id, but has not stored the event")]
    NotStored,
    #[error("the answer is malformed or too large")]
    Malformed,
    #[error("there was no answer in time")]
    TimedOut,
    #[error("the connection was lost")]
    Lost,
}

impl RequestError {
    /// Returns whether the stream does not exist, or no JetStream serves the login's account. A
    /// stream of another account or domain may still store the events.
    pub(crate) fn is_absence(&self) -> bool {
        match self {
            Self::Refused(answer) => {
                matches!(answer.code, STREAM_NOT_FOUND | NOT_ENABLED | NOT_ENABLED_FOR_ACCOUNT)
            }
            other => matches!(other, Self::NoResponders),
        }
    }
}

/// Returns the error for events whose stream cannot be inspected now; `action` names the request.
pub(crate) fn inspection_error(
    connection: &Connection,
    action: String,
    cause: RequestError,
) -> Error {
    match cause {
        RequestError::Lost => {
            let text = format!("{action}: the connection to NATS was lost");
            connection.add_server_error(Error::transient(text))
        }
        RequestError::TimedOut => {
            connection.retire_if_silent();
            let remedy = "if this lasts, check that the stream has a leader, and that the login \
                          may call JetStream's API";
            add_cause(Error::throttled(action).with_remedy(remedy), cause)
        }
        _ => add_cause(Error::throttled(action), cause),
    }
}

/// Returns the error for an event that exceeds its stream's `max_msg_size`. `limit` is that size in
/// bytes, if it is known.
pub(crate) fn stream_limit_error(error: RequestError, limit: Option<i32>) -> Error {
    let limit = limit.map(|bytes| format!(" of {bytes} bytes")).unwrap_or_default();
    let text = format!("the event is larger than the stream's max_msg_size{limit}");
    add_cause(Error::permanent(text), error).with_code(codes::NATS_SIZE)
}

/// Returns the error for an event that is larger than the server takes; the cause has the limit.
pub(crate) fn server_limit_error(error: RequestError) -> Error {
    Error::permanent("the event is larger than the server's max_payload")
        .with_code(codes::NATS_SIZE)
        .with_source(error)
}

/// Returns the error for an event for which no stream answers.
pub(crate) fn no_stream_error(subject: &str, how: Unroutable) -> Error {
    how.to_error(format!("no stream matches the subject {subject}, or its stream has no leader"))
        .with_remedy("if there is no such stream, create it")
        .with_code(codes::SINK_DESTINATION)
        .with_evidence(Evidence::new(503, "no responders"))
}

/// Returns the error for an event that a stream refused. The broker's text becomes the cause: it
/// holds names and limits, and nothing of the event.
pub(crate) fn answer_error(answer: &ApiError, how: Unroutable) -> Error {
    classify_answer(answer, how).with_evidence(answer.to_evidence()).with_source(answer.to_string())
}

fn classify_answer(answer: &ApiError, how: Unroutable) -> Error {
    let throttled = ErrorKind::Throttled { retry_after: None };
    let (kind, meaning) = match answer.code {
        STREAM_HEADER_EXCEEDS_MAXIMUM => {
            (ErrorKind::Permanent, "the event's headers are larger than the server allows")
        }
        STREAM_NOT_MATCH => {
            let text = "the subject belongs to a different stream than the one set in `stream`";
            return how.to_error(text);
        }
        MESSAGE_INCR_MISSING
        | MESSAGE_INCR_INVALID
        | MESSAGE_INCR_PAYLOAD
        | MESSAGE_COUNTER_BROKEN => {
            let text = "the subject belongs to a counter stream, which does not accept events";
            return how.to_error(text);
        }
        STREAM_STORE_FAILED
        | STORAGE_RESOURCES_EXCEEDED
        | MEMORY_RESOURCES_EXCEEDED
        | ACCOUNT_RESOURCES_EXCEEDED
        | INSUFFICIENT_RESOURCES
        | NO_LIMITS => {
            let error = Error::throttled("the stream or its storage is full");
            return error.with_code(codes::NATS_FULL);
        }
        STREAM_SEALED => (throttled, "the stream does not accept events now"),
        STREAM_DUPLICATE_MESSAGE_CONFLICT => {
            (throttled, "the stream is still storing an earlier attempt of this event")
        }
        STREAM_TOO_MANY_REQUESTS => (throttled, "the stream has too many requests"),
        // In the server's list of errors, these statuses are faults of a stream, an account or a
        // cluster, and never of the event: no leader, offline, JetStream turned off.
        _ if answer.status >= SERVERS_FAULT => (throttled, "the stream does not accept events now"),
        _ => (ErrorKind::Transient, "the stream did not accept the event"),
    };
    Error::new(kind, meaning)
}

/// Adds the text of the server's `-ERR`, which has no number, as the cause.
pub(crate) fn attach_server_error(error: Error, text: String) -> Error {
    let causes =
        [(PUBLISH_DENIED, codes::NATS_PUBLISH_RIGHT), (SUBSCRIPTION_DENIED, codes::SINK_RIGHTS)];
    let code = causes.into_iter().find_map(|(part, code)| text.contains(part).then_some(code));
    error.with_code(code).with_evidence(Evidence::new("-ERR", &text)).with_source(text)
}

/// Returns the subject to which an `-ERR` forbids publishing.
pub(crate) fn parse_denied_subject(text: &str) -> Option<&str> {
    text.strip_prefix(PUBLISH_DENIED)?.split('"').nth(1)
}

/// Adds the cause to an error, and the server's answer in that cause as evidence.
pub(crate) fn add_cause(error: Error, cause: RequestError) -> Error {
    match &cause {
        RequestError::Refused(answer) => error.with_evidence(answer.to_evidence()),
        RequestError::Denied(text) => error.with_evidence(Evidence::new("-ERR", text)),
        _ => error,
    }
    .with_source(cause)
}

/// Returns the error for a JetStream API that does not answer.
pub(crate) fn no_jetstream_error(domain: Option<&str>) -> Error {
    match domain {
        Some(domain) => Error::transient(format!("domain: JetStream does not answer in {domain}"))
            .with_remedy("check the name, and the leaf node's connection"),
        None => Error::transient("JetStream does not answer")
            .with_remedy("is it turned on?")
            .with_code(codes::NATS_JETSTREAM),
    }
}

/// Returns the error for a server's `-ERR` that refuses the login, or `None` for any other.
pub(crate) fn login_error(text: &str) -> Option<Error> {
    let error = Error::transient("connect to NATS: the login is refused");
    text.eq_ignore_ascii_case("authorization violation")
        .then(|| attach_server_error(error.with_code(codes::NET_LOGIN), text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Codes and statuses as in the server's own list of JetStream's errors.
    #[test]
    fn answers_are_distinguished_by_their_codes() {
        let error_for = |status: usize, code: u64, how: Unroutable| {
            let text = format!(r#"{{"code":{status},"err_code":{code},"description":"why"}}"#);
            let error = answer_error(&serde_json::from_str(&text).expect("an answer"), how);
            assert_eq!(error.evidence().map(Evidence::answer), Some("why"));
            error
        };
        let throttled = ErrorKind::Throttled { retry_after: None };
        for (status, code) in [
            (503, 10077), // store failed
            (500, 10047), // no storage
            (500, 10028), // no memory
            (400, 10002), // the account's limits
            (503, 10023), // resources
            (400, 10120), // no limits for the account
            (503, 10008), // no JetStream now
            (500, 10009), // no leader
            (500, 10118), // offline
            (500, 10194), // offline, with the reason
            (400, 10109), // sealed
            (409, 10158), // in process
            (429, 10167), // too many requests
            (503, 10039), // turned off for the account
            (503, 10076), // turned off
            (500, 10041), // the cluster's own trouble
            (503, 19999), // one that a later server may have
        ] {
            let error = error_for(status, code, Unroutable::Park);
            assert_eq!(error.kind(), throttled, "{code}: {}", error.chain());
            assert!(error.chain().contains("why"), "{}", error.chain());
        }
        // The wrong stream, and counter streams.
        for code in [10060, 10169, 10170, 10171, 10172] {
            assert_eq!(
                error_for(400, code, Unroutable::Park).kind(),
                ErrorKind::Permanent,
                "{code}"
            );
            assert_eq!(error_for(400, code, Unroutable::Retry).kind(), throttled, "{code}");
        }
        assert_eq!(error_for(400, 10097, Unroutable::Retry).kind(), ErrorKind::Permanent);
        assert_eq!(error_for(400, 19999, Unroutable::Park).kind(), ErrorKind::Transient);
    }
}
