//! Test suites that every store, source and sink must pass, with fault injection and an oracle.
//!
//! To test a sink, implement [`sink::SinkHarness`] and call [`sink_suite!`] in a test file.
//! [`source_suite!`] and [`store_suite!`] work the same way.
//!
//! Invariant: a behaviour uses only the traits of `postrider-core` and its harness, so it applies
//! to every implementation. Every behaviour is listed in its macro.

pub mod clock;
pub mod faulty;
pub mod oracle;
pub mod samples;
pub mod sink;
pub mod source;
pub mod store;

mod listing;
