//! Maps AMQP's error conditions, outcomes and failures to error kinds.
//!
//! Invariant: an error is permanent only if the service refuses the messages themselves. An error
//! about the link, the entity, the credentials or the load is not, so an outage parks no event.
//!
//! | what the service reports | about a delivery | about a link, session or connection |
//! |---|---|---|
//! | `amqp:link:message-size-exceeded` | permanent; a batch is split first | transient |
//! | `amqp:not-allowed` | permanent | transient |
//! | `amqp:invalid-field`, `amqp:decode-error` | permanent | transient |
//! | `com.microsoft:argument-error`, `…:argument-out-of-range` | permanent | transient |
//! | `com.microsoft:server-busy` | throttled for the time in its description, or 10 s | the same |
//! | `amqp:resource-limit-exceeded` (the entity is full) | throttled, 10 s | the same |
//! | `amqp:unauthorized-access`, `com.microsoft:auth-failed` | transient | transient |
//! | `amqp:not-found`, `amqp:resource-deleted` | transient | transient |
//! | `amqp:not-implemented`, `amqp:precondition-failed` | transient | transient |
//! | `com.microsoft:entity-disabled` | transient | transient |
//! | `com.microsoft:timeout`, `amqp:internal-error` | transient | transient |
//! | `amqp:link:detach-forced`, `…:stolen`, `…:redirect` | transient | transient |
//! | `amqp:connection:forced` | transient | transient |
//! | any other condition, or none | transient | transient |
//! | outcome `released`, `modified` | transient | – |
//! | outcome `modified` with `undeliverable-here` | permanent | – |
//! | put-token 429, 503 | – | throttled, 10 s |
//! | put-token 401, 403, 404, 408, 5xx, others | – | transient |
//! | the token source failed | – | transient, or throttled if the source says so |
//! | a timeout; a socket, TLS, SASL or AMQP failure | transient, outcome unknown | transient |

use std::fmt;
use std::io;
use std::time::Duration;

use fe2o3_amqp::connection::{ConnectionStopReason, OpenError};
use fe2o3_amqp::link::{
    DetachError, LinkStateError, SendError, SenderAttachError, SessionStopReason,
};
use fe2o3_amqp::session::BeginError;
use fe2o3_amqp::types::definitions::{self, ErrorCondition};
use fe2o3_amqp::types::messaging::Outcome;
use fe2o3_amqp::types::primitives::Symbol;
use fe2o3_amqp_management::error::{AttachError, Error as ManagementError};
use postrider_core::{Code, Error, ErrorKind, Evidence};
use postrider_transport::{describe_network_error, find_code, find_trust_error};

use crate::codes;

const SIZE_EXCEEDED: &str = "amqp:link:message-size-exceeded";
/// The backoff if the service is busy and names no wait. Microsoft's clients use the same time.
const BUSY_WAIT: Duration = Duration::from_secs(10);
/// The backoff for a full entity, which empties only as fast as its receivers read.
const FULL_WAIT: Duration = Duration::from_secs(10);
/// The most characters of the service's own text that an error shows.
const MAX_SHOWN_CHARS: usize = 240;

/// Marks a permanent error as the service's answer, and not a result of the sink's own checks. The
/// probe looks for this type in the error's `source()`.
#[derive(Debug, thiserror::Error)]
#[error("the service's answer is final")]
pub(crate) struct Rejection;

/// Returns an error whose message starts with the sink's name.
fn new_error(kind: ErrorKind, text: impl fmt::Display) -> Error {
    Error::new(kind, format!("servicebus: {text}"))
}

pub(crate) fn transient(text: impl fmt::Display) -> Error {
    new_error(ErrorKind::Transient, text)
}

/// Converts an error of the `TokenSource` to one that is retried, so that no event is parked. The
/// secret may have expired, and delivery resumes once it is replaced.
pub(crate) fn from_token_error(error: &Error) -> Error {
    let kind = if error.is_retryable() { error.kind() } else { ErrorKind::Transient };
    error.to_notice().prefixed("servicebus: no token: ").to_error(kind)
}

