//! The end-to-end check behind `postrider probe`.
//!
//! Invariant: the probe opens only the test outbox that it has planned, never the user's outbox.

mod meter;
pub mod plan;
pub mod report;
mod sockets;
pub mod steps;
