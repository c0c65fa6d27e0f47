//! The producer of one partition's events in one stream.
//!
//! What lives here: its connection, the ids that it gives to events, and what became of an event
//! that was given one. What does not: parts of an id (`publishing_ids.rs`), which events are known
//! to be stored (`stored.rs`), which events come here (`publish.rs`).
//! Invariant: an id that may have left this process belongs to one event, for good: until the
//! server has said that all of them are stored, nothing else is sent than the same events under the
//! same ids in the same order. Only a producer with higher ids, which has read what is stored,
//! gives an event another id. And no answer counts before the server has reported that the last id
//! of the reference is the one that was sent last: it confirms in silence what it drops.
//!
//! ```text
//! declare ─ last id ─┬─ higher than ours, or none of ours: read back, ids above the last one,
//!                    │    one event alone (nothing of an earlier producer is stored after it),
//!                    │    read on ─▶ ready
//!                    └─ ours: what is unknown again, under its ids ─▶ ready
//! ready: [frame ─ confirmed ─ last id is ours] …
//! ```

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::Bytes;
use postrider_core::{Clock, Error, Result, Unroutable};
use postrider_transport::Reloading;
use tokio::sync::Semaphore;
use uuid::Uuid;

use super::connect::Connection;
use super::error::{self, Operation, RequestError};
use super::publishing_ids::PublishingIds;
use super::stored::StoredIds;
use super::wire::{MESSAGE_OVERHEAD, Node, PUBLISH_OVERHEAD, StartOffset};
use crate::login::Login;
use crate::reach;

/// How many times a producer searches for the first event that it stored before a new producer
/// starts. The stream's retention may have removed that event.
const MAX_FENCE_READS: u32 = 3;

/// How many times to reconnect through one address to find the leader. With three nodes, all tries
/// miss it once in 25 calls.
const LEADER_TRIES: usize = 8;

/// What all producers of a sink share.
pub(crate) struct ProducerContext {
    pub(crate) login: Reloading<Login>,
    /// The server of the list that is tried next.
    pub(crate) next_server: AtomicUsize,
    pub(crate) stored_ids: StoredIds,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) unroutable: Unroutable,
    pub(crate) timeout: Duration,
    pub(crate) connect_timeout: Duration,
    /// The connections that it may still open.
    pub(crate) connections: Arc<Semaphore>,
}

impl ProducerContext {
    pub(crate) async fn connect(&self) -> Result<Connection> {
        let login = self.login.get();
        let open = |address| Connection::open(address, &login, self.timeout, &self.connections);
        reach::try_each_server(&login, &self.next_server, self.connect_timeout, open).await
    }

    /// Connects to the leader of a stream, because only the leader knows all that is stored. It
    /// tries the configured servers, which may be load balancers, and once the leader's advertised
    /// address.
    pub(crate) async fn connect_to_leader(&self, stream: &str) -> Result<Connection, RequestError> {
        let mut tries = 0;
        loop {
            let mut connection = self.connect().await?;
            let leader = connection.query_leader(stream).await?;
            if connection.is_connected_to(&leader) {
                return Ok(connection);
            }
            connection.close().await;
            if tries == 0
                && let Ok(connection) = self.connect_to(&leader).await
                && connection.is_connected_to(&leader)
            {
                return Ok(connection);
            }
            tries += 1;
            if tries >= LEADER_TRIES.max(self.login.get_recent().addresses.len()) {
                return Err(error::leader_unreachable_error(stream, &leader).into());
            }
        }
    }

    async fn connect_to(&self, (host, port): &Node) -> Result<Connection> {
        let none = || {
            Error::transient(
                "connect to RabbitMQ: the address that the node advertises cannot be used",
            )
        };
        let port = u16::try_from(*port).map_err(|_| none())?;
        let login = self.login.get();
        let address = login.node_address(host, port).ok_or_else(none)?;

        let connection = Connection::open(&address, &login, self.timeout, &self.connections);
        reach::with_connect_timeout(self.connect_timeout, connection).await
    }
}

/// An event's message.
#[derive(Clone)]
pub(crate) struct EncodedMessage {
    pub(crate) id: Uuid,
    pub(crate) message: Bytes,
}

impl EncodedMessage {
    /// Returns the bytes that the message needs in a frame.
    fn frame_bytes(&self) -> usize {
        self.message.len() + MESSAGE_OVERHEAD
    }
}

/// A producer. It outlives its connections.
#[derive(Default)]
pub(crate) struct Producer {
    stream: String,
    reference: String,
    /// None until it has begun.
    ids: Option<PublishingIds>,
    /// Nothing of an earlier producer is stored any more, and what was is known.
    has_fenced: bool,
    /// The event that was sent first.
    first_event: Option<Uuid>,
    /// How often it was not found in the stream.
    failed_reads: u32,
    /// What was sent and is not known to be stored, with its ids, in order.
    unconfirmed: Vec<(u64, EncodedMessage)>,
    /// None while it is used, so that a call that is given up leaves none behind.
    connection: Option<Connection>,
}

