//! Reads and writes AMQP frames and protocol headers.
//!
//! Invariant: a frame above [`FRAME_BYTES_MAX`] is refused by its header, before its body is
//! buffered.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use fe2o3_amqp_types::performatives::Performative;
use serde::Serialize;
use serde_amqp::Value;
use serde_amqp::described::Described;
use serde_amqp::primitives::{OrderedMap, Symbol};

use super::{Malformed, decode, encode, scan};

/// The largest frame that the emulator accepts and announces, in bytes. Azure Service Bus announces
/// the same size.
pub(crate) const FRAME_BYTES_MAX: u32 = 65_536;
/// The smallest maximum frame size that the AMQP specification lets a peer announce.
pub(crate) const FRAME_BYTES_MIN: u32 = 512;
/// The size of a frame's header: size, data offset, kind and channel.
const HEAD_BYTES: usize = 8;
/// The protocol header that starts the SASL exchange.
pub(crate) const SASL_HEADER: [u8; 8] = *b"AMQP\x03\x01\x00\x00";
/// The protocol header that starts AMQP itself, after SASL or without it.
pub(crate) const AMQP_HEADER: [u8; 8] = *b"AMQP\x00\x01\x00\x00";

/// What a frame is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Amqp,
    Sasl,
}

/// A received frame whose body is not decoded yet.
#[derive(Debug)]
pub(crate) struct RawFrame {
    pub kind: Kind,
    pub channel: u16,
    /// The performative and its payload; empty in a heartbeat.
    pub body: Bytes,
}

/// Removes the eight bytes of a protocol header from `input`, once they have arrived.
pub(crate) fn take_header(input: &mut BytesMut) -> Option<[u8; 8]> {
    let header = input.first_chunk::<8>().copied()?;
    input.advance(header.len());
    Some(header)
}

/// Removes the next frame from `input`, once all of it has arrived.
pub(crate) fn take_frame(input: &mut BytesMut) -> Result<Option<RawFrame>, Malformed> {
    let Some(head) = input.first_chunk::<HEAD_BYTES>().copied() else { return Ok(None) };
    let [s0, s1, s2, s3, offset, kind, c0, c1] = head;
    let size = u32::from_be_bytes([s0, s1, s2, s3]);
    if size > FRAME_BYTES_MAX {
        return Err(Malformed("a frame is larger than was announced"));
    }
    let size = size as usize;
    let body_at = usize::from(offset) * 4;
    if body_at < HEAD_BYTES || size < body_at {
        return Err(Malformed("a frame's data offset lies outside it"));
    }
    let kind = match kind {
        0 => Kind::Amqp,
        1 => Kind::Sasl,
        _ => return Err(Malformed("a frame is of an unknown kind")),
    };
    if input.len() < size {
        return Ok(None);
    }
    let mut frame = input.split_to(size).freeze();
    frame.advance(body_at);
    Ok(Some(RawFrame { kind, channel: u16::from_be_bytes([c0, c1]), body: frame }))
}

/// Splits a frame's body into the performative and the payload after it.
pub(crate) fn split_performative(mut body: Bytes) -> Result<(Performative, Bytes), Malformed> {
    let length = scan::value_len(&body)?;
    let bytes = body.split_to(length);
    let performative =
        decode(&bytes).or_else(|_| decode(&encode(&with_symbol_keys(decode(&bytes)?))?))?;
    Ok((performative, body))
}

/// Converts string keys of maps to symbols. The JavaScript SDK sends dead-letter reasons with
/// string keys, although the specification does not allow that.
fn with_symbol_keys(value: Value) -> Value {
    match value {
        Value::Described(described) => {
            let Described { descriptor, value } = *described;
            Value::Described(Box::new(Described { descriptor, value: with_symbol_keys(value) }))
        }
        Value::List(elements) => Value::List(elements.into_iter().map(with_symbol_keys).collect()),
        Value::Map(map) => {
            let pairs = map.into_inner().into_iter().map(|(key, value)| match key {
                Value::String(key) => (Value::Symbol(Symbol(key)), with_symbol_keys(value)),
                key => (key, with_symbol_keys(value)),
            });
            Value::Map(OrderedMap::from_iter(pairs))
        }
        other => other,
    }
}

/// Encodes a frame.
pub(crate) fn write<T: Serialize>(
    kind: Kind,
    channel: u16,
    performative: &T,
    payload: &[u8],
) -> Result<Bytes, Malformed> {
    Ok(assemble(kind, channel, &encode(performative)?, payload))
}

/// Returns an empty frame, which serves as a heartbeat.
pub(crate) fn heartbeat() -> Bytes {
    assemble(Kind::Amqp, 0, &[], &[])
}

fn assemble(kind: Kind, channel: u16, performative: &[u8], payload: &[u8]) -> Bytes {
    let size = HEAD_BYTES + performative.len() + payload.len();
    let mut frame = BytesMut::with_capacity(size);
    frame.put_u32(u32::try_from(size).expect("frames are cut to what the peer announced"));
    frame.put_u8(2);
    frame.put_u8(match kind {
        Kind::Amqp => 0,
        Kind::Sasl => 1,
    });
    frame.put_u16(channel);
    frame.put_slice(performative);
    frame.put_slice(payload);
    frame.freeze()
}

#[cfg(test)]
mod tests {
    use fe2o3_amqp_types::performatives::Close;

    use super::*;

    #[test]
    fn a_frame_survives_the_wire_in_any_pieces() {
        let frame =
            write(Kind::Amqp, 7, &Close { error: None }, b"rest").expect("it can be encoded");
        let mut input = BytesMut::new();
        for (at, byte) in frame.iter().enumerate() {
            assert!(take_frame(&mut input).expect("it is well formed").is_none(), "{at} bytes");
            input.put_u8(*byte);
        }
        let raw = take_frame(&mut input).expect("it is well formed").expect("it is whole");
        assert_eq!((raw.kind, raw.channel), (Kind::Amqp, 7));
        let (performative, payload) = split_performative(raw.body).expect("it is a close");
        assert_eq!(performative, Performative::Close(Close { error: None }));
        assert_eq!(payload, &b"rest"[..]);
        assert!(input.is_empty());
    }

    #[test]
    fn a_frame_that_is_too_large_is_refused_before_it_has_come() {
        let mut input = BytesMut::from(&[0xff, 0xff, 0xff, 0xff, 2, 0, 0, 0][..]);
        assert!(take_frame(&mut input).is_err());
        let mut input = BytesMut::from(&[0, 0, 0, 4, 2, 0, 0, 0][..]);
        assert!(take_frame(&mut input).is_err());
    }

    #[test]
    fn a_heartbeat_has_no_body() {
        let raw = take_frame(&mut BytesMut::from(&heartbeat()[..])).expect("it is well formed");
        assert!(raw.expect("it is whole").body.is_empty());
    }
}
