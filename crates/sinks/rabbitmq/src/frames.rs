//! Checks the broker's AMQP 0-9-1 frames against limits, before the client library decodes them.
//!
//! Invariant: the library gets no unchecked field table. It decodes tables by recursion, and a
//! stack overflow would end the process.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use postrider_transport::fields::{take, take_number, take_sized};
use postrider_transport::{Allowance, FrameBody, FrameRules, Violation};

/// The largest frame, in bytes: RabbitMQ's default. The client library allocates buffers for many
/// frames, and would accept a larger or unlimited size from the server.
pub(crate) const FRAME_MAX: u32 = 131_072;
/// The protocol's lowest `frame_max`, in bytes. Less would split an event into millions of frames.
const MIN_FRAME_MAX: usize = 4_096;
/// Deepest nesting of tables and arrays. RabbitMQ uses two levels.
const MAX_DEPTH: usize = 8;
/// Most values in one frame's tables. An event has at most 64 headers of its own.
const MAX_VALUES: usize = 1_024;
/// The most memory that a decoded value needs in addition to its text, in bytes.
const VALUE_BYTES: usize = 768;
/// Most memory for returned messages, in bytes. The largest event as base64 has 22 MiB.
const MAX_RETURNED_BYTES: usize = 32 << 20;
/// The most memory that a returned message needs in addition to its body, in bytes.
const MAX_HEADER_BYTES: usize = FRAME_MAX as usize + MAX_VALUES * VALUE_BYTES;
/// The extra bytes that an unrequested method such as `connection.blocked` takes from the
/// `Allowance`, the limit on what the broker may send. Its size alone is too little: the library
/// queues such a method, or sends a reply that raises the allowance again.
const NOTICE_BYTES: usize = 512;

/// The frame types of AMQP 0-9-1.
const METHOD: u8 = 1;
const HEADER: u8 = 2;
const BODY: u8 = 3;
const HEARTBEAT: u8 = 8;
/// The class ids of methods.
const CONNECTION: usize = 10;
const CHANNEL: usize = 20;
const EXCHANGE: usize = 40;
const QUEUE: usize = 50;
const BASIC: usize = 60;
const CONFIRM: usize = 85;
/// The flags of a message's first three properties, in the order of the properties.
const CONTENT_TYPE: usize = 1 << 15;
const CONTENT_ENCODING: usize = 1 << 14;
const HEADERS: usize = 1 << 13;

const MALFORMED: Violation = "something that is not an AMQP 0-9-1 frame";

/// The returned messages that the library holds until their events are confirmed.
#[derive(Clone, Default)]
pub(crate) struct ReturnTracker(Arc<Mutex<ReturnedBytes>>);

#[derive(Default)]
struct ReturnedBytes {
    by_channel: HashMap<u16, ChannelReturns>,
    total: usize,
    largest_body_sent: usize,
}

#[derive(Default)]
struct ChannelReturns {
    /// How many events the channel's latest batch has.
    sent: usize,
    /// The size of each returned message that the library still holds, oldest first.
    held: VecDeque<usize>,
}

impl ReturnTracker {
    fn lock(&self) -> MutexGuard<'_, ReturnedBytes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that events with bodies up to `bytes` are about to be sent, and so may be returned.
    pub(crate) fn allow(&self, channel: u16, events: usize, bytes: usize) {
        let mut held = self.lock();
        held.by_channel.entry(channel).or_default().sent = events;
        held.largest_body_sent = held.largest_body_sent.max(bytes);
    }

    /// Records the start of a returned message. Each event in flight may be returned only once.
    fn begin(&self, channel: u16) -> Result<(), Violation> {
        let mut all = self.lock();
        let ChannelReturns { sent, held } = all.by_channel.entry(channel).or_default();
        if held.len() >= (*sent).max(1) {
            return Err("two returned messages for one event");
        }
        held.push_back(0);
        Ok(())
    }

    fn add(&self, channel: u16, bytes: usize) -> Result<(), Violation> {
        let mut held = self.lock();
        let limit = held.largest_body_sent + MAX_HEADER_BYTES;
        let message = held.by_channel.get_mut(&channel).and_then(|one| one.held.back_mut());
        let message = message.ok_or("a message that the sink did not ask for")?;
        *message += bytes;
        let is_too_large = *message > limit;
        held.total += bytes;
        if is_too_large {
            return Err("a returned message that is larger than every message sent");
        }
        if held.total > MAX_RETURNED_BYTES {
            return Err("more than 32 MiB of returned messages");
        }
        Ok(())
    }

    /// Records that the library has handed over one of the channel's returned messages.
    pub(crate) fn release(&self, channel: u16) {
        let mut held = self.lock();
        let oldest = held.by_channel.get_mut(&channel).and_then(|one| one.held.pop_front());
        held.total -= oldest.unwrap_or(0);
    }

    /// Returns whether the broker returned a message that the library has not handed over.
    pub(crate) fn is_held(&self, channel: u16) -> bool {
        self.lock().by_channel.get(&channel).is_some_and(|one| !one.held.is_empty())
    }
}

/// The reason that the broker gave for closing the connection. It is kept because the library may
/// report only that the socket ended.
pub(crate) type CloseReason = Arc<OnceLock<String>>;

/// Checks each frame that arrives on one connection.
#[derive(Default)]
pub(crate) struct FrameLimits {
    pub(crate) returns: ReturnTracker,
    pub(crate) close_reason: CloseReason,
    /// The broker's major version, which the library does not keep.
    pub(crate) major_version: Arc<OnceLock<u8>>,
    allowance: Allowance,
}

impl FrameRules for FrameLimits {
    /// A frame starts with its type, channel and size.
    const HEAD_BYTES: usize = 1 + 2 + 4;