impl Producer {
    pub(crate) fn new(stream: String, reference: String) -> Self {
        Self { stream, reference, ..Self::default() }
    }

    /// Returns a connection on which no outcome is unknown and new ids can be issued.
    ///
    /// # Errors
    /// Why there is none; nothing new was sent.
    pub(crate) async fn prepare_connection(
        &mut self,
        context: &ProducerContext,
    ) -> Result<Connection> {
        let kept = self.connection.take();
        if let Some(mut connection) = kept
            && self.unconfirmed.is_empty()
            // Whoever sent nothing yet is not the last one to have begun, for all it knows.
            && self.has_fenced
            && self.ids.is_some_and(|ids| !ids.is_running_low())
            && connection.is_up()
        {
            return Ok(connection);
        }
        let connected = context.connect_to_leader(&self.stream).await;
        let mut connection =
            connected.map_err(|failure| self.to_error(context, failure, Operation::Publish))?;
        let declared = connection.declare_publisher(&self.reference, &self.stream).await;
        declared.map_err(|failure| self.to_error(context, failure, Operation::Publish))?;
        let mut unconfirmed = self.unconfirmed.iter();
        if unconfirmed.any(|(_, encoded)| self.check_size(&connection, encoded).is_err()) {
            // This server takes less than the one before; what it has of them is looked up.
            self.reset();
        }
        self.recover(&mut connection, context).await?;
        if !self.unconfirmed.is_empty() {
            self.deliver(&mut connection, context).await?;
        }
        self.fence(&mut connection, context).await?;
        Ok(connection)
    }

    /// Continues as the same producer if nobody outranked it. Otherwise starts a new producer that
    /// knows what is stored.
    async fn recover(
        &mut self,
        connection: &mut Connection,
        context: &ProducerContext,
    ) -> Result<()> {
        let last_id = self.query_last_id(connection, context).await?;
        let mut was_written = last_id > 0;
        if let Some(ids) = self.ids {
            if last_id == 0 && ids.has_issued_any() {
                // The stream was made anew, or the server forgot the reference.
                was_written = true;
                context.stored_ids.forget(&self.stream);
                self.reset();
            } else if !ids.has_issued_any() || ids.is_outranked_by(last_id) {
                // Another one may have stored something since this one read.
                self.reset();
            } else if self.unconfirmed.is_empty() && ids.is_running_low() {
                self.reset();
            }
        }
        if self.ids.is_none() {
            // The last id outlives the messages that retention removes.
            let failed = |failure| self.to_error(context, failure, Operation::Read);
            if was_written && connection.has_messages(&self.stream).await.map_err(failed)? {
                self.read_back(connection, context, None).await?;
            }
            self.ids = Some(PublishingIds::start_after(last_id, context.clock.now())?);
            (self.has_fenced, self.first_event, self.failed_reads) = (false, None, 0);
        }
        Ok(())
    }

    /// Reads what an earlier producer stored before this one's first write, after which it can
    /// store no more.
    async fn fence(
        &mut self,
        connection: &mut Connection,
        context: &ProducerContext,
    ) -> Result<()> {
        if self.has_fenced || !self.ids.is_some_and(|ids| ids.has_issued_any()) {
            return Ok(());
        }
        let read = self.read_back(connection, context, self.first_event).await;
        self.has_fenced = read.is_ok();
        if read.is_err() {
            self.failed_reads += 1;
            if self.failed_reads >= MAX_FENCE_READS {
                self.reset();
            }
        }
        read
    }

    /// Keeps a connection for the next call.
    pub(crate) fn keep_connection(&mut self, connection: Connection) {
        self.connection = Some(connection);
    }

    /// Returns whether it has a connection.
    pub(crate) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    /// Keeps the connection alive between calls.
    pub(crate) fn keep_alive(&mut self) {
        if self.connection.as_mut().is_some_and(|connection| !connection.keep_alive()) {
            self.connection = None;
        }
    }

    /// Ends the producer, and returns its connection for closing.
    pub(crate) fn end(&mut self) -> Option<Connection> {
        self.connection.take()
    }

