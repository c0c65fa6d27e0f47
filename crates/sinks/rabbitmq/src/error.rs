//! Converts the broker's replies and the client's failures into errors of the right kind.
//!
//! Invariant: an outage parks nothing. A fault of the event is permanent. A fault of one exchange
//! or queue is throttled, because the relay would park an event with a transient error while other
//! queues go on. A fault of the connection is transient, because then no event is confirmed.
//!
//! | the broker says | kind |
//! |---|---|
//! | 406, 311 for a message: larger than `max_message_size` | permanent |
//! | returned as unroutable (312); no such exchange (404) | as `unroutable` says |
//! | nack (a queue is full or lost its leader); `connection.blocked` | throttled |
//! | 403 for a message; no confirmation in time | throttled |
//! | anything else: a login refused, no channel, shut down, connection lost | transient |

use lapin::ErrorKind as Failure;
use lapin::message::BasicReturnMessage;
use lapin::protocol::{AMQPError, AMQPErrorKind, AMQPHardError, AMQPSoftError};
use lapin::types::AMQPValue;
use postrider_core::{Error, Evidence, Unroutable};

use crate::codes;

/// Adds the broker's reply to an error, as its evidence and its cause.
fn add_reply(error: Error, reply: &AMQPError) -> Error {
    let text = reply.get_message();
    error.with_evidence(Evidence::new(reply.get_id(), text.as_str())).with_source(text.to_string())
}

/// Returns the error for an event that the broker returned as unroutable (`NO_ROUTE`).
pub(crate) fn returned_error(message: &BasicReturnMessage, how: Unroutable) -> Error {
    let key = message.routing_key.as_str();
    let exchange = message.exchange.as_str();
    how.to_error(format!("no queue matches the routing key {key:?} on the exchange {exchange:?}"))
        .with_remedy("bind a queue, configure an alternate exchange, or set unroutable = \"drop\"")
        .with_code(codes::RABBITMQ_BINDING)
        .with_evidence(Evidence::new(message.reply_code, message.reply_text.as_str()))
        .with_source(message.reply_text.to_string())
}

/// Returns the error for an event that a queue did not take.
pub(crate) fn nack_error() -> Error {
    Error::throttled(
        "a queue did not take the event: the queue is full (x-overflow: reject-publish) or has \
         failed",
    )
    .with_code(codes::RABBITMQ_QUEUE_FULL)
    .with_evidence(Evidence::new("basic.nack", ""))
}

/// Returns the error for an event while the broker blocks the connection because of an alarm.
pub(crate) fn blocked_error(reason: &str) -> Error {
    Error::throttled("the broker is blocking publishers")
        .with_remedy("check its memory and disk alarms")
        .with_code(codes::RABBITMQ_ALARM)
        .with_evidence(Evidence::new("connection.blocked", reason))
        .with_source(reason.to_owned())
}

/// Returns the error for an event that was not sent, because the connection stayed at its limit of
/// unconfirmed events, bytes or channels until the deadline.
pub(crate) fn no_permit_error() -> Error {
    Error::throttled("too many events are in flight to RabbitMQ, and none was confirmed in time")
}

/// Returns the error for an event of a refused batch, when there is no time to resend it alone.
pub(crate) fn batch_refused_error() -> Error {
    Error::throttled(
        "the broker refused or returned an event of the same batch; this event will be sent again",
    )
}

/// Returns the error for an event whose connection ended before its answer came.
pub(crate) fn connection_lost_error() -> Error {
    Error::transient("the connection to RabbitMQ was lost; the event may or may not be stored")
}

/// Returns the error for an event that was not sent because no channel could be opened. The event
/// is never to blame.
pub(crate) fn no_channel_error(failure: &lapin::Error) -> Error {
    Error::transient("cannot open a channel; the event was not sent")
        .with_source(failure.to_string())
}

/// Returns the limit if the broker closed a connection for too many channels. Only the broker's
/// text shows that. It ends with the limit; if that was cut off, the result is `usize::MAX`.
pub(crate) fn parse_channel_limit(reason: &str) -> Option<usize> {
    let last = reason.split_once("number of channels opened")?.1.rsplit(' ').next()?;
    Some(last.trim_matches(['(', ')']).parse().unwrap_or(usize::MAX))
}

