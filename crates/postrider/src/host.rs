//! Runs what configuration files describe, as the binary does, within your own program.

pub use postrider_adapter::Kinds;
pub use postrider_host::{Observer, Reason, Route, RouteHandle, run_routes};
pub use postrider_kinds::KINDS;

/// The settings of a route's file. [`RouteHandle::config`] has those that are in force.
pub mod config {
    pub use postrider_host::config::{Config, LogConfig, TraceConfig};
}

/// An operator's actions, such as pause, skip and requeue.
pub mod control {
    pub use postrider_core::{DeadLetterFilter, DeadLetterId, DeadLetterState};
    pub use postrider_host::control::{Operator, Scope};
    pub use postrider_host::settle::SettleAction;
}
