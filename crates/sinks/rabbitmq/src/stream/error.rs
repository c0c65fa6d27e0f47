//! Converts the failures of the stream protocol into errors of the right kind.
//!
//! Invariant: an outage parks nothing. A fault of the event is permanent. A fault of one stream, or
//! an unknown outcome for its events, is throttled, because the relay would park an event with a
//! transient error while other streams go on. A fault of the connection is transient.
//!
//! | the broker says | kind |
//! |---|---|
//! | a message that fits no frame (found before it is sent) | permanent |
//! | the stream does not exist | throttled, or permanent with `unroutable = "park"` |
//! | access refused, not available, no answer in time, producer fenced | throttled |
//! | a login refused, the connection lost or closed | transient |

use std::io;
use std::time::Duration;

use postrider_core::{Error, Evidence, Unroutable};

use super::wire::{
    ACCESS_REFUSED, Code, FRAME_TOO_LARGE, LOGIN_REFUSED, LOGIN_REFUSED_LOOPBACK, NO_MECHANISM,
    NO_PUBLISHER, NO_STREAM, NOT_AVAILABLE, Node, VHOST_REFUSED,
};
use crate::codes;

/// The most connections that a sink has at a time. A partition needs one for each stream that it
/// publishes to. Each costs the server a process and a file descriptor, and the sink up to 3 MiB.
pub(crate) const MAX_CONNECTIONS: usize = 256;

/// The remedy for too many connections.
pub(crate) const LIMIT_REMEDY: &str = "run more relays, or use fewer partitions or fewer streams";

/// Why a request failed.
#[derive(Debug)]
pub(crate) enum RequestError {
    /// The server refused the request with this response code. The connection is still usable.
    Refused(Code),
    /// The connection can no longer be used.
    Lost(Error),
}

impl From<Error> for RequestError {
    fn from(error: Error) -> Self {
        Self::Lost(error)
    }
}

/// Returns the meaning of a response code.
fn describe_code(code: Code) -> String {
    let name = match code {
        NO_STREAM => "stream does not exist",
        NOT_AVAILABLE => "stream not available",
        NO_MECHANISM => "SASL mechanism not supported",
        LOGIN_REFUSED => "authentication failure",
        LOGIN_REFUSED_LOOPBACK => "this user may log in only from localhost",
        VHOST_REFUSED => "virtual host access failure",
        FRAME_TOO_LARGE => "frame too large",
        ACCESS_REFUSED => "access refused",
        NO_PUBLISHER => "publisher does not exist",
        _ => return format!("code {code}"),
    };
    name.to_owned()
}

/// Returns the error for a connection that could not be made.
pub(crate) fn connect_error(code: Code) -> Error {
    let (cause, meaning) = match code {
        LOGIN_REFUSED | LOGIN_REFUSED_LOOPBACK => (Some(codes::NET_LOGIN), "the login is refused"),
        NO_MECHANISM => (None, "the server does not support this login mechanism"),
        VHOST_REFUSED => (
            Some(codes::SINK_RIGHTS),
            "the virtual host does not exist, or the user may not use it",
        ),
        _ => (None, "the server refused the connection"),
    };
    Error::transient(format!("connect to RabbitMQ: {meaning}"))
        .with_code(cause)
        .with_evidence(Evidence::new(code, describe_code(code)))
        .with_source(describe_code(code))
}

/// Converts a failed request into the error for the stream's events.
pub(crate) fn request_error(
    failure: RequestError,
    stream: &str,
    operation: Operation,
    unroutable: Unroutable,
) -> Error {
    let code = match failure {
        RequestError::Refused(code) => code,
        RequestError::Lost(error) => return error,
    };
    let permission = match operation {
        Operation::Publish => "write",
        Operation::Read => "read",
    };
    let error = match (code, unroutable) {
        (NO_STREAM, Unroutable::Park) => {
            Error::permanent(format!("the stream {stream:?} does not exist"))
                .with_code(codes::SINK_DESTINATION)
        }
        (NO_STREAM, Unroutable::Retry) => {
            Error::throttled(format!("the stream {stream:?} does not exist"))
                .with_remedy("create it")
                .with_code(codes::SINK_DESTINATION)
        }
        (ACCESS_REFUSED, _) => Error::throttled(format!(
            "the user may not use the stream {stream:?} (permission: {permission})"
        ))
        .with_code(codes::SINK_RIGHTS),
        _ => Error::throttled(format!("the stream {stream:?} cannot be used now")),
    };
    error.with_evidence(Evidence::new(code, describe_code(code))).with_source(describe_code(code))
}

/// The operation that was requested on a stream.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation {
    Publish,
    Read,
}

/// Returns the error for a lost connection.
pub(crate) fn connection_lost_error(cause: io::Error) -> Error {
    Error::transient("the connection to RabbitMQ was lost; the event may or may not be stored")
        .with_source(cause)
}

/// Returns the error for a connection that the server closed.
pub(crate) fn closed_error(reason: &str) -> Error {
    Error::transient("RabbitMQ closed the connection")
        .with_evidence(Evidence::new("close", reason))
        .with_source(reason.to_owned())
}

