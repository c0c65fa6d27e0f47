//! Splits the byte stream of one connection into the server's messages.
//!
//! Invariant: memory is bounded, whatever the server announces or sends. A dropped call loses no
//! bytes in either direction, and a server that does not read never blocks receiving.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use postrider_core::{Error, Result};
use postrider_postgres_connect::error::ServerError;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use crate::lsn::Lsn;
use crate::trim::{TrimRules, Trimmer};

/// The buffer space that is reserved for a read, so that one system call returns many rows.
const READ_BYTES: usize = 256 << 10;
/// More buffer space is reserved when less than this is left.
const READ_BYTES_MIN: usize = 64 << 10;
/// The longest message: 1 GiB, which is PostgreSQL's own limit for one allocation.
pub(crate) const MAX_MESSAGE_BYTES: usize = 1 << 30;
/// Once this many bytes of one message wait in the buffer, it is read piece by piece, and its
/// oversize values are cut short (`trim.rs`). Only `CopyData` may be that long.
const LONG_MESSAGE_BYTES: usize = 1 << 20;
/// Most bytes from the server until the login is complete. A real login takes about 1 KiB.
pub(crate) const MAX_LOGIN_BYTES: u64 = 256 << 10;
/// Most bytes in the answer to one command.
pub(crate) const MAX_ANSWER_BYTES: u64 = 4 << 20;
/// A message's header: its tag, and four bytes of length. The length includes those four bytes.
const HEAD_BYTES: usize = 5;

pub(crate) const COPY_BOTH: u8 = b'W';
pub(crate) const COPY_DATA: u8 = b'd';
pub(crate) const COPY_DONE: u8 = b'c';
pub(crate) const COMMAND_COMPLETE: u8 = b'C';
pub(crate) const DATA_ROW: u8 = b'D';
pub(crate) const ERROR: u8 = b'E';
pub(crate) const KEY_DATA: u8 = b'K';
pub(crate) const NOTICE: u8 = b'N';
pub(crate) const NOTIFICATION: u8 = b'A';
pub(crate) const PARAMETER: u8 = b'S';
pub(crate) const READY: u8 = b'Z';

/// One message: its tag, and what follows its length.
pub(crate) type Message = (u8, Bytes);

/// One item of the replication stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// One message of the output plugin.
    Data {
        /// Where the data starts in the log.
        start: Lsn,
        /// The end of the log, as the server reports it.
        end: Lsn,
        /// When the server sent the data, by its own clock, in microseconds since 2000.
        sent_at: i64,
        /// The plugin's message. It keeps the whole read buffer of up to 256 KiB alive, so copy any
        /// part that is kept for long.
        payload: Bytes,
    },
    /// The server is alive.
    Keepalive {
        /// The server has decoded and sent the log up to this LSN.
        end: Lsn,
        /// The server wants a standby status update from the client at once.
        reply: bool,
    },
    /// The server ended the stream.
    End,
}

/// Why reading a message failed.
#[derive(Debug)]
pub(crate) enum FrameError {
    /// The connection failed or ended.
    Io(io::Error),
    /// The received bytes are not a valid message.
    Corrupt(Error),
}

impl FrameError {
    /// Converts the failure into an [`Error`]. `action` says what failed, such as "read the log".
    pub(crate) fn into_error(self, action: &str) -> Error {
        match self {
            Self::Io(error) => {
                let text = format!("{action}: the connection failed");
                Error::transient(text).with_remedy("try again").with_source(error)
            }
            Self::Corrupt(error) => error,
        }
    }
}

impl From<io::Error> for FrameError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<Error> for FrameError {
    fn from(error: Error) -> Self {
        Self::Corrupt(error)
    }
}

/// A byte stream with buffers for reading and writing messages.
pub(crate) struct FramedStream<S> {
    stream: S,
    input: BytesMut,
    output: BytesMut,
    /// Reads the message that is arriving, if it is longer than `LONG_MESSAGE_BYTES`.
    long: Option<Trimmer>,
    pub(crate) trim_rules: TrimRules,
    received_bytes: u64,
    /// Reading fails once `received_bytes` is above this.
    max_received_bytes: u64,
}

