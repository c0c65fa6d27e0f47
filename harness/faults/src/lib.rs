//! Real processes under injected faults, and the proof that nothing was lost.
//!
//! Invariant: a schedule is derived from its seed and number alone and can be played again; what is
//! true is read from the database's business rows, never from what a relay says.
//!
//! ```text
//! writers ──▶ database ──▶ postrider run (killed, stopped, starved …) ──▶ receiver or file
//!                 │                                                           │
//!                 └──────────── truth ───────▶ judge ◀────── arrived ─────────┘
//! ```

pub mod allowance;
pub mod answer;
pub mod broker;
pub mod changes;
pub mod clock;
pub mod cluster;
pub mod control;
pub mod cosmos;
pub mod deliveries;
pub mod destination;
mod disk;
pub mod driver;
pub mod field;
pub mod figure;
pub mod fixture;
mod fleet;
mod mysql_adapter;
mod mysql_cluster;
pub mod namespace;
pub mod ordinary;
pub mod outage;
pub mod play;
mod proxies;
pub mod relays;
pub mod request;
pub mod rolling;
mod routing;
pub mod run_plan;
pub mod runner;
pub mod schedule;
pub mod sinks;
pub mod soak;
pub mod sources;
pub mod takeover;
pub mod verdict;
pub mod writer;

pub use cluster::monitor;
