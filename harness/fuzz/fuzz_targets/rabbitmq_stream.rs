//! Random bytes where the frames of RabbitMQ's stream protocol should be.
//!
//! Invariant: no panic, and the same verdict however the bytes are split.

#![no_main]
#![expect(dead_code, reason = "only the sink uses the rest of these files")]

#[path = "../../../crates/sinks/rabbitmq/src/stream/chunk.rs"]
mod chunk;
#[path = "../../../crates/sinks/rabbitmq/src/codes.rs"]
mod codes;
#[path = "../../../crates/sinks/rabbitmq/src/stream/error.rs"]
mod error;
#[path = "../../../crates/sinks/rabbitmq/src/stream/flood.rs"]
mod flood;
#[path = "../../../crates/sinks/rabbitmq/src/stream/message_id.rs"]
mod message_id;
#[path = "../../../crates/sinks/rabbitmq/src/stream/read_buffer.rs"]
mod read_buffer;
#[path = "../../../crates/sinks/rabbitmq/src/stream/wire.rs"]
mod wire;

use postrider_transport::{FrameScanner, Scanner};
use wire::{Frame, Input};

fn read_frames(bytes: &[u8]) -> Option<()> {
    let mut incoming = read_buffer::ReadBuffer::default();
    for piece in bytes.chunks(1 + bytes.len() % 251) {
        incoming.reserve().extend_from_slice(piece);
        while incoming.advance().ok()? {
            if let Frame::Deliver { header, .. } = incoming.frame()? {
                chunk::ChunkHeader::read(header)?;
                while incoming.advance_piece(4).ok()? {
                    let (chunk::Entry::Message(mut rest) | chunk::Entry::SubBatch(mut rest)) =
                        chunk::Entry::read(incoming.current())?;
                    incoming.skip(&mut rest).ok()?;
                }
            }
        }
    }
    Some(())
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let accepts = |size: usize| {
        let mut scanner = FrameScanner::new(flood::FloodRules::default());
        bytes.chunks(size).all(|piece| scanner.scan(piece).is_ok())
    };
    assert_eq!(accepts(usize::MAX), accepts(1 + bytes.len() % 7));
    read_frames(bytes);
    wire::read(bytes);
    wire::parse_node(&mut Input(bytes));
    wire::parse_leader(&mut Input(bytes));
    Input(bytes).texts();
    message_id::parse_message_id(bytes);
});
