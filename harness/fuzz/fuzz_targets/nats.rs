//! Random bytes where a NATS server's frames should be.
//!
//! Invariant: no panic, and a frame depends on exactly its own bytes.

#![no_main]

#[path = "../../../crates/sinks/nats/src/wire.rs"]
mod wire;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let mut rest = bytes;
    while let Ok(Some((frame, length))) = wire::parse_frame(rest) {
        assert_eq!(wire::parse_frame(&rest[..length - 1]), Ok(None));
        assert_eq!(wire::parse_frame(&rest[..length]), Ok(Some((frame, length))));
        rest = &rest[length..];
    }
});
