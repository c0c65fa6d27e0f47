//! Keeps the current value of each series that the `metrics` macros record.
//!
//! **This crate is internal.** Depend on `postrider` or `postrider-app` instead. What earlier
//! releases offered here keeps working, but new hidden items may change in any release.
//!
//! The formats for Prometheus and OTLP are in `postrider-telemetry`.

mod distribution;
mod recorder;

pub use distribution::{Distribution, SCHEMA, ZERO_THRESHOLD};
pub use recorder::{Metrics, Series, Value};
