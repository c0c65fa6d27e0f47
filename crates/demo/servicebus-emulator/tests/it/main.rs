//! Tests of the emulator with Microsoft's SDKs and a Rust client.
//!
//! Invariant: each test has an emulator of its own on a free port, and leaves nothing behind.

mod client;
mod durability;
mod program;
mod sdk;
mod steps;
