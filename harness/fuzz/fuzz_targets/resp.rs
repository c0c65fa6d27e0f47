//! Random bytes where Redis's replies should be.
//!
//! Invariant: no panic, and the same verdict however the bytes are split.

#![no_main]

#[path = "../../../crates/sinks/redis/src/replies.rs"]
mod replies;

use postrider_transport::Scanner;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let accepts = |size: usize| {
        let mut scanner = replies::ReplyScanner::default();
        bytes.chunks(size).all(|piece| scanner.scan(piece).is_ok())
    };
    assert_eq!(accepts(usize::MAX), accepts(1 + bytes.len() % 7));
});
