//! Converts the brokers' error codes and the client's failures into errors of the right kind.
//!
//! Invariant: an outage parks nothing. A fault of the event is permanent. A fault of one topic or
//! partition is throttled, because the relay would park an event with a transient error while other
//! topics go on. A fault of all brokers is transient, because then no event is confirmed.
//!
//! | what happened | kind |
//! |---|---|
//! | larger than the topic's `max.message.bytes`, refused by the topic's rules | permanent |
//! | no such topic | throttled; as `unroutable` says once it has been missing for 5 s |
//! | not permitted to write to the topic | throttled |
//! | too few in-sync replicas, no leader, no confirmation while brokers answer | throttled |
//! | the client's queue is full | throttled |
//! | the record's time is refused: a wrong clock causes this for every event | transient |
//! | no broker can be reached, login refused, the producer gave up, anything else | transient |

use postrider_core::{Error, ErrorKind, Evidence, Unroutable};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

use crate::codes;

const UNKNOWN: &str = "the event may or may not be stored";
/// OpenSSL's words for every certificate that it refuses, whatever the reason.
const UNVERIFIED: &str = "certificate verify failed";

/// Returns the error for an event whose topic does not exist.
pub(crate) fn unroutable_error(how: Unroutable, topic: &str) -> Error {
    let error = how.to_error(format!("the topic {topic} does not exist")).with_remedy(
        "create it, for example with postrider init --create-destinations; create_topics works \
             only with the brokers' auto.create.topics.enable",
    );
    add_evidence(error, Code::UnknownTopicOrPartition).with_code(codes::SINK_DESTINATION)
}

/// Attaches a broker's error code as evidence. Codes below -1 are the client's own, and are left
/// out.
pub(crate) fn add_evidence(error: Error, code: Code) -> Error {
    match code as i32 {
        ..-1 => error,
        number => error.with_evidence(Evidence::new(number, code.to_string())),
    }
}

/// Returns the error for an event that is too large, with the limit if the broker reports it.
pub(crate) fn too_large_error(topic: &str, bytes: usize, limit: Option<&str>) -> Error {
    let limit = limit.unwrap_or("fewer bytes");
    Error::permanent(format!(
        "the event's record has about {bytes} bytes, but the topic {topic} allows {limit} \
         (max.message.bytes)"
    ))
    .with_code(codes::KAFKA_SIZE)
}

/// Returns the error for an event that exceeds the `message.max.bytes` set in `librdkafka`.
pub(crate) fn client_limit_error(bytes: usize, limit: usize) -> Error {
    Error::permanent(format!(
        "the event's record has about {bytes} bytes, but the sink allows {limit} \
         (message.max.bytes in librdkafka)"
    ))
    .with_code(codes::KAFKA_SIZE)
}

/// Returns whether another record of the same request may have caused this code. The event must
/// then be sent alone, to find out whether it is the cause.
pub(crate) fn is_batch_wide(code: Code) -> bool {
    is_size(code)
        || matches!(
            code,
            Code::InvalidRecord | Code::InvalidDifferentRecord | Code::InvalidTimestamp
        )
}

/// Returns whether a code is about the size of a record.
pub(crate) fn is_size(code: Code) -> bool {
    matches!(
        code,
        Code::MessageSizeTooLarge | Code::MessageBatchTooLarge | Code::InvalidMessageSize
    )
}

/// Returns whether a code says that the topic, or a partition of it, is not there.
pub(crate) fn is_missing(code: Code) -> bool {
    matches!(code, Code::UnknownTopicOrPartition | Code::UnknownTopic | Code::UnknownPartition)
}

/// Returns the error for an event that was not confirmed. `health` says whether all brokers are
/// down, and has the client's last error.
pub(crate) fn delivery_error(code: Code, topic: &str, health: (bool, Option<String>)) -> Error {
    add_evidence(classify_delivery(code, topic, health), code)
}

