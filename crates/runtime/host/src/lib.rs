//! Runs routes. A route is one source with its sinks, as a configuration file describes it.
//!
//! **This crate is internal.** Depend on `postrider` or `postrider-app` instead.
//!
//! This crate loads the file, delivers, obeys controls, reloads and reports readiness. It knows no
//! adapter by name, prints nothing and handles no signal.

pub mod build;
mod bulletin;
pub mod config;
pub mod control;
pub mod destinations;
pub mod error;
pub mod first_checkpoints;
pub mod fleet;
mod gauges;
mod handle;
pub mod health;
mod history_format;
mod local_metrics;
pub mod owner;
pub mod partitions;
pub mod plan;
mod platform;
pub mod progress;
mod reason;
pub mod reload;
pub mod rename;
pub mod replay;
mod route;
mod running;
pub mod serve;
mod settle;
pub mod setups;
pub mod skip;
pub mod stand_in;
mod start;
pub mod tls;
mod unreadable;

pub use fleet::{Fleet, FleetHandle};
pub use gauges::to_f64;
pub use handle::RouteHandle;
pub use reason::Reason;
pub use route::{Route, run_routes};
pub use running::{ProgressSnapshot, RunningRelay, StartResult};
pub use start::is_same_process;
pub use start::{Observer, RouteOptions, build_relay, open, open_unchecked, open_with};