/// Returns the error for a stream that was deleted or has a new leader.
pub(crate) fn stream_changed_error() -> Error {
    Error::throttled("the stream was deleted or has a new leader; the producer will reconnect")
}

/// Returns the error for an answer that did not arrive in time.
pub(crate) fn timeout_error(timeout: Duration) -> Error {
    Error::throttled(format!(
        "the server did not answer within {} ms; the event may or may not be stored",
        timeout.as_millis()
    ))
}

/// Returns the error for a frame that violates the protocol.
pub(crate) fn protocol_error() -> Error {
    Error::transient("the server sent a frame that is not valid in the stream protocol")
}

/// Returns the error for a frame that is larger than the sink reads.
pub(crate) fn frame_too_large_error(bytes: usize, limit: usize) -> Error {
    Error::throttled(format!(
        "the server sent a frame of {bytes} bytes, but the sink reads at most {limit}"
    ))
}

/// Returns the error for a sink whose connections are all in use.
pub(crate) fn no_connection_error() -> Error {
    Error::throttled(format!("all {MAX_CONNECTIONS} connections of the sink are in use"))
        .with_remedy(LIMIT_REMEDY)
}

/// Returns the error for a super stream that needs more connections than a sink has.
pub(crate) fn too_many_streams_error(stream: &str, streams: usize) -> Error {
    let limit = format!("the limit is {MAX_CONNECTIONS} per sink; {LIMIT_REMEDY}");
    Error::throttled(format!("the super stream {stream:?} has {streams} streams"))
        .with_remedy(format!("each partition needs one connection per stream, but {limit}"))
}

/// Returns the error for a stream whose leader cannot be reached.
pub(crate) fn leader_unreachable_error(stream: &str, (host, port): &Node) -> Error {
    let remedy = "add that node to `servers`, or make it advertise a reachable host \
                  (stream.advertised_host)";
    Error::throttled(format!("cannot reach the leader of the stream {stream:?} at {host}:{port}"))
        .with_remedy(remedy)
}

/// Returns the error for a message that does not fit in a frame.
pub(crate) fn too_large_error(bytes: usize, limit: usize) -> Error {
    Error::permanent(format!(
        "the event's message has {bytes} bytes, but the server allows at most {limit} \
         (stream.frame_max)"
    ))
    .with_code(codes::RABBITMQ_SIZE)
}

/// Returns the error for a producer that has used all its publishing ids.
pub(crate) fn ids_exhausted_error() -> Error {
    Error::throttled(
        "the producer has used all its publishing ids; the next attempt starts a new producer",
    )
}

/// Returns the error for a producer that was replaced by another with the same publisher reference.
pub(crate) fn fenced_error(reference: &str) -> Error {
    Error::throttled(format!(
        "another producer is now using the name {reference:?}; the sink will check again which \
         events are stored"
    ))
    .with_code(codes::RABBITMQ_PRODUCER)
}

#[cfg(test)]
mod tests {
    use super::*;
    use postrider_core::ErrorKind;

    #[test]
    fn a_response_code_is_evidence() {
        let failure = RequestError::Refused(NO_STREAM);
        let error = request_error(failure, "s", Operation::Publish, Unroutable::Park);
        assert_eq!(error.evidence(), Some(&Evidence::new(2, "stream does not exist")));
    }

    #[test]
    fn each_answer_has_its_kind() {
        let retry = Unroutable::Retry;
        let park = Unroutable::Park;
        let throttled = ErrorKind::Throttled { retry_after: None };
        for (code, unroutable, kind, part) in [
            (NO_STREAM, retry, throttled, "does not exist"),
            (NO_STREAM, park, ErrorKind::Permanent, "does not exist"),
            (ACCESS_REFUSED, park, throttled, "permission: write"),
            (NOT_AVAILABLE, park, throttled, "not available"),
            (NO_PUBLISHER, park, throttled, "publisher does not exist"),
            (0x99, park, throttled, "code 153"),
        ] {
            let error =
                request_error(RequestError::Refused(code), "s", Operation::Publish, unroutable);
            assert_eq!(error.kind(), kind, "{code}");
            assert!(error.chain().contains(part), "{}", error.chain());
        }
        let lost = RequestError::Lost(connection_lost_error(io::ErrorKind::BrokenPipe.into()));
        assert_eq!(request_error(lost, "s", Operation::Read, park).kind(), ErrorKind::Transient);
        assert_eq!(too_large_error(2, 1).kind(), ErrorKind::Permanent);
        assert_eq!(fenced_error("r").kind(), throttled);
        let leader = ("rabbit-2".to_owned(), 5552);
        assert_eq!(leader_unreachable_error("s", &leader).kind(), throttled);
    }

    #[test]
    fn refusals_at_connecting_are_distinguished() {
        for (code, part) in [
            (LOGIN_REFUSED, "login is refused"),
            (VHOST_REFUSED, "virtual host"),
            (NO_MECHANISM, "login mechanism"),
            (0x0f, "the server refused the connection"),
        ] {
            let error = connect_error(code);
            assert_eq!(error.kind(), ErrorKind::Transient);
            assert!(error.chain().contains(part), "{}", error.chain());
        }
    }
}
