//! Random messages of `pgoutput`.
//!
//! Invariant: no bytes make the decoder panic or take memory beyond theirs.

#![no_main]

use postrider_postgres_replication::fuzzing;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| fuzzing::pgoutput(bytes));
