//! Keeps the current value of each series that the `metrics` macros record.
//!
//! **This crate is internal.** Depend on `postrider` or `postrider-app` instead.
//!
//! The formats for Prometheus and OTLP are in `postrider-telemetry`.

mod distribution;
mod recorder;

pub use distribution::{Distribution, SCHEMA, ZERO_THRESHOLD};
pub use recorder::{Metrics, Series, Value};
