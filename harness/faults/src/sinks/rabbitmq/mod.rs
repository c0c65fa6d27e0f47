//! RabbitMQ: schedules take turns at a queue and a stream.

mod client;
mod queue;
mod stream;

use super::kind::{SinkKind, Start};
use crate::schedule::SinkProfile;
use queue::Queue;
use stream::Stream;

/// `--sink rabbitmq`.
pub const KIND: SinkKind = SinkKind {
    profile: SinkProfile::new("rabbitmq"),
    about: "Messages in a queue of RabbitMQ",
    start: Start::Broker(|schedule, takes| {
        if schedule.index % 2 == 1 {
            Ok(Box::new(Stream::start(takes)?))
        } else {
            Ok(Box::new(Queue::start(schedule, takes)?))
        }
    }),
};