impl<S: AsyncRead + AsyncWrite + Unpin> FramedStream<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            input: BytesMut::new(),
            output: BytesMut::new(),
            long: None,
            trim_rules: TrimRules::default(),
            received_bytes: 0,
            max_received_bytes: u64::MAX,
        }
    }

    /// Lets the server send this many more bytes from now on. Beyond that, reading fails.
    pub(crate) fn allow_bytes(&mut self, bytes: u64) {
        self.max_received_bytes = self.received_bytes.saturating_add(bytes);
    }

    /// Returns how many bytes the server has sent.
    pub(crate) fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Returns the output buffer. [`Self::flush`], or any wait for a message, sends it.
    pub(crate) fn output(&mut self) -> &mut BytesMut {
        &mut self.output
    }

    /// Returns the next message as soon as it is complete.
    ///
    /// # Errors
    /// Any error of the byte stream; `UnexpectedEof` when the stream ends.
    ///
    /// # Cancellation
    /// Safe: received bytes stay in the buffer, and a later call sends the pending output.
    pub(crate) async fn read_message(&mut self) -> Result<Message, FrameError> {
        loop {
            if let Some(message) = self.take_buffered()? {
                return Ok(message);
            }
            if self.received_bytes > self.max_received_bytes {
                return Err(too_long_error().into());
            }
            poll_fn(|context| self.poll_exchange(context)).await?;
        }
    }

    /// Returns the next message if it is already buffered.
    pub(crate) fn take_buffered(&mut self) -> Result<Option<Message>> {
        let long = match &mut self.long {
            Some(long) => long,
            None => {
                let message = split(&mut self.input)?;
                if message.is_some() || self.input.len() < LONG_MESSAGE_BYTES {
                    return Ok(message);
                }
                if self.input[0] != COPY_DATA {
                    return Err(too_long_error());
                }
                self.input.advance(1);
                // `split` has checked the length, which counts its own four bytes.
                let long = self.long.insert(Trimmer::new(self.input.get_u32() as usize - 4));
                long.reserve();
                long
            }
        };
        let Some(body) = long.read(&mut self.input, &self.trim_rules)? else { return Ok(None) };
        self.long = None;
        Ok(Some((COPY_DATA, body)))
    }

    /// Sends all pending output.
    ///
    /// # Cancellation
    /// Safe: a later call sends the rest.
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|context| self.poll_flush(context)).await
    }

    /// Sends as much pending output as the socket accepts without waiting.
    pub(crate) async fn try_flush(&mut self) -> io::Result<()> {
        poll_fn(|context| match self.poll_flush(context) {
            Poll::Ready(done) => Poll::Ready(done),
            Poll::Pending => Poll::Ready(Ok(())),
        })
        .await
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.output.advance(written),
            }
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    /// Sends as much pending output as the socket accepts, and reads once.
    fn poll_exchange(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Poll::Ready(Err(error)) = self.poll_flush(context) {
            // The server may have sent an error before it closed the connection, so read that
            // first.
            return match self.poll_read(context) {
                Poll::Ready(Ok(())) => Poll::Ready(Ok(())),
                Poll::Ready(Err(_)) | Poll::Pending => Poll::Ready(Err(error)),
            };
        }
        self.poll_read(context)
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.input.capacity() - self.input.len() < READ_BYTES_MIN {
            self.input.reserve(READ_BYTES);
        }
        let read = pin!(self.stream.read_buf(&mut self.input));
        match ready!(read.poll(context))? {
            0 => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            bytes => {
                self.received_bytes += bytes as u64;
                Poll::Ready(Ok(()))
            }
        }
    }
}

fn too_long_error() -> Error {
    Error::corrupt("read the log: the server's answer is too long")
        .with_remedy("check host and port")
}

/// Removes the first message from `input` and returns it, if it has arrived completely.
pub(crate) fn split(input: &mut BytesMut) -> Result<Option<Message>> {
    let Some(head) = input.first_chunk::<HEAD_BYTES>() else { return Ok(None) };
    let [tag, length @ ..] = *head;
    // A length that does not fit in `usize` is refused as too long.
    let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
    if !(HEAD_BYTES - 1..=MAX_MESSAGE_BYTES).contains(&length) {
        return Err(Error::corrupt(format!(
            "read the log: a message with tag {tag:#04x} has the invalid length {length}"
        )));
    }
    if input.len() <= length {
        return Ok(None);
    }
    let mut body = input.split_to(length + 1).freeze();
    body.advance(HEAD_BYTES);
    Ok(Some((tag, body)))
}