/// Gives an error the code of `condition`, and the service's answer as evidence.
fn add_answer(error: Error, condition: &str, status: impl fmt::Display, text: &str) -> Error {
    let code = find_condition_code(condition);
    let error = error.with_code(code).over_quota(code == Some(codes::SERVICEBUS_THROTTLED));
    error.with_evidence(Evidence::new(status, drop_tokens(text)))
}

/// The outcome of a transfer.
#[derive(Debug)]
pub(crate) enum TransferOutcome {
    /// The service has stored the transfer's messages.
    Accepted,
    /// The transfer was refused permanently because of its content, for example its size.
    Refused(Error),
    /// The service did not store the messages. A retry may succeed.
    Failed(Error),
    /// The service may or may not have stored the messages.
    Unknown(Error),
}

impl TransferOutcome {
    /// Turns `Failed` into `Unknown`. Use it for a transfer that was already written to the link,
    /// because the service may have stored its messages.
    pub(crate) fn into_unknown(self) -> Self {
        match self {
            Self::Failed(failure) => Self::Unknown(failure),
            other @ (Self::Accepted | Self::Refused(_) | Self::Unknown(_)) => other,
        }
    }
}

/// What an error condition refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ErrorScope {
    Delivery,
    Link,
}

fn classify(condition: &str, description: &str, scope: ErrorScope) -> ErrorKind {
    match (condition, scope) {
        ("com.microsoft:server-busy", _) => {
            let wait = parse_wait(description).unwrap_or(BUSY_WAIT);
            ErrorKind::Throttled { retry_after: Some(wait) }
        }
        ("amqp:resource-limit-exceeded", _) => {
            let wait = parse_wait(description).unwrap_or(FULL_WAIT);
            ErrorKind::Throttled { retry_after: Some(wait) }
        }
        (
            SIZE_EXCEEDED
            | "amqp:not-allowed"
            | "amqp:invalid-field"
            | "amqp:decode-error"
            | "com.microsoft:argument-error"
            | "com.microsoft:argument-out-of-range",
            ErrorScope::Delivery,
        ) => ErrorKind::Permanent,
        _ => ErrorKind::Transient,
    }
}

/// Returns the meaning of a condition, and its remedy, which is empty if none is known.
fn explain_condition(condition: &str) -> (&'static str, &'static str) {
    match condition {
        SIZE_EXCEEDED => ("the message exceeds the size limit of the queue or topic", ""),
        "com.microsoft:server-busy" => ("Service Bus is throttling requests", ""),
        "amqp:resource-limit-exceeded" => {
            ("the entity or the namespace is full", "receivers must remove messages first")
        }
        "amqp:unauthorized-access" | "com.microsoft:auth-failed" => (
            "the credentials are refused",
            "the shared access policy or the identity needs the Send permission",
        ),
        "amqp:not-found" | "amqp:resource-deleted" => {
            ("there is no such queue or topic", "create it, or correct the `entity` setting")
        }
        "com.microsoft:entity-disabled" => {
            ("the entity is disabled", "set its status to Active to resume delivery")
        }
        "com.microsoft:timeout" => ("the service took too long", ""),
        "amqp:not-allowed" => (
            "the queue or topic does not allow this message",
            "check its session and partitioning settings",
        ),
        "amqp:internal-error" => ("the service had an internal error", ""),
        "amqp:link:detach-forced" | "amqp:connection:forced" => {
            ("the service closed the link or the connection", "")
        }
        _ => ("the service returned an error", ""),
    }
}

fn find_condition_code(condition: &str) -> Option<&'static Code> {
    Some(match condition {
        SIZE_EXCEEDED => codes::SERVICEBUS_SIZE,
        "com.microsoft:server-busy" => codes::SERVICEBUS_THROTTLED,
        "amqp:resource-limit-exceeded" => codes::SERVICEBUS_FULL,
        "amqp:unauthorized-access" | "com.microsoft:auth-failed" => codes::NET_LOGIN,
        "amqp:not-found" | "amqp:resource-deleted" => codes::SINK_DESTINATION,
        "com.microsoft:entity-disabled" => codes::SERVICEBUS_DISABLED,
        _ => return None,
    })
}