fn classify_delivery(code: Code, topic: &str, health: (bool, Option<String>)) -> Error {
    let (all_down, last_error) = health;
    let denied = || format!("the user may not write to the topic {topic}");
    let error = match code {
        // The next call's check of the topic shows whether it stays missing.
        _ if is_missing(code) => return unroutable_error(Unroutable::Retry, topic),
        Code::InvalidTopic => Error::permanent(format!("{topic} is not a valid topic name")),
        Code::TopicAuthorizationFailed => Error::throttled(denied())
            .with_remedy("grant it Write and Describe")
            .with_code(codes::KAFKA_WRITE_RIGHT),
        Code::InvalidRecord => Error::permanent(format!(
            "the broker rejected the record for the topic {topic}: validation failed"
        ))
        .with_remedy("see the broker's log")
        .with_code(codes::KAFKA_RECORD),
        // Not permanent, because a wrong clock or a backlog causes this for every event. If other
        // events are confirmed, the relay parks this event after `max_attempts`.
        Code::InvalidTimestamp => Error::transient(format!(
            "the topic {topic} refuses the record's timestamp (message.timestamp.before.max.ms, \
             message.timestamp.after.max.ms)"
        ))
        .with_remedy("check the clocks, or set record_time = \"sent\""),
        Code::PolicyViolation => Error::throttled(format!(
            "the broker rejected the record for the topic {topic}: it violates a policy of the \
             broker"
        ))
        .with_code(codes::KAFKA_RECORD),
        // Brokers give a producer id only to a login that may write to some topic.
        Code::ClusterAuthorizationFailed => Error::transient(denied())
            .with_remedy(
                "grant it Write and Describe (before Kafka 2.8, also IdempotentWrite on the \
                 cluster)",
            )
            .with_code(codes::KAFKA_WRITE_RIGHT),
        Code::NotEnoughReplicas | Code::NotEnoughReplicasAfterAppend | Code::ISRInsufficient => {
            Error::throttled(format!("the topic {topic} has too few in-sync replicas now"))
                .with_code(codes::KAFKA_IN_SYNC)
        }
        Code::NotLeaderForPartition
        | Code::LeaderNotAvailable
        | Code::ReplicaNotAvailable
        | Code::KafkaStorageError => {
            Error::throttled(format!("a partition of the topic {topic} has no leader now"))
        }
        Code::MessageTimedOut | Code::RequestTimedOut | Code::OperationTimedOut if all_down => {
            Error::transient(format!("no broker can be reached; {UNKNOWN}"))
                .with_code(last_error.as_deref().and_then(classify_client_error))
        }
        // Throttled, because the silence may affect only one partition.
        Code::MessageTimedOut | Code::RequestTimedOut | Code::OperationTimedOut => {
            Error::throttled(format!(
                "the topic {topic} did not confirm the event in time: a partition may lack its \
                 leader or in-sync replicas, or a quota may delay the sink; {UNKNOWN}"
            ))
            .with_code(codes::KAFKA_IN_SYNC)
        }
        Code::QueueFull => {
            Error::throttled("the Kafka client's send queue stayed full until the timeout")
        }
        Code::PurgeQueue | Code::PurgeInflight => Error::transient(format!(
            "the producer was closed before the broker answered; {UNKNOWN}"
        )),
        _ => Error::transient(format!("the topic {topic} did not confirm the event; {UNKNOWN}"))
            .with_source(code.to_string()),
    };
    match (error.kind(), last_error) {
        (ErrorKind::Permanent, _) | (_, None) => error,
        (kind, Some(text)) => change_kind(&error, kind).with_source(text),
    }
}

/// Returns the error for events that were not sent because the producer had a fatal error.
pub(crate) fn fatal_error(why: String) -> Error {
    Error::transient(format!("the producer had a fatal error and will be replaced; {UNKNOWN}"))
        .with_source(why)
}

/// Returns the error for a failed metadata request.
pub(crate) fn metadata_error(error: &KafkaError, health: (bool, Option<String>)) -> Error {
    let code = error.rdkafka_error_code().map_or_else(String::new, |code| code.to_string());
    let asked = Error::transient("connect to Kafka: no broker answered in time");
    asked
        .with_code(health.1.as_deref().and_then(classify_client_error))
        .with_source(health.1.unwrap_or(code))
}

/// Returns the error for a client that could not be created. The library's text names files and
/// settings, but no values.
pub(crate) fn create_error(error: &KafkaError) -> Error {
    let text = match error {
        KafkaError::ClientCreation(text) => text.clone(),
        KafkaError::ClientConfig(_, text, name, _) => format!("{name}: {text}"),
        other => other.to_string(),
    };
    Error::transient("connect to Kafka: the settings or certificates can't be used")
        .with_source(text)
}

/// Returns an error with the same text, remedy, code and evidence, and this kind.
fn change_kind(error: &Error, kind: ErrorKind) -> Error {
    let changed = error.to_notice().to_error(kind);
    error.evidence().cloned().into_iter().fold(changed, Error::with_evidence)
}

/// Returns the same error as `Throttled`, so that it parks no event.
pub(crate) fn throttle_error(error: &Error) -> Error {
    change_kind(error, ErrorKind::Throttled { retry_after: None })
}

/// Converts a topic's error into a transient one for `Sink::check`. That check writes nothing, so a
/// denial gets the general code `SINK_RIGHTS` instead of `KAFKA_WRITE_RIGHT`.
pub(crate) fn start_error(error: &Error) -> Error {
    let is_denied = error.code() == Some(codes::KAFKA_WRITE_RIGHT);
    change_kind(error, ErrorKind::Transient).with_code(is_denied.then_some(codes::SINK_RIGHTS))
}

