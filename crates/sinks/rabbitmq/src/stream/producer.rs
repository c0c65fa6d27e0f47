//! The producer of one partition's events in one stream. `mod.rs` has its invariant and its states.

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

/// A new producer reads the stream up to its own first event, to learn what earlier producers
/// stored. After this many failed reads it starts anew, because the stream's retention may have
/// removed that event.
const MAX_FENCE_READS: u32 = 3;

/// How many times to connect through the configured servers to find a stream's leader. Behind a
/// load balancer with three nodes, all tries miss the leader in one of 25 searches.
const LEADER_TRIES: usize = 8;

/// What all producers of a sink share.
pub(crate) struct ProducerContext {
    pub(crate) login: Reloading<Login>,
    /// The index of the server at which the next attempt to connect starts.
    pub(crate) next_server: AtomicUsize,
    pub(crate) stored_ids: StoredIds,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) unroutable: Unroutable,
    pub(crate) timeout: Duration,
    pub(crate) connect_timeout: Duration,
    /// One permit for each connection that the sink may still open.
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

    /// Connects to the address that a node advertises.
    async fn connect_to(&self, (host, port): &Node) -> Result<Connection> {
        let login = self.login.get();
        let address = u16::try_from(*port).ok().and_then(|port| login.node_address(host, port));
        let text = "connect to RabbitMQ: the address that the node advertises cannot be used";
        let address = address.ok_or_else(|| Error::transient(text))?;
        let connection = Connection::open(&address, &login, self.timeout, &self.connections);
        reach::with_connect_timeout(self.connect_timeout, connection).await
    }
}

/// An event's id, and the event as an AMQP 1.0 message.
#[derive(Clone)]
pub(crate) struct EncodedMessage {
    pub(crate) id: Uuid,
    pub(crate) message: Bytes,
}

/// How far a producer is in taking over from earlier producers of the same publisher reference.
/// `mod.rs` has a diagram.
#[derive(Clone, Copy)]
enum State {
    /// The producer has no publishing ids, and must find out what the stream has.
    Stopped,
    /// An earlier producer of the same reference may have stored events that this one has not read.
    /// `first_event` is the one event that is sent in this state, once it has a publishing id.
    Fencing { ids: PublishingIds, first_event: Option<Uuid>, failed_reads: u32 },
    /// Earlier producers can store nothing more, and all that they stored was read.
    Ready(PublishingIds),
}

impl State {
    fn ids(&mut self) -> Option<&mut PublishingIds> {
        match self {
            Self::Stopped => None,
            Self::Fencing { ids, .. } | Self::Ready(ids) => Some(ids),
        }
    }
}

/// Publishes one partition's events to one stream. It outlives its connections.
pub(crate) struct Producer {
    context: Arc<ProducerContext>,
    stream: String,
    reference: String,
    state: State,
    /// The messages that were sent and are not known to be stored, in order, with publishing ids.
    unconfirmed: Vec<(u64, EncodedMessage)>,
    /// The idle connection. A call takes it out, so a call that fails or is cancelled drops it.
    pub(crate) connection: Option<Connection>,
}

impl Producer {
    pub(crate) fn new(context: Arc<ProducerContext>, stream: String, reference: String) -> Self {
        let state = State::Stopped;
        Self { context, stream, reference, state, unconfirmed: Vec::new(), connection: None }
    }

    /// Returns a connection for new events, after it has sent the unconfirmed messages again, or
    /// has read the stream to see which of them are stored.
    ///
    /// # Errors
    /// If the producer cannot connect, or cannot find out what is stored. No new event was sent.
    pub(crate) async fn prepare_connection(&mut self) -> Result<Connection> {
        if let Some(mut connection) = self.connection.take()
            && self.unconfirmed.is_empty()
            // Only a `Ready` producer reuses its connection. Any other must ask the server whether
            // a newer producer has started.
            && matches!(self.state, State::Ready(ids) if !ids.is_running_low())
            && connection.is_up()
        {
            return Ok(connection);
        }
        let failed = |failure| self.to_error(failure, Operation::Publish);
        let mut connection = self.context.connect_to_leader(&self.stream).await.map_err(failed)?;
        connection.declare_publisher(&self.reference, &self.stream).await.map_err(failed)?;
        if self.unconfirmed.iter().any(|(_, encoded)| check_size(&connection, encoded).is_err()) {
            // This connection's frames are too small to send the messages again. Reading the
            // stream will show which of them are stored.
            self.stop();
        }
        self.resume_or_start(&mut connection).await?;
        if !self.unconfirmed.is_empty() {
            self.publish_unconfirmed(&mut connection).await?;
        }
        self.finish_fencing(&mut connection).await?;
        Ok(connection)
    }

