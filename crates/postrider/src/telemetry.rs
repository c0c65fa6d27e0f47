//! The binary's logs, traces and metrics, for your own program.

/// Logs and traces, as the settings in `[log]` and `[trace]` describe them.
pub mod logging {
    pub use postrider_telemetry::logging::{Tracing, start};
}

/// The recorder whose metrics a console serves.
pub mod metrics {
    pub use postrider_telemetry::metrics::{Metrics, install};
}
