//! Finds the message id in an AMQP 1.0 message, which any publisher may have written.
//!
//! Invariant: the parser neither allocates nor recurses, whatever the message declares.

use uuid::Uuid;

use super::wire::Input;

/// A message's id lies within this many bytes from its start. Only a header and annotations may
/// precede the id, and RabbitMQ's own annotations are names of at most 255 bytes.
pub(crate) const MAX_BYTES_TO_ID: usize = 4 << 10;

/// The descriptor of the properties section, whose first field is the message id.
pub(crate) const PROPERTIES: u8 = 0x73;
/// Type codes of AMQP 1.0.
pub(crate) const DESCRIBED: u8 = 0x00;
pub(crate) const SMALL_ULONG: u8 = 0x53;
const UUID: u8 = 0x98;
const STRING_8: u8 = 0xa1;
pub(crate) const STRING: u8 = 0xb1;
const LIST_8: u8 = 0xc0;
pub(crate) const LIST: u8 = 0xd0;

/// Parses a message's id, if it has the form of an event id. The message's first bytes are enough.
pub(crate) fn parse_message_id(message: &[u8]) -> Option<Uuid> {
    let mut input = Input(message);
    loop {
        // Stream clients write a section's descriptor as a small ulong, never in a longer form.
        let &[DESCRIBED, SMALL_ULONG, code] = input.take(3)? else { return None };
        match code {
            PROPERTIES => return parse_first_list_item(&mut input),
            // Skip the header and the annotations. All other sections come after the properties.
            0x70..=0x72 => skip(&mut input)?,
            _ => return None,
        }
    }
}

fn parse_first_list_item(input: &mut Input<'_>) -> Option<Uuid> {
    match input.u8()? {
        LIST_8 => drop(input.take(2)?),
        LIST => drop(input.take(8)?),
        _ => return None,
    }
    let text = match input.u8()? {
        UUID => {
            let bytes = input.take(16)?.try_into().ok()?;
            return Some(Uuid::from_bytes(bytes));
        }
        STRING_8 => {
            let length = input.u8()?;
            input.take(usize::from(length))?
        }
        STRING => {
            let length = input.u32()?;
            input.take(usize::try_from(length).ok()?)?
        }
        _ => return None,
    };
    Uuid::try_parse_ascii(text).ok()
}

/// Skips one value. The upper four bits of its type code say how its length is found.
fn skip(input: &mut Input<'_>) -> Option<()> {
    let code = input.u8()?;
    let length = match code >> 4 {
        0x4 => 0,
        0x5 => 1,
        0x6 => 2,
        0x7 => 4,
        0x8 => 8,
        0x9 => 16,
        0xa | 0xc | 0xe => usize::from(input.u8()?),
        0xb | 0xd | 0xf => usize::try_from(input.u32()?).ok()?,
        _ => return None,
    };
    input.take(length).map(drop)
}
