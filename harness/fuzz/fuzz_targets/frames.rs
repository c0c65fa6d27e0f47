//! Random bytes where a server's messages should be.
//!
//! Invariant: no bytes make the wire's own decoder panic or take memory beyond theirs.

#![no_main]

use postrider_postgres_replication::fuzzing;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| fuzzing::parse_frames(bytes));
