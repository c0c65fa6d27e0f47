//! Checks the service's AMQP 1.0 frames against limits before the client library decodes them.
//!
//! Invariant: the library gets only values that lie wholly inside their frame. The library itself
//! allocates each declared length, recurses without a limit, and panics on a frame that is shorter
//! than its header.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use postrider_transport::fields::{take, take_number, take_sized};
use postrider_transport::{Allowance, FrameBody, FrameRules, Violation};

/// The largest frame that is accepted from the service. The sink receives no events, so the longest
/// frame that it expects holds an error's text.
const MAX_FRAME_BYTES: usize = 64 << 10;
/// The length of a frame with only a header (size, offset, type and channel), which is a heartbeat.
/// A protocol header has the same length.
const SMALLEST_FRAME_BYTES: usize = 8;
/// The deepest nesting of AMQP values that is accepted in a frame. A descriptor counts as a level,
/// so the error details of a `rejected` outcome are at level 7.
const MAX_DEPTH: usize = 16;
/// The most AMQP values that are accepted in one frame. An `attach` frame has about 50.
const MAX_VALUES: usize = 1_024;
/// The extra bytes that each AMQP value costs of the `Allowance`, which limits how much the service
/// may send. This is about half of the memory that a decoded value takes.
const VALUE_BYTES: usize = 32;
/// The most frames that the service may send on one connection to open or close that connection, a
/// session or a link. The sink needs about 15.
const MAX_SETUP_FRAMES: usize = 64;

/// The descriptors of the AMQP frames `flow` and `disposition`.
const FLOW: u8 = 0x13;
const DISPOSITION: u8 = 0x15;
/// The format codes of AMQP's types.
const DESCRIBED: u8 = 0x00;
const NULL: u8 = 0x40;
const SMALL_ULONG: u8 = 0x53;
const ULONG: u8 = 0x80;
const LIST_8: u8 = 0xc0;
const LIST_32: u8 = 0xd0;

const MALFORMED: Violation = "something that is not an AMQP 1.0 frame";

/// Checks the incoming frames of one connection.
#[derive(Default)]
pub(crate) struct FrameLimits {
    /// The number of tokens that the sink has sent. The service may answer each with one message.
    pub(crate) tokens_sent: Arc<AtomicUsize>,
    /// The number of frames received, other than `flow` and `disposition`. The library may queue
    /// each of them until the sink reads it.
    queued_frames: usize,
    allowance: Allowance,
}

impl FrameRules for FrameLimits {
    /// `check_head` gets only the frame's size field, because the AMQP library acts on the size
    /// before the rest of the frame header arrives.
    const HEAD_BYTES: usize = 4;

    fn check_head(&mut self, mut head: &[u8]) -> Result<FrameBody, Violation> {
        self.allowance.spend(SMALLEST_FRAME_BYTES)?;
        if head == b"AMQP" {
            return Ok(FrameBody::Skip(SMALLEST_FRAME_BYTES - Self::HEAD_BYTES));
        }
        match take_number(&mut head, Self::HEAD_BYTES)? {
            ..SMALLEST_FRAME_BYTES => Err(MALFORMED),
            size @ ..=MAX_FRAME_BYTES => Ok(FrameBody::Inspect(size - Self::HEAD_BYTES)),
            _ => Err("a frame of more than 64 KiB, or something that is not an AMQP 1.0 frame"),
        }
    }

    fn check_body(&mut self, _: &[u8], body: &[u8]) -> Result<(), Violation> {
        // Skip the rest of the frame header: the data offset, which must be 2, the type and the
        // channel.
        let [2, _, _, _, body @ ..] = body else { return Err(MALFORMED) };
        if body.is_empty() {
            return Ok(());
        }
        let mut walk = ValueScanner { values: 0, frame_end: body.as_ptr_range().end };
        let mut rest = body;
        // A frame can hold several values: in a transfer, the message's sections follow the first.
        while !rest.is_empty() {
            walk.check_value(&mut rest, 0)?;
        }
        let ([DESCRIBED, SMALL_ULONG, descriptor, fields @ ..]
        | [DESCRIBED, ULONG, 0, 0, 0, 0, 0, 0, 0, descriptor, fields @ ..]) = body
        else {
            return Err(MALFORMED);
        };
        let mut bytes = body.len() + walk.values * VALUE_BYTES;
        match *descriptor {
            FLOW => {}
            // The library copies the outcome for each delivery id in the disposition's range, so
            // count the frame's bytes once for each id.
            DISPOSITION => bytes = bytes.saturating_mul(count_deliveries(fields)?),
            _ => self.queued_frames += 1,
        }
        if self.queued_frames > MAX_SETUP_FRAMES + self.tokens_sent.load(Ordering::Relaxed) {
            return Err("too many frames that the sink did not ask for");
        }
        self.allowance.spend(bytes)
    }

    fn record_sent(&mut self, bytes: usize) {
        self.allowance.record_sent(bytes);
    }
}

/// Returns how many deliveries a disposition settles. Its fields start with role, first and last.
fn count_deliveries(list: &[u8]) -> Result<usize, Violation> {
    let ([LIST_8, _, _, fields @ ..] | [LIST_32, _, _, _, _, _, _, _, _, fields @ ..]) = list
    else {
        return Err(MALFORMED);
    };
    let mut fields = fields;
    let mut take_field = || {
        let code = *fields.split_off_first().unwrap_or(&NULL);
        let mut content = take_content(&mut fields, code)?;
        let width = content.len();
        take_number(&mut content, width)
    };
    let _role = take_field()?;
    let first = take_field()?;
    let last = take_field()?;
    Ok(last.saturating_sub(first).saturating_add(1))
}

