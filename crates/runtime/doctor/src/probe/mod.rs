//! The end-to-end check behind `postrider probe`.
//!
//! What lives here: the plan, the steps, their measurements, and the report. What does not: what
//! differs between kinds (`compose/scratch_*.rs`), and printing (`commands/probe.rs`).
//! Invariant: it opens only the configuration of its plan, never the user's outbox.

mod meter;
pub mod plan;
pub mod report;

mod sockets;
pub mod steps;
