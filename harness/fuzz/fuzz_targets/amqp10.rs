//! Random bytes where Service Bus's AMQP 1.0 frames should be.
//!
//! Invariant: no panic, and the same verdict however the bytes are split.

#![no_main]

#[path = "../../../crates/sinks/servicebus/src/frames.rs"]
mod frames;

use postrider_transport::{FrameRules, FrameScanner, Scanner};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let accepts = |size: usize| {
        let mut scanner = FrameScanner::new(frames::FrameLimits::default());
        bytes.chunks(size).all(|piece| scanner.scan(piece).is_ok())
    };
    assert_eq!(accepts(usize::MAX), accepts(1 + bytes.len() % 7));
    // Also as a body, which needs no matching size.
    let _ = frames::FrameLimits::default().check_body(&[], bytes);
});
