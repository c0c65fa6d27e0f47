//! Runs routes. A route is one source with its sinks, as a configuration file describes it.
//!
//! **This crate is internal.** Depend on `postrider` or `postrider-app` instead.
//!
//! This crate loads the file, delivers, obeys controls, reloads and reports readiness. It knows no
//! adapter by name, prints nothing and handles no signal.

mod admission;
pub mod build;
mod bulletin;
pub mod config;
pub mod consumers;
pub mod control;
pub mod destinations;
pub mod error;
pub mod fleet;
mod gauges;
mod handle;
pub mod health;
mod history_format;
mod local_metrics;
pub mod obedience;
pub mod owner;
pub mod partitions;
mod pauses;
pub mod plan;
mod platform;
mod presence;
pub mod progress;
mod reason;
pub mod reload;
pub mod replay;
mod route;
mod running;
pub mod serve;
pub mod settle;
pub mod setups;
pub mod skip;
mod skip_state;
pub mod stand_in;
mod start;
pub mod starts;
pub mod tls;

pub use fleet::{Fleet, FleetHandle};
pub use gauges::to_f64;
pub use handle::RouteHandle;
pub use reason::Reason;
pub use route::{Route, run_routes};
pub use running::{ProgressSnapshot, RunningRelay, StartResult};
pub use start::{Observer, RouteOptions, build_relay, is_same_process, open, open_unchecked};
