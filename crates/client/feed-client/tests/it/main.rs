//! The client against Postrider's server, and against servers that follow a script.
//!
//! What lives here: one test binary. What does not: crashes (the facade's example `feed_reader`),
//! and other stores (`cargo xtask faults --sink http-feed`).
#![expect(clippy::unwrap_used, reason = "in a test, a panic is the report")]

mod cursor_file;
mod harness;
mod postrider;
mod scripted;