/// Checks the lengths, the number and the nesting of the values in one frame.
struct ValueScanner {
    values: usize,
    frame_end: *const u8,
}

impl ValueScanner {
    fn count_values(&mut self, values: usize) -> Result<(), Violation> {
        self.values = self.values.saturating_add(values);
        if self.values > MAX_VALUES { Err("a frame of more than 1024 values") } else { Ok(()) }
    }

    fn check_value(&mut self, input: &mut &[u8], depth: usize) -> Result<(), Violation> {
        if depth > MAX_DEPTH {
            return Err("a value nested more than 16 levels deep");
        }
        self.count_values(1)?;
        let code = take(input, 1)?[0];
        if code == DESCRIBED {
            let descriptor = take_simple_code(input)?;
            take_content(input, descriptor)?;
            return self.check_value(input, depth + 1);
        }
        let mut content = take_content(input, code)?;
        if code < LIST_8 {
            return Ok(());
        }
        let count = take_number(&mut content, get_length_width(code))?;
        match code {
            // A map holds keys and values, so its count must be even.
            0xc1 | 0xd1 if count % 2 == 1 => return Err(MALFORMED),
            ..0xe0 => (0..count).try_for_each(|_| self.check_value(&mut content, depth + 1))?,
            _ => self.check_array(&mut content, count)?,
        }
        // The library reads `count` values and ignores the size, so it would decode surplus bytes
        // as further values.
        if content.is_empty() { Ok(()) } else { Err(MALFORMED) }
    }

    fn check_array(&mut self, content: &mut &[u8], count: usize) -> Result<(), Violation> {
        // The library does not read the element type of an empty array. It would decode that byte
        // as the next value, so accept the byte only at the very end of the frame.
        let is_last = content.len() == 1 && content.as_ptr_range().end == self.frame_end;
        if count == 0 && !is_last {
            return Ok(());
        }
        self.count_values(count)?;
        let code = take_simple_code(content)?;
        (0..count).try_for_each(|_| take_content(content, code).map(drop))
    }
}

/// Takes a format code, and refuses the codes of lists, maps and arrays.
fn take_simple_code(input: &mut &[u8]) -> Result<u8, Violation> {
    Some(take(input, 1)?[0]).filter(|code| *code < LIST_8).ok_or(MALFORMED)
}

/// Takes the bytes of a value. The upper four bits of the format code determine their number.
fn take_content<'a>(input: &mut &'a [u8], code: u8) -> Result<&'a [u8], Violation> {
    match code >> 4 {
        ..0x4 => Err(MALFORMED),
        0x4 => take(input, 0),
        fixed @ 0x5..=0x9 => take(input, 1 << (fixed - 0x5)),
        _ => take_sized(input, get_length_width(code)),
    }
}

fn get_length_width(code: u8) -> usize {
    if code & 0x10 == 0 { 1 } else { 4 }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use postrider_transport::{Filter, FrameScanner};
    use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

    use super::*;

    /// A protocol header, an empty frame, and a frame with a body of six bytes.
    const GOOD: &[u8] = b"AMQP\0\x01\0\0\0\0\0\x08\x02\0\0\0\0\0\0\x0e\x02\0\0\0\0S\x18\xc0\x01\0";

    async fn read(pieces: &[&[u8]]) -> io::Result<Vec<u8>> {
        let pieces = ChunkReader(pieces.iter().map(|piece| piece.to_vec()).collect());
        let (mut stream, _) = Filter::new(pieces, FrameScanner::new(FrameLimits::default()));
        let mut all = Vec::new();
        stream.read_to_end(&mut all).await.map(|_| all)
    }

    struct ChunkReader(std::collections::VecDeque<Vec<u8>>);

    impl AsyncRead for ChunkReader {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            into: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            if let Some(mut piece) = self.0.pop_front() {
                let rest = piece.split_off(piece.len().min(into.remaining()));
                into.put_slice(&piece);
                if !rest.is_empty() {
                    self.0.push_front(rest);
                }
            }
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn frames_pass_as_they_are_in_any_pieces() {
        assert_eq!(read(&[GOOD]).await.expect("frames"), GOOD);
        let bytes: Vec<&[u8]> = GOOD.chunks(1).collect();
        assert_eq!(read(&bytes).await.expect("frames"), GOOD);
        let threes: Vec<&[u8]> = GOOD.chunks(3).collect();
        assert_eq!(read(&threes).await.expect("frames"), GOOD);
    }

    #[test]
    fn each_token_allows_one_more_message() {
        let transfer = b"\x02\0\0\0\0\x53\x14\xc0\x02\x01\x43\0\x53\x77\x40";
        let mut rules = FrameLimits::default();
        rules.tokens_sent.store(3, Ordering::Relaxed);
        let accepted = (0..1_000).take_while(|_| rules.check_body(&[], transfer).is_ok()).count();
        assert_eq!(accepted, MAX_SETUP_FRAMES + 3);
    }

    /// The library's decoder reads four more header bytes without checking that the frame has them.
    #[tokio::test]
    async fn a_frame_shorter_than_its_head_is_an_error() {
        for size in 0..8 {
            let short = [GOOD, &[0, 0, 0, size], &[2, 0, 0, 0]].concat();
            read(&[&short]).await.expect_err("it is no frame");
            let bytes: Vec<&[u8]> = short.chunks(1).collect();
            read(&bytes).await.expect_err("it is no frame");
        }
        let shortest = [GOOD, &[0, 0, 0, 8], &[2, 0, 0, 0]].concat();
        read(&[&shortest]).await.expect("it is a frame");
    }
}
