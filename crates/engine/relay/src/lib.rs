//! The engine: moves records from a source to sinks. Start at [`Relay`], or at [`Subscription`] to
//! consume events without a broker.
//!
//! Invariant: a checkpoint covers only events that the sink confirmed, that its filter left out, or
//! that are stored as dead letters.
//!
//! ```text
//! coordinator: join ▸ acquire ▸ [worker per partition] ▸ hand over
//! worker:      one pipeline per sink, all under one lease
//! pipeline:    read ▸ lanes per key ▸ publish ▸ confirm ▸ window ▸ checkpoint
//! ```

mod call;
mod clock;
mod controls;
mod duties;
mod flow;
mod lanes;
mod leases;
mod metrics;
mod once;
mod options;
mod pipeline;
mod platform;
mod reading;
mod relay;
mod replay;
mod shared;
mod sinks;
mod start;
mod status;
mod store;
mod subscription;
mod window;
mod worker;

pub use clock::SystemClock;
pub use flow::rate::RateLimit;
pub use leases::placement::{Placement, Slots, find_slot};
pub use once::{OnceReport, Remaining};
pub use options::{Keeper, RelayOptions, Retain, SinkOptions};
pub use relay::{Relay, RelayBuilder};
pub use replay::{Replay, ReplayFailure, ReplayProgress, ReplayReport};
pub use shared::Shared;
pub use sinks::RelaySinks;
pub use start::Starter;
pub use status::{AttemptCounts, DeliveryLog, RecentDelivery, STALL_AFTER, StuckEvent};
pub use status::{Fault, RecentFailure, RelayStatus, SinkSnapshot, SinkState, Snapshot};
pub use store::retention::RETENTION_LEASE;
pub use subscription::{Delivery, Subscription, SubscriptionOptions};
