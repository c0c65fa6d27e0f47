//! Judges the limits of an existing queue by its arguments.
//!
//! Invariant: events wait for a limit that the arguments show. The broker's default delivery limit
//! gets only a warning, because the arguments look the same if a policy has lifted it.

use lapin::types::{AMQPValue, FieldTable};
use postrider_core::Notice;

use crate::codes::{RABBITMQ_DELIVERY_LIMIT, RABBITMQ_LENGTH_LIMIT};

/// From this major version on, a quorum queue has a delivery limit by default.
const LIMITED_FROM: u8 = 4;

/// Returns how a queue with these arguments drops events on a broker of `major_version`.
pub(crate) fn find_drops(
    queue: &str,
    arguments: &FieldTable,
    major_version: Option<u8>,
) -> Vec<Notice> {
    let has = |name: &str| arguments.contains_key(name);
    let read = |name: &str| {
        arguments.inner().get(name).and_then(AMQPValue::as_long_string).map(ToString::to_string)
    };
    let (queue_type, overflow) = (read("x-queue-type"), read("x-overflow"));
    let mut notices = Vec::new();
    if has("x-dead-letter-exchange") || queue_type.as_deref() == Some("stream") {
        return notices;
    }
    let is_quorum = queue_type.as_deref() == Some("quorum");
    // A quorum queue treats `reject-publish-dlx` as `drop-head`.
    let rejects = overflow.as_deref().is_some_and(|overflow| {
        overflow == "reject-publish" || (overflow == "reject-publish-dlx" && !is_quorum)
    });
    if (has("x-max-length") || has("x-max-length-bytes")) && !rejects {
        notices.push(RABBITMQ_LENGTH_LIMIT.notice(format!(
            "the queue {queue:?} drops its oldest events at its length limit, unless a policy \
             prevents it, which the sink cannot see"
        )));
    }
    if is_quorum && !has("x-delivery-limit") && major_version >= Some(LIMITED_FROM) {
        let problem = format!(
            "the queue {queue:?} drops an event after 20 redeliveries, unless a policy prevents \
             it, which the sink cannot see"
        );
        let remedy = "give it the policy {\"delivery-limit\": 1000000000000000}";
        notices.push(RABBITMQ_DELIVERY_LIMIT.notice(problem).with_remedy(remedy));
    }
    notices
}
