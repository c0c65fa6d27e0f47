//! Random bytes where a client of the Service Bus emulator should speak.
//!
//! Invariant: no bytes make a connection panic, loop, or write what is no frame.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| postrider_servicebus_emulator::fuzzing::connection(
    bytes
));
