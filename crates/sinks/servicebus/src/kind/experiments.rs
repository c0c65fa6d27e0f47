//! The probe's experiments with Service Bus: a repeated id, the largest message, and a missing
//! queue or topic.
//!
//! Invariant: a failure that does not disprove an assumption, such as a timeout, is reported as
//! inconclusive.

use std::error::Error as _;

use postrider_adapter::Observation::{self, AsAssumed, Inconclusive, Otherwise};
use postrider_adapter::{Assumptions, Experiment, run_bounded};
use postrider_core::{Outcome, PartitionId, Publish, Record, Result, Sink};

use crate::codes;
use crate::error::Rejection;

/// What Postrider's Service Bus emulator assumes about the real service, each with an id for the
/// probe's report.
pub(super) const ASSUMPTIONS: Assumptions = &[
    ("login", "the service accepts the token, and opens a link for sending"),
    ("accepted", "the service accepts messages that have a session id and a partition key"),
    ("size-limit", "the link announces a maximum message size between 256 KiB and 100 MiB"),
    ("largest", "the service accepts a message just below the maximum size"),
    ("repeat", "the service accepts a message with a repeated id without an error"),
    ("missing-entity", "the service answers with not-found if the entity is missing"),
    ("reconnect", "the service opens a new link after the connection was cut"),
    (
        "duplicates",
        "with duplicate detection, a message that is sent twice with the same id is \
         received only once",
    ),
    ("session-order", "receivers get a session's messages in the order of sending"),
    ("oversize", "the service rejects a message above the size limit, and keeps the link open"),
    ("throttling", "the service signals throttling with com.microsoft:server-busy"),
    ("full-entity", "a full entity answers amqp:resource-limit-exceeded"),
    ("token-renewal", "the service accepts a renewed token on an open connection"),
    ("entra", "the service accepts a Microsoft Entra ID token"),
];

const KIB: usize = 1024;
/// The expected payload limit: between the message limits of the standard and the premium tier,
/// less the room that the sink reserves for properties.
const LIMITS: std::ops::RangeInclusive<usize> = 255 * KIB..=100 * KIB * KIB;
/// The largest message that the probe sends.
const MAX_SENT_BYTES: usize = KIB * KIB;

/// Runs the experiments with the probe's sink.
pub(super) async fn run_experiments(
    experiment: Experiment<'_>,
) -> Result<Vec<(&'static str, Observation)>> {
    let Experiment { sink, build_record, .. } = experiment;
    let mut observations = vec![("missing-entity", ask_for_missing_entity(&experiment).await)];
    let small = build_record(0)?;
    if let AsAssumed(_) = send(sink, &small).await? {
        observations.push(("repeat", send(sink, &small).await?));
    }
    let Some(limit) = sink.capabilities().max_event_bytes else {
        observations.push(("size-limit", Otherwise("the link announces no limit".to_owned())));
        return Ok(observations);
    };
    let text = format!("the limit leaves {limit} bytes for a payload");
    let size_limit = if LIMITS.contains(&limit) { AsAssumed(text) } else { Otherwise(text) };
    observations.push(("size-limit", size_limit));
    // Stay 1 KiB below the limit, to leave room for a CloudEvents envelope.
    let largest = if limit <= MAX_SENT_BYTES {
        send(sink, &build_record(limit.saturating_sub(KIB))?).await?
    } else {
        Inconclusive("the probe does not send messages above 1 MiB".to_owned())
    };
    observations.push(("largest", largest));
    Ok(observations)
}

async fn send(sink: &dyn Sink, record: &Record) -> Result<Observation> {
    let partition = PartitionId::new("probe")?;
    let call = Publish::new(&partition, std::slice::from_ref(record));
    Ok(match sink.publish(call).await.pop() {
        Some(Outcome::Confirmed | Outcome::Duplicate) => {
            AsAssumed(format!("a payload of {} bytes was accepted", record.event.payload().len()))
        }
        // Only a rejection by the service disproves the assumption. If the sink itself refused the
        // event, the service never saw it.
        Some(Outcome::Failed(error)) if error.source().is_some_and(|it| it.is::<Rejection>()) => {
            Otherwise(error.chain())
        }
        Some(Outcome::Failed(error)) => Inconclusive(error.chain()),
        Some(Outcome::HeldBack) | None => Inconclusive("the message was not sent".to_owned()),
    })
}

async fn ask_for_missing_entity(experiment: &Experiment<'_>) -> Observation {
    let Some(sink) = (experiment.build_misdirected)("entity") else {
        return Inconclusive("the login is valid for only one entity".to_owned());
    };
    let result = run_bounded(sink.check()).await;
    let _ = run_bounded(sink.close()).await;
    match result {
        Ok(()) => {
            Otherwise("the service opened a link to an entity that does not exist".to_owned())
        }
        Err(error) if error.code() == Some(codes::SINK_DESTINATION) => AsAssumed(error.chain()),
        Err(error) => Inconclusive(error.chain()),
    }
}