/// Parses the content of a `CopyData` message.
pub(crate) fn parse_frame(mut body: Bytes) -> Result<Frame> {
    let kind = body.first().copied();
    let frame = match kind {
        Some(b'w') if body.len() >= 25 => {
            body.advance(1);
            let start = Lsn(body.get_u64());
            let end = Lsn(body.get_u64());
            Frame::Data { start, end, sent_at: body.get_i64(), payload: body }
        }
        Some(b'k') if body.len() == 18 => {
            body.advance(1);
            let end = Lsn(body.get_u64());
            body.advance(8);
            Frame::Keepalive { end, reply: body.get_u8() != 0 }
        }
        _ => {
            return Err(Error::corrupt(format!(
                "read the log: the server sent {} bytes of stream data of an unknown kind \
                 ({kind:?})",
                body.len()
            )));
        }
    };
    Ok(frame)
}

/// Writes a standby status: everything up to this LSN is written, flushed and applied. With `ask`,
/// the server must reply immediately.
pub(crate) fn put_status(output: &mut BytesMut, flushed: Lsn, at: i64, ask: bool) {
    put_positions(output, [flushed; 3], at, ask);
}

/// Writes a status whose written, flushed and applied positions may differ.
pub(crate) fn put_positions(output: &mut BytesMut, positions: [Lsn; 3], at: i64, ask: bool) {
    output.put_u8(COPY_DATA);
    output.put_u32(4 + 34);
    output.put_u8(b'r');
    for position in positions {
        output.put_u64(position.0);
    }
    output.put_i64(at);
    output.put_u8(u8::from(ask));
}

/// Parses an error or a notice from the server.
///
/// # Errors
/// `Corrupt` if a field has no terminating zero byte.
pub(crate) fn parse_server_error(mut body: &[u8]) -> Result<ServerError> {
    let mut error =
        ServerError { code: String::new(), message: String::new(), detail: None, hint: None };
    while let Some((&field, rest)) = body.split_first() {
        if field == 0 {
            break;
        }
        let (text, rest) = split_text(rest)?;
        match field {
            b'C' => error.code = text,
            b'M' => error.message = text,
            b'D' => error.detail = Some(text),
            b'H' => error.hint = Some(text),
            _ => {}
        }
        body = rest;
    }
    Ok(error)
}

