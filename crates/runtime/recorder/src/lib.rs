//! Keeps the current value of each series that the `metrics` macros record.
//!
//! It runs for every event, so it is a crate of its own: the rest of the binary's code is not
//! optimised. The formats for Prometheus and OTLP are in the binary.

mod distribution;
mod recorder;

pub use distribution::{Distribution, SCHEMA, ZERO_THRESHOLD};
pub use recorder::{Metrics, Series, Value};
