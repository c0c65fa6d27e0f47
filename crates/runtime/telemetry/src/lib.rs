//! Logs, metrics and their export by OTLP, for a process that runs routes.

pub mod logging;
pub mod metrics;
#[cfg(feature = "otlp")]
mod otlp;
mod owner;
mod platform;
mod repeats;
mod spool;
mod stderr;
