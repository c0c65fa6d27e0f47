//! The entry points through which a fuzzer calls the decoders.
//!
//! Invariant: no input makes a decoder panic, loop, or allocate more memory than the input
//! justifies.

use bytes::{Bytes, BytesMut};

use crate::frames::{parse_frame, parse_server_error, split, split_text};
use crate::pgoutput::{Message, decode};
use crate::trim::{DATA_HEAD_BYTES, TrimRules, Trimmer};
use crate::tuple::Value;
use crate::wire::parse_row;

/// Decodes one `pgoutput` message. The first byte of `bytes` says whether the message is streamed.
///
/// # Panics
/// If a decoded part lies outside the message, which is the bug that the fuzzer looks for.
pub fn pgoutput(bytes: &[u8]) {
    let Some((first, rest)) = bytes.split_first() else { return };
    let trimmed = trim(rest, *first);
    let Ok(message) = decode(Bytes::copy_from_slice(rest), first & 1 == 1) else { return };
    if let Some(trimmed) = trimmed
        && rest.len() <= crate::VALUE_HEAD_BYTES
    {
        assert_eq!(trimmed, message, "trimming leaves a short message as it is");
    }
    match message {
        Message::Insert { new, .. } | Message::Update { new, .. } => {
            let mut held = 0;
            for value in new.values() {
                held += 1;
                if let Value::Text(value) | Value::Binary(value) = value {
                    assert_eq!(new.share(value), value, "a value is part of its row");
                    held += 4 + value.len();
                }
            }
            assert_eq!(
                new.values().count(),
                new.column_count(),
                "a row has the columns that it counts"
            );
            assert!(held < rest.len(), "a row is part of its message");
        }
        Message::Relation { relation, .. } => {
            assert!(relation.columns.len() * 10 < rest.len(), "columns are part of their message");
        }
        Message::Logical { content, .. } => {
            assert!(content.len() < rest.len(), "a content is part of its message");
        }
        _ => {}
    }
}

/// Feeds a message to `Trimmer`, which cuts oversize values short, and decodes the result. The size
/// of the pieces comes from `choice`.
fn trim(message: &[u8], choice: u8) -> Option<Message> {
    let rules = TrimRules { is_streamed: choice & 1 == 1, columns: Some((0, vec![0; 4])) };
    let mut input = BytesMut::from(&[b'w'; DATA_HEAD_BYTES][..]);
    let mut trimmer = Trimmer::new(input.len() + message.len());
    for piece in message.chunks(usize::from(choice >> 1) + 1) {
        input.extend_from_slice(piece);
        if let Some(body) = trimmer.read(&mut input, &rules).ok()? {
            return decode(body.slice(DATA_HEAD_BYTES..), rules.is_streamed).ok();
        }
    }
    None
}

/// Splits the bytes into messages, and passes each message to every parser of message bodies.
pub fn parse_frames(bytes: &[u8]) {
    let mut input = BytesMut::from(bytes);
    while let Ok(Some((_, body))) = split(&mut input) {
        let _ = parse_server_error(&body);
        let _ = split_text(&body);
        let _ = parse_row(&body);
        let _ = parse_frame(body);
    }
    let capacity = input.capacity();
    assert!(capacity <= bytes.len(), "an announced length makes no room");
}