/// Returns the error for the events of a connection that was closed for too many channels.
pub(crate) fn channel_limit_error(reason: &str) -> Error {
    Error::transient("the broker closed the connection at its limit for channels")
        .with_remedy("lower `in_flight`, or raise that limit")
        .with_code(codes::RABBITMQ_CHANNELS)
        .with_evidence(Evidence::new("connection.close", reason))
        .with_source(reason.to_owned())
}

/// Returns whether the broker has closed a channel because an exchange does not exist.
pub(crate) fn is_missing(failure: &lapin::Error) -> bool {
    matches!(failure.kind(), Failure::ProtocolError(reply)
        if matches!(reply.kind(), AMQPErrorKind::Soft(AMQPSoftError::NOTFOUND)))
}

/// Returns the error for an event whose channel failed while the connection stayed up. The broker's
/// text becomes the cause: it holds names and limits, and nothing of the event.
pub(crate) fn publish_error(failure: &lapin::Error, exchange: &str, how: Unroutable) -> Error {
    let Failure::ProtocolError(reply) = failure.kind() else {
        return connection_lost_error().with_source(failure.to_string());
    };
    let error = match reply.kind() {
        AMQPErrorKind::Soft(AMQPSoftError::NOTFOUND) => how
            .to_error(format!("the exchange {exchange:?} does not exist"))
            .with_code(codes::SINK_DESTINATION),
        AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED) => Error::throttled(format!(
            "the user may not publish to the exchange {exchange:?} (permission: write)"
        ))
        .with_code(codes::RABBITMQ_WRITE_RIGHT),
        AMQPErrorKind::Soft(AMQPSoftError::PRECONDITIONFAILED | AMQPSoftError::CONTENTTOOLARGE) => {
            let is_size =
                reply.get_message().as_str().contains("PRECONDITION_FAILED - message size");
            Error::permanent("the broker refuses the event")
                .with_code(is_size.then_some(codes::RABBITMQ_SIZE))
        }
        AMQPErrorKind::Soft(_) => Error::transient("the broker did not accept the event"),
        AMQPErrorKind::Hard(_) => {
            Error::transient("the broker closed the connection; the event may or may not be stored")
        }
    };
    add_reply(error, reply)
}

/// Returns the error for a connection that could not be made.
pub(crate) fn connect_error(failure: &lapin::Error) -> Error {
    let Failure::ProtocolError(reply) = failure.kind() else {
        return Error::transient("connect to RabbitMQ").with_source(failure.to_string());
    };
    let (code, meaning) = match reply.kind() {
        AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED) => {
            (Some(codes::NET_LOGIN), "the login is refused")
        }
        AMQPErrorKind::Hard(AMQPHardError::NOTALLOWED) => (
            Some(codes::SINK_RIGHTS),
            "the virtual host does not exist, or the user may not use it",
        ),
        AMQPErrorKind::Soft(_) | AMQPErrorKind::Hard(_) => {
            (None, "the server refused the connection")
        }
    };
    add_reply(Error::transient(format!("connect to RabbitMQ: {meaning}")).with_code(code), reply)
}

/// Returns the error for an exchange or queue that could not be checked or declared.
pub(crate) fn topology_error(failure: &lapin::Error, what: &str) -> Error {
    let error = Error::transient(format!("{what} cannot be used"));
    let Failure::ProtocolError(reply) = failure.kind() else {
        return error.with_source(failure.to_string());
    };
    let code = match reply.kind() {
        AMQPErrorKind::Soft(AMQPSoftError::NOTFOUND) => Some(codes::SINK_DESTINATION),
        AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED) => Some(codes::SINK_RIGHTS),
        AMQPErrorKind::Soft(_) | AMQPErrorKind::Hard(_) => None,
    };
    add_reply(error.with_code(code), reply)
}

/// Returns whether the broker refused a request, and closed only the request's channel.
pub(crate) fn is_refusal(failure: &lapin::Error) -> bool {
    matches!(failure.kind(), Failure::ProtocolError(reply)
        if matches!(reply.kind(), AMQPErrorKind::Soft(_)))
}

