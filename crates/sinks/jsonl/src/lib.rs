//! Writes events as JSON lines, to a file or standard output.
//!
//! Invariant: an event is confirmed only after its whole line was written and flushed, and by
//! default synced to disk. A confirmed line is never merged with another line.

mod build;
mod config;
mod encode;
mod error;
#[cfg(feature = "kind")]
pub mod kind;
mod log_file;
mod platform;
mod publish;
mod rotation;
mod writer;

pub use config::JsonlConfig;
pub use publish::JsonLines;
