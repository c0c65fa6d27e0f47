//! The source of time for all of Postrider.
//!
//! Invariant: `elapsed` never goes back, even if the wall clock is changed.

use std::time::Duration;

use async_trait::async_trait;

use crate::Timestamp;

/// A wall clock, a monotonic clock, and a way to wait.
#[async_trait]
pub trait Clock: Send + Sync + 'static {
    /// Returns the wall-clock time. Use it for display and in protocols, never for leases.
    fn now(&self) -> Timestamp;

    /// Returns the monotonic time since a fixed moment. It keeps running while the process is
    /// stopped.
    fn elapsed(&self) -> Duration;

    /// Waits for `duration`. Cancel-safe.
    async fn sleep(&self, duration: Duration);
}