/// Splits off the text up to a zero byte. Invalid UTF-8 occurs only in errors, before the encoding
/// is set.
pub(crate) fn split_text(bytes: &[u8]) -> Result<(String, &[u8])> {
    let end = bytes.iter().position(|byte| *byte == 0);
    let end = end.ok_or_else(|| {
        Error::corrupt("read the log: a string from the server is not terminated")
    })?;
    Ok((String::from_utf8_lossy(&bytes[..end]).into_owned(), &bytes[end + 1..]))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use postrider_core::ErrorKind;
    use tokio::io::{AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    fn message(tag: u8, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(body.len() + 4).expect("short");
        [&[tag][..], &length.to_be_bytes(), body].concat()
    }

    fn read(frames: &mut FramedStream<DuplexStream>) -> Option<Result<Message, FrameError>> {
        frames.read_message().now_or_never()
    }

    /// Each read that starts before the message is complete is cancelled.
    #[tokio::test]
    async fn messages_come_whole_byte_by_byte_and_dropped_calls_lose_nothing() {
        let (near, mut far) = duplex(64);
        let mut frames = FramedStream::new(near);
        for (tag, body) in [(b'd', &b"payload"[..]), (b'Z', b""), (b'c', b"x")] {
            let bytes = message(tag, body);
            let (last, before) = bytes.split_last().expect("a tag");
            for byte in before {
                far.write_u8(*byte).await.expect("room");
                assert!(read(&mut frames).is_none(), "not whole yet");
            }
            far.write_u8(*last).await.expect("room");
            let (found, rest) = read(&mut frames).expect("whole").expect("a message");
            assert_eq!((found, &rest[..]), (tag, body));
        }
        drop(far);
        let ended = read(&mut frames).expect("an end");
        assert!(matches!(ended, Err(FrameError::Io(error))
            if error.kind() == io::ErrorKind::UnexpectedEof));
    }

    #[tokio::test]
    async fn one_read_brings_many_messages_in_their_order() {
        let (near, mut far) = duplex(1 << 20);
        let bytes: Vec<u8> = (0..=u8::MAX).flat_map(|n| message(b'd', &[n; 100])).collect();
        far.write_all(&bytes).await.expect("room");
        let mut frames = FramedStream::new(near);
        assert!(frames.take_buffered().expect("nothing").is_none(), "nothing was read yet");
        for n in 0..=u8::MAX {
            let found = match n {
                0 => read(&mut frames).expect("here").expect("a message"),
                _ => frames.take_buffered().expect("well-formed").expect("read with the first"),
            };
            assert_eq!((found.0, &found.1[..]), (b'd', &[n; 100][..]));
        }
        assert!(frames.take_buffered().expect("nothing").is_none());
    }

    #[tokio::test]
    async fn an_announced_length_makes_no_room() {
        let (near, mut far) = duplex(1 << 20);
        let mut frames = FramedStream::new(near);
        far.write_all(&[b'd', 0x3f, 0xff, 0xff, 0xff, 1, 2, 3]).await.expect("room");
        assert!(read(&mut frames).is_none());
        assert!(frames.input.capacity() <= 2 * READ_BYTES, "{}", frames.input.capacity());
        for _ in 0..8 {
            far.write_all(&[7; 100_000]).await.expect("room");
            assert!(read(&mut frames).is_none());
        }
        assert!(frames.input.capacity() <= 2 * 800_000 + READ_BYTES);
    }

    #[tokio::test]
    async fn impossible_lengths_are_corrupt() {
        for length in [[0, 0, 0, 0], [0, 0, 0, 3], [0x40, 0, 0, 1], [0x80, 0, 0, 0], [0xff; 4]] {
            let (near, mut far) = duplex(64);
            far.write_all(b"d").await.expect("room");
            far.write_all(&length).await.expect("room");
            match read(&mut FramedStream::new(near)) {
                Some(Err(FrameError::Corrupt(error))) => {
                    assert_eq!(error.kind(), ErrorKind::Corrupt)
                }
                other => panic!("{length:?}: {other:?}"),
            }
        }
    }

    #[test]
    fn copied_data_is_rows_or_a_keepalive() {
        let data = [&b"w"[..], &[0, 0, 0, 0, 0, 0, 0, 1], &[0, 0, 0, 0, 0, 0, 0, 2], &[0xff; 8]];
        let data = Bytes::from([&data.concat()[..], b"row"].concat());
        let start = Lsn(1);
        let end = Lsn(2);
        let payload = Bytes::from_static(b"row");
        let found = parse_frame(data.clone()).expect("data");
        assert_eq!(found, Frame::Data { start, end, sent_at: -1, payload });
        let alive = Bytes::from_static(b"k\0\0\0\x01\0\0\0\x02\0\0\0\0\0\0\0\0\x01");
        let found = parse_frame(alive.clone()).expect("a keepalive");
        assert_eq!(found, Frame::Keepalive { end: Lsn(1 << 32 | 2), reply: true });
        let long = Bytes::from([&alive[..], &[0]].concat());
        for wrong in [data.slice(..24), alive.slice(..17), long, Bytes::new(), data.slice(1..)] {
            assert_eq!(parse_frame(wrong).expect_err("neither").kind(), ErrorKind::Corrupt);
        }
    }

    #[test]
    fn a_servers_error_has_its_parts() {
        let body = b"SERROR\0VERROR\0C55006\0Mslot is active\0Dfor 7\0Hwait\0Fslot.c\0\0";
        let error = parse_server_error(body).expect("an error");
        assert_eq!(error.to_string(), "slot is active (SQLSTATE 55006); DETAIL: for 7; HINT: wait");
        assert!(parse_server_error(b"C55006").is_err(), "a text without its end");
        assert_eq!(parse_server_error(b"").expect("nothing").code, "");
    }
}
