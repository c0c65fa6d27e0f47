//! Judges the limits of an existing queue by its arguments.
//!
//! Invariant: a finding is only a warning. A policy that the sink cannot see may lift the limit, or
//! send the dropped messages to a dead-letter exchange.

use lapin::types::{AMQPValue, FieldTable};
use postrider_core::Notice;

use crate::codes::RABBITMQ_DROPS;

/// From this major version on, a quorum queue has a delivery limit by default.
const LIMITED_FROM: u8 = 4;

/// Returns a warning if a queue with these arguments drops events on a broker of `major_version`.
pub(crate) fn warn_of_drops(
    queue: &str,
    arguments: &FieldTable,
    major_version: Option<u8>,
) -> Option<Notice> {
    let has = |name: &str| arguments.contains_key(name);
    let read = |name: &str| {
        arguments.inner().get(name).and_then(AMQPValue::as_long_string).map(ToString::to_string)
    };
    let (queue_type, overflow) = (read("x-queue-type"), read("x-overflow"));
    if has("x-dead-letter-exchange") || queue_type.as_deref() == Some("stream") {
        return None;
    }
    let is_quorum = queue_type.as_deref() == Some("quorum");
    // A quorum queue treats `reject-publish-dlx` as `drop-head`.
    let rejects = overflow.as_deref().is_some_and(|overflow| {
        overflow == "reject-publish" || (overflow == "reject-publish-dlx" && !is_quorum)
    });
    let mut risks = Vec::new();
    if (has("x-max-length") || has("x-max-length-bytes")) && !rejects {
        risks.push("its oldest events at its length limit");
    }
    if is_quorum && !has("x-delivery-limit") && major_version >= Some(LIMITED_FROM) {
        risks.push("an event after 20 redeliveries");
    }
    if risks.is_empty() {
        return None;
    }
    let remedy = match (is_quorum, overflow) {
        (true, _) => {
            "give it the policy {\"overflow\": \"reject-publish\", \"delivery-limit\": \
             1000000000000000}"
        }
        // RabbitMQ applies no policy with `delivery-limit` to a classic queue.
        (false, None) => "give it the policy {\"overflow\": \"reject-publish\"}",
        // A classic queue's own argument wins over a policy.
        (false, Some(_)) => "empty and delete it, and declare it with x-overflow: reject-publish",
    };
    let problem = format!(
        "unless a policy prevents it, which the sink cannot see, the queue {queue:?} drops {}",
        risks.join(", and ")
    );
    Some(RABBITMQ_DROPS.notice(problem).with_remedy(remedy))
}
