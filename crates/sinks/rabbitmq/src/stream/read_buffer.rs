//! Buffers the frames that arrive on a connection, in bounded memory.
//!
//! What lives here: cutting frames out of the bytes that came, and passing what nobody wants. What
//! does not: reading from the socket (`connect.rs`), what a frame says (`wire.rs`), what is in a
//! chunk (`chunk.rs`).
//! Invariant: no more than [`MAX_HELD_BYTES`] are held, whatever the server sends. A frame is held
//! whole; but of a delivery, which has a whole chunk, only its head, and then piece by piece.

use postrider_core::Result;

use super::error::{frame_too_large_error, protocol_error};
use super::wire::{self, Frame, Input};

/// Largest frame that is held whole, in bytes: answers, of which the longest are the streams of a
/// super stream, and confirmations. Chunks come in frames of any size, whatever was agreed on.
pub(crate) const MAX_FRAME_BYTES: usize = 1 << 20;
/// What is read at a time, at least.
const READ_BYTES: usize = 64 << 10;
/// The length of the size prefix of a frame.
pub(crate) const SIZE_BYTES: usize = 4;
/// The most received bytes that a connection holds.
pub(crate) const MAX_HELD_BYTES: usize = SIZE_BYTES + MAX_FRAME_BYTES + READ_BYTES;

/// Received bytes that are not yet parsed.
#[derive(Default)]
pub(crate) struct ReadBuffer {
    bytes: Vec<u8>,
    /// Where the current frame or piece starts in them.
    start: usize,
    /// Where it ends.
    end: usize,
    /// Bytes of the same frame that are still to come behind it.
    unread: usize,
}

impl ReadBuffer {
    /// Returns the buffer to read into, with spare capacity.
    pub(crate) fn reserve(&mut self) -> &mut Vec<u8> {
        if self.bytes.capacity() - self.bytes.len() < READ_BYTES {
            self.bytes.drain(..self.start);
            (self.start, self.end) = (0, self.end - self.start);
            if self.bytes.capacity() - self.bytes.len() < READ_BYTES {
                self.bytes.reserve_exact(READ_BYTES);
            }
        }
        debug_assert!(self.bytes.capacity() <= MAX_HELD_BYTES, "what is waited for fits");
        &mut self.bytes
    }

    /// Moves past the current frame. Returns whether another frame, or a delivery's header, is
    /// complete.
    ///
    /// # Errors
    /// If the frame is larger than any that is read.
    pub(crate) fn advance(&mut self) -> Result<bool> {
        self.start = self.end;
        if !self.skip(&mut { self.unread })? {
            return Ok(false);
        }
        let mut input = Input(&self.bytes[self.start..]);
        let (Some(size), key, version) = (input.u32(), input.u16(), input.u16()) else {
            return Ok(false);
        };
        let size = usize::try_from(size).unwrap_or(usize::MAX);
        let frame_bytes = match (key, version) {
            _ if size < 4 => size,
            (Some(key), Some(version)) => match wire::delivery_header_bytes(key, version) {
                Some(header) => size.min(header),
                None if size > MAX_FRAME_BYTES => {
                    return Err(frame_too_large_error(size, MAX_FRAME_BYTES));
                }
                None => size,
            },
            _ => return Ok(false),
        };
        if self.bytes.len() - self.start < SIZE_BYTES + frame_bytes {
            return Ok(false);
        }
        self.start += SIZE_BYTES;
        self.end = self.start + frame_bytes;
        self.unread = size - frame_bytes;
        Ok(true)
    }

    /// Returns whether it is skipping the rest of an unwanted delivery.
    pub(crate) fn is_skipping(&self) -> bool {
        self.unread > 0
    }

    /// Parses the current frame.
    pub(crate) fn frame(&self) -> Option<Frame<'_>> {
        wire::read(self.current())
    }

    /// Returns the bytes of the current frame or piece.
    pub(crate) fn current(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    /// Moves to the next piece of the delivery; see [`current`](Self::current). Returns whether
    /// that piece has arrived.
    ///
    /// # Errors
    /// If the frame ends before.
    pub(crate) fn advance_piece(&mut self, bytes: usize) -> Result<bool> {
        self.start = self.end;
        if self.unread < bytes {
            return Err(protocol_error());
        }
        if self.bytes.len() - self.start < bytes {
            return Ok(false);
        }
        self.end = self.start + bytes;
        self.unread -= bytes;
        Ok(true)
    }

    /// Skips up to `bytes` bytes of the delivery, and subtracts them from `bytes`. Returns whether
    /// all were skipped.
    ///
    /// # Errors
    /// If the frame ends before.
    pub(crate) fn skip(&mut self, bytes: &mut usize) -> Result<bool> {
        if self.unread < *bytes {
            return Err(protocol_error());
        }
        let count = (*bytes).min(self.bytes.len() - self.end);
        self.end += count;
        self.start = self.end;
        self.unread -= count;
        *bytes -= count;
        Ok(*bytes == 0)
    }

    /// Returns its memory use in bytes.
    #[cfg(test)]
    pub(crate) fn held(&self) -> usize {
        self.bytes.capacity()
    }
}
