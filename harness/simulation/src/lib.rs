//! The real relay in a seeded simulation: fake clock, memory store and sink, injected faults.
//!
//! Invariant: a scenario is a function of its seed, so that a failure can be reproduced.

mod checks;
mod fleet;
mod fleet_relay;
mod later;
mod scenario;
mod simulation;

pub use fleet::{RelayLoss, run_fleet};
pub use scenario::{Outcome, run_scenario};