/// Returns whether the broker has found fault with a declaration's flags or arguments.
pub(crate) fn is_precondition(failure: &lapin::Error) -> bool {
    matches!(failure.kind(), Failure::ProtocolError(reply)
        if matches!(reply.kind(), AMQPErrorKind::Soft(AMQPSoftError::PRECONDITIONFAILED)))
}

/// Returns the flag or argument in which an existing exchange or queue differs from a declaration.
/// The broker names only the first difference. It compares `durable` and `auto_delete` before the
/// arguments.
pub(crate) fn find_difference(failure: &lapin::Error) -> Option<&str> {
    let Failure::ProtocolError(reply) = failure.kind() else { return None };
    reply.get_message().as_str().split_once("inequivalent arg '")?.1.split('\'').next()
}

/// Returns the value that an existing queue has for the argument of [`find_difference`]. It is
/// `Void` if the queue lacks the argument.
pub(crate) fn find_current_value(failure: &lapin::Error) -> Option<AMQPValue> {
    let Failure::ProtocolError(reply) = failure.kind() else { return None };
    let (_, current) = reply.get_message().as_str().rsplit_once(" but current is ")?;
    if current == "none" {
        return Some(AMQPValue::Void);
    }
    // The broker names the type only if the declaration lacked the argument.
    let (text, kind) = current.split_once('\'')?.1.split_once('\'')?;
    Some(match (text.parse(), text.parse()) {
        (Ok(number), _) if !kind.contains("longstr") => AMQPValue::LongLongInt(number),
        (_, Ok(flag)) if !kind.contains("longstr") => AMQPValue::Boolean(flag),
        _ => AMQPValue::LongString(text.into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use postrider_core::ErrorKind;

    fn failure(kind: impl Into<AMQPErrorKind>) -> lapin::Error {
        Failure::ProtocolError(AMQPError::new(kind.into(), "what it said".into())).into()
    }

    #[test]
    fn a_reply_is_evidence() {
        let denied = failure(AMQPSoftError::ACCESSREFUSED);
        let published = publish_error(&denied, "e", Unroutable::Park);
        for error in [published, connect_error(&denied), topology_error(&denied, "e")] {
            assert_eq!(error.evidence(), Some(&Evidence::new(403, "what it said")));
        }
    }

    #[test]
    fn each_answer_has_its_kind() {
        let kind = |failure: &lapin::Error, how| publish_error(failure, "e", how).kind();
        let retry = Unroutable::Retry;
        let park = Unroutable::Park;
        let throttled = ErrorKind::Throttled { retry_after: None };
        for (answer, how, expected) in [
            (failure(AMQPSoftError::NOTFOUND), retry, throttled),
            (failure(AMQPSoftError::NOTFOUND), park, ErrorKind::Permanent),
            (failure(AMQPSoftError::PRECONDITIONFAILED), retry, ErrorKind::Permanent),
            (failure(AMQPSoftError::CONTENTTOOLARGE), retry, ErrorKind::Permanent),
            (failure(AMQPSoftError::ACCESSREFUSED), park, throttled),
            (failure(AMQPSoftError::RESOURCELOCKED), park, ErrorKind::Transient),
            (failure(AMQPHardError::CONNECTIONFORCED), park, ErrorKind::Transient),
            (Failure::MissingHeartbeatError.into(), park, ErrorKind::Transient),
        ] {
            assert_eq!(kind(&answer, how), expected, "{answer}");
        }
        assert_eq!(nack_error().kind(), throttled);
        assert_eq!(blocked_error("low on memory").kind(), throttled);
        // The library may report an old channel's error on a new channel with the same number.
        assert_eq!(
            no_channel_error(&failure(AMQPSoftError::PRECONDITIONFAILED)).kind(),
            ErrorKind::Transient
        );
    }

    #[test]
    fn refusals_at_connecting_are_distinguished() {
        let text = |kind: AMQPErrorKind| connect_error(&failure(kind)).chain();
        assert!(text(AMQPSoftError::ACCESSREFUSED.into()).contains("login is refused"));
        assert!(text(AMQPHardError::NOTALLOWED.into()).contains("virtual host"));
        assert!(text(AMQPHardError::INTERNALERROR.into()).contains("what it said"));
        let silent = connect_error(&Failure::MissingHeartbeatError.into());
        assert_eq!(silent.kind(), ErrorKind::Transient);
    }
}