    /// Keeps the producer's publishing ids if they are in use, and the server's last id shows
    /// neither a newer producer nor a recreated stream. Otherwise reads the end of the stream, and
    /// enters `Fencing` with higher ids.
    async fn resume_or_start(&mut self, connection: &mut Connection) -> Result<()> {
        let last_id = self.query_last_id(connection).await?;
        let mut was_written = last_id > 0;
        if let Some(ids) = self.state.ids() {
            // Another producer may have stored events since this one read the stream.
            let is_outdated = !ids.has_issued_any() || ids.is_outranked_by(last_id);
            let needs_new_ids = self.unconfirmed.is_empty() && ids.is_running_low();
            if last_id == 0 && ids.has_issued_any() {
                // The stream was deleted and recreated, or the server forgot the reference.
                was_written = true;
                self.context.stored_ids.forget(&self.stream);
            } else if !is_outdated && !needs_new_ids {
                return Ok(());
            }
            self.stop();
        }
        // The stream may be empty although the server has a last publishing id: retention removes
        // the messages, but keeps that id.
        let failed = |failure| self.to_error(failure, Operation::Read);
        if was_written && connection.has_messages(&self.stream).await.map_err(failed)? {
            self.read_back(connection, None).await?;
        }
        let ids = PublishingIds::start_after(last_id, self.context.clock.now())?;
        self.state = State::Fencing { ids, first_event: None, failed_reads: 0 };
        Ok(())
    }

    /// Enters `Ready` if the first event was published, by reading the stream up to that event. An
    /// earlier producer can store nothing after that event, so the read finds all that it stored.
    async fn finish_fencing(&mut self, connection: &mut Connection) -> Result<()> {
        let State::Fencing { ids, first_event: first_event @ Some(_), failed_reads } = self.state
        else {
            return Ok(());
        };
        let result = self.read_back(connection, first_event).await;
        match result {
            Ok(()) => self.state = State::Ready(ids),
            Err(_) if failed_reads + 1 >= MAX_FENCE_READS => self.stop(),
            Err(_) => {
                self.state = State::Fencing { ids, first_event, failed_reads: failed_reads + 1 }
            }
        }
        result
    }

    /// Keeps the idle connection alive, or drops it if it is dead.
    pub(crate) fn keep_alive(&mut self) {
        self.connection.take_if(|connection| !connection.keep_alive());
    }

