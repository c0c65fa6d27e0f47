//! Ends a stream connection on which the server sends much more than the sink asked for.
//!
//! Invariant: only a connection that has subscribed accepts chunks, which may have 4 GiB each.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use postrider_transport::{Allowance, FrameBody, FrameRules, Violation};

use super::wire::{Input, delivery_header_bytes};

/// Checks the header of each frame that arrives on one connection.
#[derive(Default)]
pub(crate) struct FloodRules {
    pub(crate) has_subscribed: Arc<AtomicBool>,
    allowance: Allowance,
}

impl FrameRules for FloodRules {
    /// A frame starts with its size, key and version. The size counts the key and the version too.
    const HEAD_BYTES: usize = 4 + 2 + 2;

    fn check_head(&mut self, head: &[u8]) -> Result<FrameBody, Violation> {
        let mut input = Input(head);
        let (Some(size @ 4..), Some(key), Some(version)) = (input.u32(), input.u16(), input.u16())
        else {
            return Err("a frame that is shorter than its header");
        };
        let chunk_header = delivery_header_bytes(key, version);
        if chunk_header.is_some() && !self.has_subscribed.load(Ordering::Relaxed) {
            return Err("messages without a subscription");
        }
        self.allowance.spend(chunk_header.unwrap_or(size as usize))?;
        Ok(FrameBody::Skip(size as usize - 4))
    }

    fn record_sent(&mut self, bytes: usize) {
        self.allowance.record_sent(bytes);
    }
}
