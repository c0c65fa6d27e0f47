//! `doctor` against real servers: a cause is seeded, named, remedied, and gone.
//!
//! Invariant: a cause is seeded alone, and no other problem or warning may show beside it,
//! except that events wait or are parked.

#[cfg(feature = "sqs")]
mod aws;
mod case;
#[cfg(feature = "sqs")]
mod destinations;
mod installation;
#[cfg(feature = "kafka")]
mod kafka;
mod local;
mod postgres;
mod rabbitmq;
mod refusals;
mod relays;
mod sinks;
