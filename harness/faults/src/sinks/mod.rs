//! The receiving end of each kind of sink.
//!
//! A new sink is one file here and one row in [`ALL`]. The file declares a [`SinkKind`], and
//! implements `Server` for a broker or `Destination` for anything else.

pub mod feed;
pub mod jsonl;
pub mod kafka;
mod kind;
pub mod nats;
pub mod rabbitmq;
pub mod redis;
pub mod redis_group;
mod registry;
pub mod servicebus;
pub mod sqs;
pub mod webhook;

use clap::builder::PossibleValue;

pub use kind::SinkKind;

/// Every kind, in the order of `--help`.
pub const ALL: &[SinkKind] = &[
    webhook::KIND,
    jsonl::KIND,
    servicebus::KIND,
    nats::KIND,
    rabbitmq::KIND,
    kafka::KIND,
    kafka::WITH_REGISTRY,
    redis::KIND,
    redis_group::CLUSTER,
    redis_group::SENTINEL,
    sqs::KIND,
    feed::KIND,
];

impl clap::ValueEnum for SinkKind {
    fn value_variants<'a>() -> &'a [Self] {
        ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.profile.name).help(self.about))
    }
}
