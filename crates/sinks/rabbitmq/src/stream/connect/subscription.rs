//! Subscribes to a stream, and reads the message ids of its chunks.
//!
//! Invariant: a chunk is read in pieces and is never held in memory as a whole.

use std::sync::atomic::Ordering;
use std::time::Duration;

use postrider_core::Result;
use tokio::time::timeout;
use uuid::Uuid;

use super::Connection;
use crate::stream::chunk::{Chunk, ChunkHeader, Entry};
use crate::stream::error::{self, RequestError, protocol_error};
use crate::stream::message_id::{MAX_BYTES_TO_ID, parse_message_id};
use crate::stream::wire::{self, Frame, Request, StartOffset};

/// How many chunks the server may send before the sink has read them.
const CREDIT: u16 = 4;
/// A stream that sends nothing for this long counts as empty; the protocol has no other signal.
const EMPTY_STREAM_WAIT: Duration = Duration::from_secs(1);

impl Connection {
    /// Begins to read a stream; the chunks come by [`read_chunk`](Self::read_chunk).
    pub(crate) async fn subscribe(
        &mut self,
        stream: &str,
        from: StartOffset,
    ) -> Result<(), RequestError> {
        self.has_subscribed.store(true, Ordering::Relaxed);
        // A new subscription id lets late chunks of an earlier subscription be skipped.
        self.subscription_id = self.subscription_id.wrapping_add(1);
        self.has_delivery = false;
        let subscription = self.subscription_id;
        let request = Request::Subscribe { subscription, stream, from, credit: CREDIT };
        self.request(request, |_| Some(())).await?.map_err(RequestError::Refused)
    }

    /// Reads the next chunk. It may have any size, because it is never held in memory.
    pub(crate) async fn read_chunk(&mut self) -> Result<Chunk, RequestError> {
        let current = self.subscription_id;
        self.reset_deadline();
        let header = loop {
            match self.read_frame().await? {
                Frame::Deliver { subscription, header } if subscription == current => {
                    break ChunkHeader::read(header).ok_or_else(protocol_error)?;
                }
                Frame::Close { reason } => return Err(error::closed_error(&reason).into()),
                Frame::MetadataUpdate => return Err(error::stream_changed_error().into()),
                _ => {}
            }
        };
        let mut ids = Vec::new();
        for _ in 0..header.entries {
            ids.extend(self.read_entry_id().await?);
        }
        wire::write_credit(&mut self.outgoing, current, 1);
        self.flush().await?;
        Ok(Chunk { end_offset: header.end_offset, ids })
    }

    /// Reads the next message or sub-entry batch of a chunk, and returns its message id if it has
    /// one.
    pub(super) async fn read_entry_id(&mut self) -> Result<Option<Uuid>> {
        let mut header = [0; Entry::MAX_HEADER_BYTES];
        let first = *self.read_piece(1).await?.first().ok_or_else(protocol_error)?;
        let header = &mut header[..Entry::header_bytes(first)];
        header[0] = first;
        let rest = header.len() - 1;
        header[1..].copy_from_slice(self.read_piece(rest).await?);
        let (id, mut rest) = match Entry::read(header).ok_or_else(protocol_error)? {
            Entry::Message(bytes) => {
                let prefix_bytes = bytes.min(MAX_BYTES_TO_ID);
                (parse_message_id(self.read_piece(prefix_bytes).await?), bytes - prefix_bytes)
            }
            Entry::SubBatch(bytes) => (None, bytes),
        };
        while !self.incoming.skip(&mut rest)? {
            self.fill_chunk().await?;
        }
        Ok(id)
    }

    /// Reads the next bytes of a chunk.
    async fn read_piece(&mut self, bytes: usize) -> Result<&[u8]> {
        while !self.incoming.advance_piece(bytes)? {
            self.fill_chunk().await?;
        }
        Ok(self.incoming.current())
    }

    /// Reads more of a chunk. The timeout applies to each piece, not to the whole chunk.
    async fn fill_chunk(&mut self) -> Result<()> {
        self.reset_deadline();
        self.fill().await
    }

    /// Returns whether a stream has messages. A slow server does not make the stream look empty,
    /// because the server sends the chunk before it responds to `Unsubscribe`.
    pub(crate) async fn has_messages(&mut self, stream: &str) -> Result<bool, RequestError> {
        self.subscribe(stream, StartOffset::Last).await?;
        if let Ok(read) = timeout(EMPTY_STREAM_WAIT.min(self.timeout / 3), self.read_chunk()).await
        {
            read?;
        }
        self.unsubscribe().await?;
        Ok(self.has_delivery)
    }

    /// Ends the current subscription.
    pub(crate) async fn unsubscribe(&mut self) -> Result<(), RequestError> {
        let request = Request::Unsubscribe { subscription: self.subscription_id };
        self.request(request, |_| Some(())).await?.map_err(RequestError::Refused)
    }
}
