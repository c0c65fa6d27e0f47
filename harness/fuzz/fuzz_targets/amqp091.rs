//! Random bytes where RabbitMQ's AMQP 0-9-1 frames should be.
//!
//! Invariant: no panic, and the same verdict however the bytes are split.

#![no_main]
#![expect(dead_code, reason = "only the sink uses the rest of these files")]

#[path = "../../../crates/sinks/rabbitmq/src/frames.rs"]
mod frames;

use postrider_transport::{FrameRules, FrameScanner, Scanner};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let accepts = |size: usize| {
        let mut scanner = FrameScanner::new(frames::FrameLimits::default());
        bytes.chunks(size).all(|piece| scanner.scan(piece).is_ok())
    };
    assert_eq!(accepts(usize::MAX), accepts(1 + bytes.len() % 7));
    // Also as the body of a method and of a header, which needs no matching size.
    for kind in [1, 2] {
        let _ = frames::FrameLimits::default().check_body(&[kind; 7], bytes);
    }
});