/// Parses the wait from a description such as `… Please wait 2 seconds and try again.`
fn parse_wait(description: &str) -> Option<Duration> {
    let (_, rest) = description.split_once("wait ")?;
    let (number, rest) = rest.split_once(' ')?;
    rest.starts_with("second").then(|| number.parse().ok().map(Duration::from_secs))?
}

fn from_condition(error: &definitions::Error, scope: ErrorScope, what: &str) -> Error {
    let condition = condition_name(&error.condition);
    let description = error.description.as_deref().unwrap_or_default();
    let kind = classify(&condition, description, scope);
    let (meaning, remedy) = explain_condition(&condition);
    let text = format!("{what}: {meaning} ({condition}{})", sanitize_description(description));
    let failure = new_error(kind, text).with_remedy(remedy);
    let failure = add_answer(failure, &condition, &condition, description);
    if kind == ErrorKind::Permanent { failure.with_source(Rejection) } else { failure }
}

fn condition_name(condition: &ErrorCondition) -> String {
    let symbol = match condition {
        ErrorCondition::AmqpError(error) => Symbol::from(error),
        ErrorCondition::ConnectionError(error) => Symbol::from(error),
        ErrorCondition::SessionError(error) => Symbol::from(error),
        ErrorCondition::LinkError(error) => Symbol::from(error),
        ErrorCondition::Custom(symbol) => symbol.clone(),
    };
    clean(symbol.as_str())
}

/// Returns the service's description of an error, or an empty text if it may hold a token. A token
/// must be neither logged nor stored.
fn drop_tokens(description: &str) -> &str {
    if description.contains("sig=") || description.contains("Bearer ") { "" } else { description }
}

/// Formats the service's description as the end of an error message, unless it may hold a token.
/// The description is shown because it has tracking ids for Microsoft's support.
fn sanitize_description(description: &str) -> String {
    if drop_tokens(description).is_empty() {
        return String::new();
    }
    format!(": {}", clean(description))
}

/// Replaces control characters with spaces, and cuts the text to `MAX_SHOWN_CHARS`.
pub(crate) fn clean(text: &str) -> String {
    let visible = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    visible.take(MAX_SHOWN_CHARS).collect()
}

/// Returns the outcome of a settled transfer.
pub(crate) fn from_outcome(outcome: &Outcome) -> TransferOutcome {
    match outcome {
        Outcome::Accepted(_) => TransferOutcome::Accepted,
        Outcome::Rejected(rejected) => {
            let failure = match &rejected.error {
                Some(error) => from_condition(error, ErrorScope::Delivery, "rejected"),
                None => transient("the service rejected the message and gave no reason"),
            };
            match failure.kind() {
                ErrorKind::Permanent => TransferOutcome::Refused(failure),
                _ => TransferOutcome::Failed(failure),
            }
        }
        Outcome::Released(_) => TransferOutcome::Failed(transient(
            "the service did not accept the message this time (AMQP outcome: released)",
        )),
        Outcome::Modified(modified) if modified.undeliverable_here == Some(true) => {
            TransferOutcome::Refused(new_error(
                ErrorKind::Permanent,
                "the service marked the message as undeliverable (AMQP outcome: modified)",
            ))
        }
        Outcome::Modified(_) => TransferOutcome::Failed(transient(
            "the service did not accept the message this time (AMQP outcome: modified)",
        )),
    }
}

/// Converts the AMQP library's error from sending a transfer to the transfer's outcome.
pub(crate) fn from_send_error(error: &SendError) -> TransferOutcome {
    match error {
        // The link's limit may have changed since the batch was filled.
        SendError::MessageSizeExceeded(exceeded) => {
            let text = format!(
                "the message has {} bytes, but the queue or topic allows {}",
                exceeded.size, exceeded.max_size
            );
            let failure = new_error(ErrorKind::Permanent, text);
            TransferOutcome::Refused(failure.with_code(codes::SERVICEBUS_SIZE))
        }
        SendError::LinkStateError(error) => TransferOutcome::Failed(from_link_state(error)),
        SendError::Detached(error) => TransferOutcome::Failed(from_detach(error)),
        SendError::NonTerminalDeliveryState | SendError::IllegalDeliveryState => {
            TransferOutcome::Failed(transient(
                "the service answered without saying whether it stored the events",
            ))
        }
        SendError::MessageEncodeError => TransferOutcome::Refused(new_error(
            ErrorKind::Permanent,
            "the event can't be encoded as AMQP",
        )),
    }
}

