//! The engine: moves records from a source to sinks. Start at [`Relay`], or at [`Subscription`] to
//! consume events without a broker.
//!
//! What lives here: leases and the trust window, lanes per key, publishing, retries, parking,
//! checkpoints, hand-over, retention, replay and subscriptions. What does not: any store or broker.
//! Invariant: a checkpoint covers only what is confirmed, filtered or among the dead letters.
//!
//! ```text
//! coordinator: join ▸ acquire ▸ [worker per partition] ▸ hand over
//! worker:      one pipeline per sink, all under one lease
//! pipeline:    read ▸ lanes per key ▸ publish ▸ confirm ▸ window ▸ checkpoint
//! ```

mod backlog;
mod circuit;
mod clock;
mod control_filter;
mod controls;
mod coordinator;
mod failpoint;
mod free_partition;
mod keeper;
mod lanes;
mod limiter;
mod log_limit;
mod metrics;
mod once;
mod options;
mod outage;
mod pace;
mod parked_alarm;
mod pause;
mod pipeline;
mod placement;
mod quota;
mod reading;
mod relay;
mod repeats;
mod replay;
mod reserve;
mod retaining;
mod rollback;
mod rules;
mod shared;
mod shares;
mod sinks;
mod status;
mod store_ops;
mod subscription;
mod trust;
mod window;
mod worker;

pub use clock::SystemClock;
pub use once::{OnceReport, Remaining};
pub use options::{Keeper, RelayOptions, Retain, SinkOptions};
pub use placement::{Placement, Slots, find_slot};
pub use relay::{Relay, RelayBuilder};
pub use replay::{Replay, ReplayDetails, ReplayProgress, ReplayReport};
pub use retaining::RETENTION_LEASE;
pub use rules::{RateLimit, SinkRules};
pub use shared::Shared;
pub use sinks::RelaySinks;
pub use status::{Fault, RecentFailure, RelayStatus, SinkSnapshot, SinkState, Snapshot};
pub use subscription::{Delivery, Subscription, SubscriptionOptions};