/// Returns the text of the client's error. For a refused certificate, librdkafka advises a setting
/// that the sink does not accept, so that advice is replaced.
pub(crate) fn correct_advice(text: String) -> String {
    let Some((start, _)) = text.split_once(UNVERIFIED) else { return text };
    format!(
        "{start}{UNVERIFIED}: the broker's certificate is not trusted, has expired, or is for \
         another host; set ca_file to the PEM file of the CA that issued it, or of the certificate \
         itself if it is self-signed"
    )
}

/// Names the cause of the client's last error, which librdkafka gives only as text.
fn classify_client_error(text: &str) -> Option<&'static postrider_core::Code> {
    let causes = [
        ("SASL authentication error", codes::NET_LOGIN),
        (UNVERIFIED, codes::TLS_TRUST),
        ("Failed to resolve", codes::NET_NAME),
        ("Connection refused", codes::NET_CONNECT),
        ("No route to host", codes::NET_CONNECT),
        ("Network is unreachable", codes::NET_CONNECT),
    ];
    causes.into_iter().find_map(|(phrase, code)| text.contains(phrase).then_some(code))
}

#[cfg(test)]
mod tests {
    use super::*;

    const THROTTLED: ErrorKind = ErrorKind::Throttled { retry_after: None };

    #[test]
    fn each_code_has_its_kind() {
        let of = |code, down| delivery_error(code, "orders", (down, None));
        for (code, kind, part) in [
            (Code::UnknownTopicOrPartition, THROTTLED, "orders does not exist"),
            (Code::UnknownTopic, THROTTLED, "create_topics"),
            (Code::UnknownPartition, THROTTLED, "does not exist"),
            (Code::InvalidTopic, ErrorKind::Permanent, "orders"),
            (Code::TopicAuthorizationFailed, THROTTLED, "grant it Write"),
            (Code::InvalidRecord, ErrorKind::Permanent, "validation failed"),
            (Code::InvalidTimestamp, ErrorKind::Transient, "record_time"),
            (Code::PolicyViolation, THROTTLED, "policy"),
            (Code::ClusterAuthorizationFailed, ErrorKind::Transient, "IdempotentWrite"),
            (Code::NotEnoughReplicas, THROTTLED, "in-sync"),
            (Code::NotEnoughReplicasAfterAppend, THROTTLED, "in-sync"),
            (Code::NotLeaderForPartition, THROTTLED, "no leader"),
            (Code::LeaderNotAvailable, THROTTLED, "no leader"),
            (Code::KafkaStorageError, THROTTLED, "no leader"),
            (Code::MessageTimedOut, THROTTLED, "in time"),
            (Code::RequestTimedOut, THROTTLED, "in time"),
            (Code::QueueFull, THROTTLED, "queue"),
            (Code::PurgeQueue, ErrorKind::Transient, "was closed"),
            (Code::PurgeInflight, ErrorKind::Transient, "may or may not"),
            (Code::OutOfOrderSequenceNumber, ErrorKind::Transient, "may or may not"),
            (Code::InvalidProducerEpoch, ErrorKind::Transient, "may or may not"),
        ] {
            let error = of(code, false);
            assert_eq!(error.kind(), kind, "{code:?}: {}", error.chain());
            assert!(error.chain().contains(part), "{code:?}: {}", error.chain());
        }
        let outage = of(Code::MessageTimedOut, true);
        assert_eq!(outage.kind(), ErrorKind::Transient);
        assert!(outage.chain().contains("no broker"), "{}", outage.chain());
        assert_eq!(unroutable_error(Unroutable::Park, "orders").kind(), ErrorKind::Permanent);
    }

    #[test]
    fn the_clients_complaint_is_added_to_transient_errors() {
        let health = || (true, Some("sasl: wrong password".to_owned()));
        let of = |code| delivery_error(code, "orders", health()).chain();
        assert!(of(Code::MessageTimedOut).ends_with(": sasl: wrong password"));
        assert!(!of(Code::InvalidRecord).contains("sasl"));
    }

    #[test]
    fn only_a_brokers_code_is_evidence() {
        let of = |code| delivery_error(code, "orders", (false, Some("a complaint".into())));
        let denied = throttle_error(&of(Code::TopicAuthorizationFailed));
        let evidence = denied.evidence().unwrap();
        assert_eq!(evidence.status(), Some("29"));
        assert!(evidence.answer().contains("Topic authorization failed"));
        assert_eq!(of(Code::MessageTimedOut).evidence(), None);
    }

    #[test]
    fn a_size_is_reported_with_the_limit() {
        let error = too_large_error("orders", 3_000, Some("2000"));
        assert_eq!(error.kind(), ErrorKind::Permanent);
        assert!(
            error.chain().contains("3000") && error.chain().contains("2000"),
            "{}",
            error.chain()
        );
        for code in [Code::MessageSizeTooLarge, Code::MessageBatchTooLarge] {
            assert!(is_size(code) && is_batch_wide(code));
        }
        assert!(is_batch_wide(Code::InvalidDifferentRecord) && !is_size(Code::InvalidRecord));
    }
}