    fn check_head(&mut self, head: &[u8]) -> Result<FrameBody, Violation> {
        let size = take_number(&mut &head[3..], 4)?;
        let body = match head[0] {
            METHOD | HEADER => FrameBody::Inspect,
            BODY | HEARTBEAT => FrameBody::Skip,
            _ => return Err(MALFORMED),
        };
        if size > FRAME_MAX as usize {
            return Err("a frame of more than 128 KiB");
        }
        self.allowance.spend(Self::HEAD_BYTES)?;
        match head[0] {
            HEADER | BODY => self.returns.add(read_channel(head), size)?,
            _ => self.allowance.spend(size)?,
        }
        // One more byte marks the frame's end.
        Ok(body(size + 1))
    }

    fn check_body(&mut self, head: &[u8], mut body: &[u8]) -> Result<(), Violation> {
        let input = &mut body;
        if head[0] == HEADER {
            return self.returns.add(read_channel(head), count_headers(input)? * VALUE_BYTES);
        }
        match (take_number(input, 2)?, take_number(input, 2)?) {
            // `connection.start` has the version, and then the server's properties.
            (CONNECTION, 10) => {
                take(input, 2)?;
                if let Some(major) = find_major_version(input) {
                    self.major_version.get_or_init(|| major);
                }
                count_values(input, b'F', 0).map(drop)
            }
            // `connection.tune` has channel_max, and then frame_max.
            (CONNECTION, 30) => match (take(input, 2)?, take_number(input, 4)?) {
                (_, 1..MIN_FRAME_MAX) => Err("a frame_max of less than 4096 bytes"),
                _ => Ok(()),
            },
            // `basic.return` starts a returned message.
            (BASIC, 50) => self.returns.begin(read_channel(head)),
            // `connection.close` has a reply code, and then the reason.
            (CONNECTION, 50) => {
                if let Ok(text) = take(input, 2).and_then(|_| take_sized(input, 1)) {
                    self.close_reason.get_or_init(|| String::from_utf8_lossy(text).into_owned());
                }
                self.allowance.spend(NOTICE_BYTES)
            }
            // `connection.secure`, `.blocked` and `.unblocked`; `channel.flow` and `.close`.
            (CONNECTION, 20 | 60 | 61) | (CHANNEL, 20 | 40) => self.allowance.spend(NOTICE_BYTES),
            // `basic.ack`, `basic.nack`, and the replies to open, close, declare, bind and select.
            (BASIC, 80 | 120)
            | (CONNECTION, 41 | 51)
            | (CHANNEL, 11 | 41)
            | (EXCHANGE | CONFIRM, 11)
            | (QUEUE, 11 | 21) => Ok(()),
            _ => Err("a method that is not meant for a publisher"),
        }
    }

    fn record_sent(&mut self, bytes: usize) {
        self.allowance.record_sent(bytes);
    }
}

/// Finds the text field `version` among the server's properties, and returns its first number.
fn find_major_version(properties: &[u8]) -> Option<u8> {
    const FIELD: &[u8] = b"\x07versionS";
    let start = properties.windows(FIELD.len()).position(|bytes| bytes == FIELD)?;
    let version = take_sized(&mut &properties[start + FIELD.len()..], 4).ok()?;
    str::from_utf8(version).ok()?.split('.').next()?.parse().ok()
}

fn read_channel(head: &[u8]) -> u16 {
    u16::from_be_bytes([head[1], head[2]])
}

/// Checks the table in a message's header frame, and returns the number of its values.
fn count_headers(input: &mut &[u8]) -> Result<usize, Violation> {
    // Skip the class id, the weight and the body's size.
    take(input, 2 + 2 + 8)?;
    let flags = take_number(input, 2)?;
    for flag in [CONTENT_TYPE, CONTENT_ENCODING] {
        if flags & flag != 0 {
            take_sized(input, 1)?;
        }
    }
    if flags & HEADERS == 0 { Ok(0) } else { count_values(input, b'F', 0) }
}

/// Skips one field value of the type `kind`, and returns how many values that was, including nested
/// ones. The type letters are those that RabbitMQ uses.
fn count_values(input: &mut &[u8], kind: u8, depth: usize) -> Result<usize, Violation> {
    let mut content = match kind {
        b'V' => take(input, 0),
        b't' | b'b' | b'B' => take(input, 1),
        b's' | b'U' | b'u' => take(input, 2),
        b'I' | b'i' | b'f' => take(input, 4),
        b'D' => take(input, 5),
        b'L' | b'l' | b'd' | b'T' => take(input, 8),
        b'F' | b'A' if depth == MAX_DEPTH => Err("a table nested more than 8 levels deep"),
        b'S' | b'x' | b'F' | b'A' => take_sized(input, 4),
        _ => Err(MALFORMED),
    }?;
    let mut count = 1;
    while matches!(kind, b'F' | b'A') && !content.is_empty() {
        if kind == b'F' {
            take_sized(&mut content, 1)?;
        }
        let inner = take(&mut content, 1)?[0];
        count += count_values(&mut content, inner, depth + 1)?;
        if count > MAX_VALUES {
            return Err("a table of more than 1024 values");
        }
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_messages_come_back_until_they_fill_the_limit_together() {
        let returns = ReturnTracker::default();
        returns.allow(1, 1, 22 << 20);
        let receive = |channel| returns.begin(channel).and(returns.add(channel, 22 << 20));
        assert_eq!(receive(1), Ok(()));
        returns.release(1);
        assert_eq!(receive(2), Ok(()));
        assert_eq!(receive(3), Err("more than 32 MiB of returned messages"));
    }
}
