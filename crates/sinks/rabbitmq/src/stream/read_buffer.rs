//! Cuts the bytes that arrive on a connection into frames, in bounded memory.
//!
//! Invariant: at most [`MAX_HELD_BYTES`] are held, whatever the server sends. A `Deliver` frame,
//! which holds a whole chunk, is read up to the chunk's header and then piece by piece. Every other
//! frame is held whole.

use postrider_core::Result;

use super::error::{frame_too_large_error, protocol_error};
use super::wire::{self, Frame, Input};

/// The largest frame that is held whole, in bytes. The longest ones list a super stream's streams,
/// or confirmations. `Deliver` frames are exempt: they can exceed the negotiated `frame_max`.
pub(crate) const MAX_FRAME_BYTES: usize = 1 << 20;
/// The least free space for one read from the socket, in bytes.
const READ_BYTES: usize = 64 << 10;
/// The length of the size prefix of a frame.
pub(crate) const SIZE_BYTES: usize = 4;
/// The most received bytes that a connection holds.
pub(crate) const MAX_HELD_BYTES: usize = SIZE_BYTES + MAX_FRAME_BYTES + READ_BYTES;

/// Received bytes that are not yet parsed.
#[derive(Default)]
pub(crate) struct ReadBuffer {
    bytes: Vec<u8>,
    /// Where the current frame or piece starts in `bytes`.
    start: usize,
    /// Where the current frame or piece ends in `bytes`.
    end: usize,
    /// How many bytes of the current `Deliver` frame follow `end`. They may not have arrived yet.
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

    /// Moves past the current frame. Returns whether the next frame has arrived; for a `Deliver`
    /// frame, the part up to the end of the chunk's header is enough.
    ///
    /// # Errors
    /// If the next frame is larger than [`MAX_FRAME_BYTES`].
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

    /// Returns whether the rest of an unwanted `Deliver` frame is still being skipped.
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

    /// Makes the next `bytes` bytes of the `Deliver` frame the [`current`](Self::current) piece.
    /// Returns `false` if they have not all arrived yet.
    ///
    /// # Errors
    /// If the frame has fewer bytes left.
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

    /// Skips as many of the next `bytes` bytes of the `Deliver` frame as have arrived, and
    /// subtracts their number from `bytes`. Returns whether all were skipped.
    ///
    /// # Errors
    /// If the frame has fewer bytes left.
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

    /// Returns the buffer's memory use in bytes.
    #[cfg(test)]
    pub(crate) fn held(&self) -> usize {
        self.bytes.capacity()
    }
}