/// Returns whether the error says only that the link is gone, without a reason.
pub(crate) fn is_bare_end(error: &SendError) -> bool {
    matches!(
        error,
        SendError::LinkStateError(
            LinkStateError::IllegalState | LinkStateError::ExpectImmediateDetach
        )
    )
}

/// Returns the error of a transfer that was not settled in time.
pub(crate) fn unsettled_error(after: Duration) -> Error {
    transient(format!(
        "the events were not confirmed within {after:?}; they may or may not be stored"
    ))
}

/// Returns the error of events that were not sent because the `publish` call ran out of time.
pub(crate) fn not_started_error(after: Duration) -> Error {
    transient(format!(
        "not sent: the batch timed out after {after:?} while waiting for other sends"
    ))
}

/// Returns the error of a link that could not be opened in time.
pub(crate) fn no_link_error(after: Duration) -> Error {
    transient(format!("could not open a link within {after:?}")).with_code(codes::NET_CONNECT)
}

/// Returns the error of a transfer whose connection the sink itself has cut, for example after a
/// timeout.
pub(crate) fn abandoned_error() -> Error {
    transient("the sink closed the connection; the events may or may not be stored")
}

/// Returns the error of a transfer whose link was lost before it was sent.
pub(crate) fn not_sent_error() -> Error {
    transient("the connection was lost before the events were sent; the sink will reconnect")
}

fn from_link_state(error: &LinkStateError) -> Error {
    match error {
        LinkStateError::SessionStopped(reason) => from_session_stop(reason),
        LinkStateError::RemoteDetachedWithError(error)
        | LinkStateError::RemoteClosedWithError(error) => {
            from_condition(error, ErrorScope::Link, "the link ended")
        }
        LinkStateError::RemoteDetached | LinkStateError::RemoteClosed => {
            transient("the link ended, and the service gave no reason")
        }
        LinkStateError::IllegalState | LinkStateError::ExpectImmediateDetach => {
            transient("the link is gone")
        }
    }
}

#[expect(deprecated, reason = "the library still produces this variant")]
pub(crate) fn from_detach(error: &DetachError) -> Error {
    match error {
        DetachError::SessionStopped(reason) => from_session_stop(reason),
        DetachError::RemoteDetachedWithError(error) | DetachError::RemoteClosedWithError(error) => {
            from_condition(error, ErrorScope::Link, "the link ended")
        }
        DetachError::ClosedByRemote | DetachError::DetachedByRemote => {
            transient("the link ended, and the service gave no reason")
        }
        DetachError::IllegalState => transient("the link is gone"),
    }
}

fn from_session_stop(reason: &SessionStopReason) -> Error {
    match reason {
        SessionStopReason::RemoteEndedWithError(error)
        | SessionStopReason::EndedWithError(error) => {
            from_condition(error, ErrorScope::Link, "the session ended")
        }
        SessionStopReason::Ended | SessionStopReason::RemoteEnded => transient("the session ended"),
        SessionStopReason::ConnectionStopped(reason) => from_connection_stop(reason),
    }
}

fn from_connection_stop(reason: &ConnectionStopReason) -> Error {
    match reason {
        ConnectionStopReason::RemoteClosedWithError(error)
        | ConnectionStopReason::ClosedWithError(error) => {
            from_condition(error, ErrorScope::Link, "the connection ended")
        }
        ConnectionStopReason::Closed | ConnectionStopReason::RemoteClosed => {
            transient("the connection was closed or lost")
        }
    }
}

/// Why a token was not accepted.
pub(crate) struct TokenFailure {
    pub(crate) failure: Error,
    /// Whether the same connection can send another token. It can't while a response is
    /// outstanding: the `$cbs` links match responses to requests by order alone, so a late response
    /// would be taken for the next token's.
    pub(crate) may_ask_again: bool,
}

