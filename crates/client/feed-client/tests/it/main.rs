//! The client against Postrider's server, and against servers that follow a script.
#![expect(clippy::unwrap_used, reason = "in a test, a panic is the report")]

mod cursor_file;
mod harness;
mod postrider;
mod scripted;