    /// Returns how many of the first events may be sent together now; at least one.
    pub(crate) fn count_sendable<'p>(
        &self,
        connection: &Connection,
        messages: impl Iterator<Item = &'p EncodedMessage>,
    ) -> usize {
        if !self.has_fenced {
            return 1;
        }
        let mut bytes = PUBLISH_OVERHEAD;
        let fit = messages.take_while(|encoded| {
            bytes += encoded.frame_bytes();
            bytes <= connection.frame_max()
        });
        fit.count().max(1)
    }

    /// Checks that an event fits in a frame.
    ///
    /// # Errors
    /// `Permanent` with the limit if it does not.
    pub(crate) fn check_size(
        &self,
        connection: &Connection,
        encoded: &EncodedMessage,
    ) -> Result<()> {
        let most = connection.frame_max().saturating_sub(PUBLISH_OVERHEAD + MESSAGE_OVERHEAD);
        match encoded.message.len() {
            bytes if bytes > most => Err(error::too_large_error(bytes, most)),
            _ => Ok(()),
        }
    }

    /// Assigns ids to the events and stores them. Their number comes from
    /// [`count_sendable`](Self::count_sendable).
    ///
    /// # Errors
    /// Some events may be stored; the next [`prepare_connection`](Self::prepare_connection) finds out.
    pub(crate) async fn send(
        &mut self,
        connection: &mut Connection,
        context: &ProducerContext,
        messages: impl Iterator<Item = &EncodedMessage>,
    ) -> Result<()> {
        for encoded in messages {
            if self.ids.is_some_and(|ids| !ids.has_issued_any()) {
                self.first_event = Some(encoded.id);
            }
            let Some(id) = self.ids.as_mut().and_then(PublishingIds::next) else {
                // What was given an id in vain was not sent.
                self.reset();
                return Err(error::ids_exhausted_error());
            };
            self.unconfirmed.push((id, encoded.clone()));
        }
        self.deliver(connection, context).await?;
        self.fence(connection, context).await
    }

    /// Sends the events with unknown outcomes under their ids, until all are stored.
    async fn deliver(
        &mut self,
        connection: &mut Connection,
        context: &ProducerContext,
    ) -> Result<()> {
        let most = connection.frame_max();
        let mut rest = &self.unconfirmed[..];
        let mut refused = None;
        while !rest.is_empty() {
            let mut bytes = PUBLISH_OVERHEAD;
            let fit = rest.iter().take_while(|(_, encoded)| {
                bytes += encoded.frame_bytes();
                bytes <= most
            });
            let (now, later) = rest.split_at(fit.count().max(1));
            let messages = now.iter().map(|(id, encoded)| (*id, &encoded.message[..]));
            match connection.publish(messages).await {
                Ok(()) => rest = later,
                Err(RequestError::Refused(code)) => {
                    refused = Some(RequestError::Refused(code));
                    break;
                }
                Err(RequestError::Lost(error)) => return Err(error),
            }
        }
        if let Some(failure) = refused {
            // Later ids may be stored: those that were refused can't be used again.
            self.reset();
            return Err(self.to_error(context, failure, Operation::Publish));
        }
        let last_id = self.query_last_id(connection, context).await?;
        if self.ids.map(|ids| ids.last()) != Some(last_id) {
            self.reset();
            return Err(error::fenced_error(&self.reference));
        }
        for (_, encoded) in self.unconfirmed.drain(..) {
            // The first one is known when it was read: two may have drawn the same number.
            if self.has_fenced {
                context.stored_ids.add(&self.stream, &encoded.id);
            }
        }
        Ok(())
    }

    /// Ends this producer. The next one finds out what is stored.
    fn reset(&mut self) {
        self.ids = None;
        self.unconfirmed.clear();
    }

    async fn query_last_id(
        &self,
        connection: &mut Connection,
        context: &ProducerContext,
    ) -> Result<u64> {
        // The server wants the permission to read for it.
        let last_id = connection.query_sequence(&self.reference, &self.stream).await;
        last_id.map_err(|failure| self.to_error(context, failure, Operation::Read))
    }

    /// Reads the stream from the last position to its end, and on until `sought` is found, because
    /// this node may lag behind the one that stored it. The stream must not be empty.
    async fn read_back(
        &self,
        connection: &mut Connection,
        context: &ProducerContext,
        wanted: Option<Uuid>,
    ) -> Result<()> {
        // Where one partition read, another does not read again.
        let reader = context.stored_ids.read_lock_for(&self.stream);
        let _reading = connection.keep_alive_during(reader.lock()).await?;
        let read = self.read_to_the_end(connection, &context.stored_ids, wanted).await;
        read.map_err(|failure| self.to_error(context, failure, Operation::Read))
    }

    async fn read_to_the_end(
        &self,
        connection: &mut Connection,
        stored_ids: &StoredIds,
        wanted: Option<Uuid>,
    ) -> Result<(), RequestError> {
        let is_open = || wanted.is_some_and(|id| !stored_ids.has_read(&self.stream, &id));
        let before = stored_ids.read_offset(&self.stream);
        connection.subscribe(&self.stream, StartOffset::Last).await?;
        let end = connection.read_chunk().await?.end_offset;
        connection.unsubscribe().await?;
        let begin = stored_ids.choose_start_offset(&self.stream, before, end);
        if begin >= end && !is_open() {
            return Ok(());
        }
        connection.subscribe(&self.stream, StartOffset::Offset(begin)).await?;
        let mut reached = begin;
        while reached < end || is_open() {
            let chunk = connection.read_chunk().await?;
            stored_ids.record_read(&self.stream, chunk.end_offset, chunk.ids.iter().copied());
            reached = chunk.end_offset;
        }
        connection.unsubscribe().await
    }

    fn to_error(
        &self,
        context: &ProducerContext,
        failure: RequestError,
        operation: Operation,
    ) -> Error {
        error::request_error(failure, &self.stream, operation, context.unroutable)
    }
}