/// Converts the error of opening a connection.
pub(crate) fn from_open_error(error: &OpenError) -> Error {
    transient(match error {
        OpenError::RemoteClosedWithError(error) => {
            return from_condition(error, ErrorScope::Link, "the connection was refused");
        }
        OpenError::Io(cause) => return from_io_error(cause, "connect"),
        OpenError::SaslError { .. } => {
            "the service refuses anonymous SASL, which the sink needs \
             before it can send a token"
        }
        OpenError::ProtocolHeaderMismatch(_) | OpenError::DecodeError(_) => {
            let error = transient("the server does not speak AMQP 1.0");
            return error.with_remedy("check the host and the port");
        }
        OpenError::RemoteClosed => "the service closed the connection during the handshake",
        _ => "the connection was lost during the handshake",
    })
}

/// Converts a socket error.
pub(crate) fn from_io_error(cause: &io::Error, what: &str) -> Error {
    let meaning = describe_network_error(cause).unwrap_or(match cause.kind() {
        io::ErrorKind::InvalidData => "the TLS handshake failed",
        _ => "the host cannot be resolved, or the connection failed",
    });
    let text = format!("{what}: {meaning}");
    find_trust_error(&text, "ca_file", cause)
        .unwrap_or_else(|| transient(format!("{text} ({cause})")).with_code(find_code(cause)))
}

/// Converts the error of beginning a session.
pub(crate) fn from_begin_error(error: &BeginError) -> Error {
    match error {
        BeginError::RemoteEndedWithError(error) => {
            from_condition(error, ErrorScope::Link, "the session was refused")
        }
        BeginError::ConnectionStopped(reason) => from_connection_stop(reason),
        _ => transient("could not begin an AMQP session"),
    }
}

/// Converts the error of attaching a link.
pub(crate) fn from_attach_error(error: &SenderAttachError) -> Error {
    match error {
        SenderAttachError::RemoteClosedWithError(error) => {
            from_condition(error, ErrorScope::Link, "cannot send to the entity")
        }
        SenderAttachError::SessionStopped(reason) => from_session_stop(reason),
        SenderAttachError::IncomingTargetIsNone => {
            transient("cannot send to the entity, and the service gave no reason")
        }
        _ => transient("the link to the entity could not be attached"),
    }
}

/// Converts the error of attaching the links to `$cbs`, over which the sink sends its tokens.
pub(crate) fn from_token_link_error(error: &AttachError) -> Error {
    match error {
        AttachError::Sender(error) => from_attach_error(error),
        AttachError::Receiver(_) => {
            transient("could not open the AMQP links for authentication ($cbs)")
        }
    }
}

/// Converts the error of a token request. Returns `None` if the status is 2xx, which is a success.
pub(crate) fn from_put_token_error(error: &ManagementError) -> Option<TokenFailure> {
    let ManagementError::Status(status) = error else {
        let failure = match error {
            ManagementError::Send(SendError::LinkStateError(error)) => from_link_state(error),
            ManagementError::Send(SendError::Detached(error)) => from_detach(error),
            ManagementError::NotAccepted(outcome) => match from_outcome(outcome) {
                TransferOutcome::Failed(failure) | TransferOutcome::Unknown(failure) => failure,
                TransferOutcome::Accepted | TransferOutcome::Refused(_) => {
                    transient("the service did not accept the token")
                }
            },
            _ => transient("the service did not answer the token request"),
        };
        return Some(TokenFailure { failure, may_ask_again: false });
    };
    let code = status.code.0.get();
    let description = status.description.as_deref().unwrap_or_default();
    let throttled = ErrorKind::Throttled { retry_after: Some(BUSY_WAIT) };
    let (kind, condition) = match code {
        // The library treats only 202 as a success, but Microsoft's clients accept any 2xx.
        200..=299 => return None,
        401 | 403 => (ErrorKind::Transient, "amqp:unauthorized-access"),
        404 => (ErrorKind::Transient, "amqp:not-found"),
        429 | 503 => (throttled, "com.microsoft:server-busy"),
        _ => (ErrorKind::Transient, "amqp:internal-error"),
    };
    let (meaning, remedy) = explain_condition(condition);
    let shown = sanitize_description(description);
    let text = format!("the service answered {code} to the token request: {meaning}{shown}");
    let failure =
        add_answer(new_error(kind, text).with_remedy(remedy), condition, code, description);
    Some(TokenFailure { failure, may_ask_again: true })
}

#[cfg(test)]
mod tests;
