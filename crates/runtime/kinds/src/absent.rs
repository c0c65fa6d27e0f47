//! What the sinks declare about themselves, for a build that lacks their adapters.
//!
//! Such a build cannot ask the adapter. Yet `config new` must name the missing feature, and must
//! not take a queue's URL for a webhook's.
//!
//! Invariant: each row equals what its adapter declares. A test compares them.

use postrider_adapter::AddressForm::{
    self, Arn, AwsEndpoint, Containing, Exactly, File, HttpExcept, Scheme,
};

pub(crate) fn list_forms(kind: &str) -> &'static [AddressForm] {
    match kind {
        "webhook" => &[HttpExcept(".servicebus.windows.net")],
        "servicebus" => &[Containing("endpoint=sb://")],
        "kafka" => &[Scheme(&["kafka"])],
        "nats" => &[Scheme(&["nats", "tls"])],
        "rabbitmq" => &[Scheme(&["amqp", "amqps"])],
        "rabbitmq-stream" => &[Scheme(&["rabbitmq-stream"])],
        "redis" => &[Scheme(&["redis", "rediss"])],
        "sqs" => &[AwsEndpoint(&["sqs", "sqs-fips", "queue"])],
        "sns" => &[Arn("sns")],
        "jsonl" => &[Exactly("-"), File(&[".jsonl", ".ndjson"])],
        _ => &[],
    }
}