    /// Returns how many of the first messages may be sent in the next frame; at least one.
    pub(crate) fn count_sendable<'m>(
        &self,
        connection: &Connection,
        messages: impl Iterator<Item = &'m EncodedMessage>,
    ) -> usize {
        if matches!(self.state, State::Ready(_)) { count_fitting(connection, messages) } else { 1 }
    }

    /// Gives each message a publishing id, and waits until all are stored. There may be at most
    /// [`count_sendable`](Self::count_sendable) messages.
    ///
    /// # Errors
    /// Some messages may be stored. The next [`Self::prepare_connection`] finds out which.
    pub(crate) async fn send(
        &mut self,
        connection: &mut Connection,
        messages: impl Iterator<Item = &EncodedMessage>,
    ) -> Result<()> {
        for encoded in messages {
            if let State::Fencing { first_event, .. } = &mut self.state {
                first_event.get_or_insert(encoded.id);
            }
            let Some(id) = self.state.ids().and_then(PublishingIds::next) else {
                // The messages that got an id in this loop were not sent, so they can be forgotten.
                self.stop();
                return Err(error::ids_exhausted_error());
            };
            self.unconfirmed.push((id, encoded.clone()));
        }
        self.publish_unconfirmed(connection).await?;
        self.finish_fencing(connection).await
    }

    /// Publishes the unconfirmed messages with their ids, and checks that the server stored them.
    async fn publish_unconfirmed(&mut self, connection: &mut Connection) -> Result<()> {
        let mut rest = &self.unconfirmed[..];
        while !rest.is_empty() {
            let count = count_fitting(connection, rest.iter().map(|(_, encoded)| encoded));
            let frame = rest[..count].iter().map(|(id, encoded)| (*id, &encoded.message[..]));
            match connection.publish(frame).await {
                Ok(()) => rest = &rest[count..],
                Err(RequestError::Lost(error)) => return Err(error),
                Err(refusal @ RequestError::Refused(_)) => {
                    // If the server stored a later id, it would drop a retry of the refused one.
                    self.stop();
                    return Err(self.to_error(refusal, Operation::Publish));
                }
            }
        }
        // The server also confirms what it drops, so only its last id proves that it stored them.
        let last_id = self.query_last_id(connection).await?;
        if self.state.ids().map(|ids| ids.last()) != Some(last_id) {
            self.stop();
            return Err(error::fenced_error(&self.reference));
        }
        for (_, encoded) in self.unconfirmed.drain(..) {
            // Before `Ready`, another producer may have chosen the same publishing ids. So the
            // first event counts as stored only when it is read from the stream.
            if matches!(self.state, State::Ready(_)) {
                self.context.stored_ids.add(&self.stream, &encoded.id);
            }
        }
        Ok(())
    }

    /// Gives up the publishing ids and the unconfirmed messages. The next start reads the stream to
    /// find out which of these messages are stored.
    fn stop(&mut self) {
        self.state = State::Stopped;
        self.unconfirmed.clear();
    }

    /// Returns the server's last publishing id for the reference. It needs the read permission.
    async fn query_last_id(&self, connection: &mut Connection) -> Result<u64> {
        let last_id = connection.query_sequence(&self.reference, &self.stream).await;
        last_id.map_err(|failure| self.to_error(failure, Operation::Read))
    }

    /// Reads the stream's new chunks, and remembers their message ids. It reads on until `wanted`
    /// is found, because this node may lag behind the one that stored that event. The stream must
    /// not be empty.
    async fn read_back(&self, connection: &mut Connection, wanted: Option<Uuid>) -> Result<()> {
        // The sink's producers share the ids that they read. They read a stream in turn, so that
        // each can continue where the last one stopped.
        let read_lock = self.context.stored_ids.read_lock_for(&self.stream);
        let _reading = connection.keep_alive_during(read_lock.lock()).await?;
        let result = self.read_chunks(connection, wanted).await;
        result.map_err(|failure| self.to_error(failure, Operation::Read))
    }

    async fn read_chunks(
        &self,
        connection: &mut Connection,
        wanted: Option<Uuid>,
    ) -> Result<(), RequestError> {
        let stored_ids = &self.context.stored_ids;
        let lacks_wanted = || wanted.is_some_and(|id| !stored_ids.has_read(&self.stream, &id));
        let earlier_offset = stored_ids.read_offset(&self.stream);
        connection.subscribe(&self.stream, StartOffset::Last).await?;
        let end = connection.read_chunk().await?.end_offset;
        connection.unsubscribe().await?;
        let mut offset = stored_ids.choose_start_offset(&self.stream, earlier_offset, end);
        if offset >= end && !lacks_wanted() {
            return Ok(());
        }
        connection.subscribe(&self.stream, StartOffset::Offset(offset)).await?;
        while offset < end || lacks_wanted() {
            let chunk = connection.read_chunk().await?;
            offset = chunk.end_offset;
            stored_ids.record_read(&self.stream, offset, chunk.ids.into_iter());
        }
        connection.unsubscribe().await
    }

    fn to_error(&self, failure: RequestError, operation: Operation) -> Error {
        error::request_error(failure, &self.stream, operation, self.context.unroutable)
    }
}

/// Returns how many of the first messages fit in one `Publish` frame; at least one.
fn count_fitting<'m>(
    connection: &Connection,
    messages: impl Iterator<Item = &'m EncodedMessage>,
) -> usize {
    let mut bytes = PUBLISH_OVERHEAD;
    let fitting = messages.take_while(|encoded| {
        bytes += MESSAGE_OVERHEAD + encoded.message.len();
        bytes <= connection.frame_max()
    });
    fitting.count().max(1)
}

/// Checks that a message fits in a frame of this connection.
///
/// # Errors
/// `Permanent`, with the limit, if the message is too large.
pub(crate) fn check_size(connection: &Connection, encoded: &EncodedMessage) -> Result<()> {
    let limit = connection.frame_max().saturating_sub(PUBLISH_OVERHEAD + MESSAGE_OVERHEAD);
    let bytes = encoded.message.len();
    if bytes > limit { Err(error::too_large_error(bytes, limit)) } else { Ok(()) }
}
