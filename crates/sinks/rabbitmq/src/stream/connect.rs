//! One connection of the stream protocol: the login, requests, heartbeats and publishing.
//!
//! Invariant: one task uses a connection at a time, with at most one `Publish` frame in flight.
//! After a call that failed or was cancelled, the owner must drop the connection, which resets it.

mod subscription;

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt;
use lapin::auth::AuthProvider;
use postrider_core::{Error, ErrorKind, Result};
use postrider_transport::{CutOnDrop, Filter, FrameScanner, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

use super::error::{self, RequestError, connection_lost_error, protocol_error, timeout_error};
use super::flood::FloodRules;
use super::read_buffer::ReadBuffer;
use super::wire::{self, Code, Frame, Input, Node, OK, Request};
use crate::login::{Address, Login};
use crate::reach;

/// The id of the only publisher that a connection declares.
const PUBLISHER_ID: u8 = 1;
/// The largest frame to send if the server proposes no limit, in bytes: RabbitMQ's default.
const DEFAULT_FRAME_MAX: u32 = 1 << 20;
/// The largest `frame_max` that the sink agrees to, in bytes. An event has at most 16 MiB.
const FRAME_MAX_LIMIT: u32 = 32 << 20;
/// The longest heartbeat interval in seconds, as over AMQP. Each side sends two heartbeats per
/// interval, and treats the other as dead after two silent intervals.
const HEARTBEAT_S: u32 = 10;

/// How often to check whether a heartbeat is due: half of the shortest interval a server can ask
/// for.
pub(crate) const HEARTBEAT_POLL: Duration = Duration::from_millis(500);

/// A connection to one node.
pub(crate) struct Connection {
    /// Resets the socket when it is dropped. It is declared before `stream`, whose drop would close
    /// the socket gracefully and still send the buffered bytes.
    cutter: CutOnDrop,
    stream: Stream,
    incoming: ReadBuffer,
    outgoing: BytesMut,
    /// The correlation id of the latest request.
    correlation_id: u32,
    /// The id of the latest subscription.
    subscription_id: u8,
    /// Whether a chunk of the latest subscription has begun to arrive.
    has_delivery: bool,
    has_subscribed: Arc<AtomicBool>,
    frame_max: usize,
    timeout: Duration,
    /// When the wait for the next frame or piece of a chunk times out.
    deadline: Instant,
    /// The negotiated heartbeat interval. Until the server's `Tune` frame it is very long, so that
    /// only the timeouts limit the login.
    heartbeat: Duration,
    /// When the sink last sent bytes, and when it last received some.
    last_sent: Instant,
    last_received: Instant,
    /// The address that the node advertised at login, if it advertised one.
    node: Option<Node>,
    /// Counts this connection towards the sink's limit of connections.
    _permit: OwnedSemaphorePermit,
}

impl Connection {
    /// Connects and logs in to one server.
    ///
    /// # Errors
    /// `Throttled` if all of the sink's connections are in use, and otherwise `Transient`.
    pub(crate) async fn open(
        address: &Address,
        login: &Login,
        timeout: Duration,
        connections: &Arc<Semaphore>,
    ) -> Result<Self> {
        let permit = Arc::clone(connections).try_acquire_owned();
        let permit = permit.map_err(|_| error::no_connection_error())?;
        let (stream, cutter) = reach::open_stream(address, login).await?;
        let rules = FloodRules::default();
        let has_subscribed = Arc::clone(&rules.has_subscribed);
        let (stream, filter) = Filter::new(stream, FrameScanner::new(rules));
        let mut connection = Self::from_stream(Box::new(stream), cutter, timeout, permit);
        connection.has_subscribed = has_subscribed;
        match connection.log_in(address).await.map(|()| filter.finish_login()) {
            Ok(()) => Ok(connection),
            Err(error) if error.kind() == ErrorKind::Transient => Err(error),
            // During the login, a timeout or an oversized frame is a failure to connect.
            Err(error) => {
                let text = "connect to RabbitMQ: the server does not answer in the stream protocol";
                let remedy = "check the port and the stream plugin";
                Err(Error::transient(text).with_remedy(remedy).with_source(error.chain()))
            }
        }
    }

    fn from_stream(
        stream: Stream,
        cutter: CutOnDrop,
        timeout: Duration,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        Self {
            cutter,
            stream,
            incoming: ReadBuffer::default(),
            outgoing: BytesMut::new(),
            correlation_id: 0,
            subscription_id: 0,
            has_delivery: false,
            has_subscribed: Arc::default(),
            frame_max: DEFAULT_FRAME_MAX as usize,
            timeout,
            deadline: Instant::now() + timeout,
            heartbeat: Duration::from_secs(u64::from(u16::MAX)),
            last_sent: Instant::now(),
            last_received: Instant::now(),
            node: None,
            _permit: permit,
        }
    }

    async fn log_in(&mut self, address: &Address) -> Result<()> {
        let mechanism = address.auth.mechanism();
        let data = address.auth.auth_starter().map_err(Error::transient)?;
        self.log_in_step(Request::PeerProperties { name: "postrider" }).await?;
        self.log_in_step(Request::SaslHandshake).await?;
        let request =
            Request::SaslAuthenticate { mechanism: mechanism.as_str(), data: data.as_bytes() };
        self.log_in_step(request).await?;
        self.reset_deadline();
        let (proposed, heartbeat_s) = loop {
            match self.read_frame().await? {
                Frame::Tune { frame_max, heartbeat_s } => break (frame_max, heartbeat_s),
                Frame::Close { reason } => return Err(error::closed_error(&reason)),
                _ => {}
            }
        };
        let frame_max =
            if proposed == 0 { DEFAULT_FRAME_MAX } else { proposed.min(FRAME_MAX_LIMIT) };
        self.frame_max = usize::try_from(frame_max).unwrap_or(usize::MAX);
        // Use heartbeats even if the server wants none, so that a dead server is noticed.
        let heartbeat_s = if heartbeat_s == 0 { HEARTBEAT_S } else { heartbeat_s.min(HEARTBEAT_S) };
        self.heartbeat = Duration::from_secs(u64::from(heartbeat_s));
        wire::write_tune(&mut self.outgoing, frame_max, heartbeat_s);
        self.flush().await?;
        let open = Request::Open { vhost: &address.vhost };
        let opened = self.request(open, |input| Some(wire::parse_node(input))).await?;
        self.node = opened.map_err(error::connect_error)?;
        Ok(())
    }

    /// Sends a request of the login sequence. A refusal becomes a connection error.
    async fn log_in_step(&mut self, request: Request<'_>) -> Result<()> {
        self.request(request, |_| Some(())).await?.map_err(error::connect_error)
    }

    /// Sends a request and waits for its response, skipping other frames. The inner error is the
    /// response code with which the server refused the request.
    ///
    /// # Errors
    /// After the outer error, the connection can no longer be used.
    async fn request<T>(
        &mut self,
        request: Request<'_>,
        read: impl FnOnce(&mut Input<'_>) -> Option<T>,
    ) -> Result<Result<T, Code>> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let own_id = self.correlation_id;
        request.write(own_id, &mut self.outgoing);
        self.flush().await?;
        self.reset_deadline();
        loop {
            match self.read_frame().await? {
                Frame::Response { correlation_id, code, mut rest } if correlation_id == own_id => {
                    return match code {
                        OK => read(&mut rest).map(Ok).ok_or_else(protocol_error),
                        code => Ok(Err(code)),
                    };
                }
                Frame::Close { reason } => return Err(error::closed_error(&reason)),
                Frame::MetadataUpdate => return Err(error::stream_changed_error()),
                _ => {}
            }
        }
    }

    /// Declares this connection's publisher on a stream. `reference` is the name under which the
    /// server deduplicates its messages.
    pub(crate) async fn declare_publisher(
        &mut self,
        reference: &str,
        stream: &str,
    ) -> Result<(), RequestError> {
        let request = Request::DeclarePublisher { publisher: PUBLISHER_ID, reference, stream };
        self.request(request, |_| Some(())).await?.map_err(RequestError::Refused)
    }

    /// Returns the last publishing id that was stored under a publisher reference; 0 if none was.
    pub(crate) async fn query_sequence(
        &mut self,
        reference: &str,
        stream: &str,
    ) -> Result<u64, RequestError> {
        let request = Request::QuerySequence { reference, stream };
        self.request(request, |input| input.u64()).await?.map_err(RequestError::Refused)
    }

    /// Returns the streams of a super stream, in the server's order.
    pub(crate) async fn query_partitions(
        &mut self,
        super_stream: &str,
    ) -> Result<Vec<String>, RequestError> {
        let request = Request::Partitions { super_stream };
        self.request(request, |input| input.texts()).await?.map_err(RequestError::Refused)
    }

    /// Returns the node that leads a stream.
    pub(crate) async fn query_leader(&mut self, stream: &str) -> Result<Node, RequestError> {
        let response = self.request(Request::Metadata { stream }, wire::parse_leader).await?;
        response.and_then(|leader| leader).map_err(RequestError::Refused)
    }

    /// Returns whether the connection leads to this node, or to a node that advertised no address.
    pub(crate) fn is_connected_to(&self, node: &Node) -> bool {
        self.node.as_ref().is_none_or(|own| own == node)
    }

    /// Sends messages with their publishing ids in one frame, and waits until all are confirmed.
    ///
    /// # Errors
    /// After an error, it is unknown which messages are stored. [`RequestError::Refused`] has the
    /// code of the first message that the server refused.
    pub(crate) async fn publish<'a>(
        &mut self,
        messages: impl ExactSizeIterator<Item = (u64, &'a [u8])> + Clone,
    ) -> Result<(), RequestError> {
        let mut unconfirmed: HashSet<u64> = messages.clone().map(|(id, _)| id).collect();
        wire::write_publish(&mut self.outgoing, PUBLISHER_ID, messages);
        self.flush().await?;
        self.reset_deadline();
        while !unconfirmed.is_empty() {
            match self.read_frame().await? {
                Frame::PublishConfirm(ids) => {
                    let before = unconfirmed.len();
                    for id in ids {
                        unconfirmed.remove(&id);
                    }
                    // A repeated confirmation must not extend the wait.
                    if unconfirmed.len() < before {
                        self.reset_deadline();
                    }
                }
                Frame::PublishError(ids) => {
                    let (_, code) = ids.first().ok_or_else(protocol_error)?;
                    return Err(RequestError::Refused(*code));
                }
                Frame::Close { reason } => return Err(error::closed_error(&reason).into()),
                Frame::MetadataUpdate => return Err(error::stream_changed_error().into()),
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the largest frame that the server accepts, in bytes.
    pub(crate) fn frame_max(&self) -> usize {
        self.frame_max
    }

    /// Returns whether the connection is still usable. Processes received frames without waiting.
    pub(crate) fn is_up(&mut self) -> bool {
        loop {
            match self.incoming.advance() {
                Err(_) => return false,
                Ok(true) => match self.incoming.frame() {
                    Some(Frame::Close { .. } | Frame::MetadataUpdate) | None => return false,
                    Some(_) => {}
                },
                Ok(false) => match self.stream.read_buf(self.incoming.reserve()).now_or_never() {
                    None => return !self.cutter.end_token().is_cancelled(),
                    Some(Ok(0) | Err(_)) => return false,
                    Some(Ok(_)) => self.last_received = Instant::now(),
                },
            }
        }
    }

    /// Keeps an idle connection alive without waiting; call it twice a second. Returns whether the
    /// connection is still usable.
    pub(crate) fn keep_alive(&mut self) -> bool {
        if !self.is_up() || self.is_dead() {
            return false;
        }
        if self.last_sent.elapsed() < self.heartbeat / 2 {
            return true;
        }
        wire::write_heartbeat(&mut self.outgoing);
        // Tokio's cooperative budget could otherwise make a writable socket look blocked.
        let sent = tokio::task::unconstrained(self.flush()).now_or_never();
        sent.is_some_and(|sent| sent.is_ok())
    }

    /// Keeps the connection alive while waiting for a future.
    ///
    /// # Errors
    /// If the connection dies during the wait.
    pub(crate) async fn keep_alive_during<T>(
        &mut self,
        wait: impl Future<Output = T>,
    ) -> Result<T> {
        let mut wait = std::pin::pin!(wait);
        loop {
            match timeout(HEARTBEAT_POLL, &mut wait).await {
                Ok(done) => return Ok(done),
                Err(_) if self.keep_alive() => {}
                Err(_) => return Err(connection_lost_error(io::ErrorKind::TimedOut.into())),
            }
        }
    }

    /// Returns whether the server has sent nothing for two heartbeat intervals.
    fn is_dead(&self) -> bool {
        self.last_received.elapsed() >= self.heartbeat * 2
    }

    /// Closes the connection gracefully, ignoring errors.
    pub(crate) async fn close(mut self) {
        // If this fails, the server still sees the connection end.
        let _ = self.request(Request::Close, |_| Some(())).await;
    }

    async fn flush(&mut self) -> Result<()> {
        let write = async {
            self.stream.write_all_buf(&mut self.outgoing).await?;
            self.stream.flush().await
        };
        timeout(self.timeout, write)
            .await
            .map_err(|_| timeout_error(self.timeout))?
            .map_err(connection_lost_error)?;
        self.last_sent = Instant::now();
        Ok(())
    }

    /// Restarts the timeout for the next answer.
    fn reset_deadline(&mut self) {
        self.deadline = Instant::now() + self.timeout;
    }

    /// Returns the next frame, or an error at the deadline.
    async fn read_frame(&mut self) -> Result<Frame<'_>> {
        while !self.incoming.advance()? {
            if self.incoming.is_skipping() {
                self.reset_deadline();
            }
            self.fill().await?;
        }
        let frame = self.incoming.frame().ok_or_else(protocol_error)?;
        if let Frame::Deliver { subscription, .. } = frame {
            self.has_delivery |= subscription == self.subscription_id;
        }
        Ok(frame)
    }

    /// Reads more bytes, and sends heartbeats while waiting.
    async fn fill(&mut self) -> Result<()> {
        loop {
            let next_poll = Instant::now() + HEARTBEAT_POLL;
            let read = self.stream.read_buf(self.incoming.reserve());
            match timeout_at(self.deadline.min(next_poll), read).await {
                Ok(Ok(0)) => {
                    return Err(connection_lost_error(io::ErrorKind::UnexpectedEof.into()));
                }
                Ok(Ok(_)) => break,
                Ok(Err(error)) => return Err(connection_lost_error(error)),
                Err(_) if Instant::now() >= self.deadline => {
                    return Err(timeout_error(self.timeout));
                }
                Err(_) if self.is_dead() => {
                    return Err(connection_lost_error(io::ErrorKind::TimedOut.into()));
                }
                Err(_) if self.last_sent.elapsed() < self.heartbeat / 2 => {}
                Err(_) => {
                    wire::write_heartbeat(&mut self.outgoing);
                    self.flush().await?;
                }
            }
        }
        self.last_received = Instant::now();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::chunk::Chunk;
    use super::super::chunk::tests::chunk;
    use super::super::message_id::MAX_BYTES_TO_ID;
    use super::super::read_buffer::{MAX_FRAME_BYTES, MAX_HELD_BYTES, SIZE_BYTES};
    use super::*;
    use postrider_transport::Socket;
    use tokio::net::{TcpListener, TcpStream};
    use uuid::Uuid;

    /// Returns a connection, and the server's end of it.
    async fn connect_pair(timeout: Duration) -> (Connection, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        let (ours, theirs) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (line, cutter) = Socket::new(ours.expect("connected"));
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().expect("one");
        (
            Connection::from_stream(Box::new(line), cutter, timeout, permit),
            theirs.expect("accepted").0,
        )
    }

    /// Builds a `Deliver` frame up to the chunk's entries, and declares `bytes` bytes of entries.
    fn delivery(entries: u16, bytes: usize) -> Vec<u8> {
        let chunk = chunk(0, entries, 9, b"");
        let size = u32::try_from(5 + chunk.len() + bytes).expect("less than 4 GiB");
        [&size.to_be_bytes()[..], &[0, 8, 0, 1, 0], &chunk].concat()
    }

    /// Builds an entry's header, and the start of a message with this id.
    fn message(id: &Uuid, bytes: u32) -> Vec<u8> {
        [&bytes.to_be_bytes()[..], b"\0\x53\x73\xc0\x12\x01\x98", id.as_bytes()].concat()
    }

    /// Otherwise the sink would wait for the message's end, and buffer everything until then.
    #[tokio::test]
    async fn a_message_that_is_longer_than_its_chunk_is_refused() {
        let (mut connection, mut theirs) = connect_pair(Duration::from_secs(20)).await;
        let mut entry = message(&Uuid::nil(), 1 << 30);
        entry.resize(2 * MAX_BYTES_TO_ID, 0);
        theirs.write_all(&[delivery(1, entry.len()), entry].concat()).await.unwrap();
        connection.read_frame().await.unwrap();
        assert_eq!(connection.read_entry_id().await.unwrap_err().chain(), protocol_error().chain());
    }

    /// The read buffer stays within its limit, whatever the size of a chunk and of its messages.
    #[tokio::test]
    async fn a_chunk_above_256_mib_is_read_in_bounded_memory() {
        let (mut connection, mut theirs) = connect_pair(Duration::from_secs(20)).await;
        let [first, last] = [Uuid::from_u128(1), Uuid::from_u128(2)];
        tokio::join!(
            async {
                let large = 300 << 20;
                let packed = b"\x80\0\x03\0\0\0\0\x02\0\0\0";
                let first = message(&first, large);
                let last = message(&last, 23);
                let rest = (large as usize) - 23;
                let bytes = first.len() + rest + packed.len() + (32 << 20) + last.len();
                theirs.write_all(&delivery(3, bytes)).await.expect("sent");
                let zeros = vec![0; 4 << 20];
                for (header, rest) in [(&first[..], rest), (packed, 32 << 20), (&last, 0)] {
                    theirs.write_all(header).await.expect("sent");
                    let mut rest = rest;
                    while rest > 0 {
                        let now = rest.min(zeros.len());
                        theirs.write_all(&zeros[..now]).await.expect("sent");
                        rest -= now;
                    }
                }
            },
            async {
                let read = connection.read_chunk().await.expect("a chunk");
                assert_eq!(read, Chunk { end_offset: 16, ids: vec![first, last] });
                assert!(
                    connection.incoming.held() <= MAX_HELD_BYTES,
                    "{}",
                    connection.incoming.held()
                );
            }
        );
    }

    /// Neither a chunk of an earlier subscription nor a chunk with a false length is buffered.
    #[tokio::test]
    async fn other_chunks_are_passed_and_lies_of_a_chunk_are_no_messages() {
        let (mut connection, mut theirs) = connect_pair(Duration::from_secs(20)).await;
        connection.subscription_id = 1;
        let late = [delivery(1, 8 << 20), vec![0; 8 << 20]].concat();
        let mut lie = delivery(1, 23);
        lie.extend(message(&Uuid::nil(), 24));
        // Byte 8 is the subscription id.
        lie[8] = 1;
        let sending = async {
            theirs.write_all(&late).await.expect("sent");
            theirs.write_all(&lie).await.expect("sent");
        };
        let sending = async {
            sending.await;
            std::future::pending::<()>().await;
        };
        let read = tokio::select! {
            read = connection.read_chunk() => read,
            () = sending => unreachable!("it is read"),
        };
        assert!(matches!(read, Err(RequestError::Lost(_))), "{read:?}");
        assert!(connection.incoming.held() <= MAX_HELD_BYTES, "{}", connection.incoming.held());
    }

    /// Otherwise a slow server would make a new producer store its first event again.
    #[tokio::test]
    async fn a_chunk_that_comes_late_still_shows_that_the_stream_has_messages() {
        let (mut connection, mut theirs) = connect_pair(Duration::from_secs(20)).await;
        let mut late = delivery(0, 0);
        // Byte 8 is the subscription id.
        late[8] = 1;
        late.extend(b"\0\0\0\x0a\x80\x0c\0\x01\0\0\0\x02\0\x01");
        let answer = async {
            for bytes in [&b"\0\0\0\x0a\x80\x07\0\x01\0\0\0\x01\0\x01"[..], &late] {
                let mut request = vec![0; theirs.read_u32().await.unwrap() as usize];
                theirs.read_exact(&mut request).await.unwrap();
                theirs.write_all(bytes).await.unwrap();
            }
        };
        assert!(tokio::join!(connection.has_messages("a"), answer).0.unwrap());
    }

    /// A response is buffered whole, so its size has a limit.
    #[tokio::test]
    async fn an_answer_that_is_too_large_is_named_with_the_limit() {
        for (size, taken) in [(MAX_FRAME_BYTES, true), (MAX_FRAME_BYTES + 1, false)] {
            let (mut connection, mut theirs) = connect_pair(Duration::from_secs(20)).await;
            let size = u32::try_from(size).expect("small").to_be_bytes();
            let mut frame = [&size[..], &[0, 0x17, 0, 1]].concat();
            frame.resize(SIZE_BYTES + MAX_FRAME_BYTES, 0);
            let send = async {
                // The write may fail, because the sink stops reading an oversized frame.
                let _ = theirs.write_all(&frame).await;
            };
            let read = async {
                let read = connection.read_frame().await.map(|frame| frame == Frame::Other);
                (read, connection.incoming.held())
            };
            let ((read, held), ()) = tokio::join!(read, send);
            assert!(held <= MAX_HELD_BYTES, "{held}");
            match read {
                Ok(other) => assert!(other && taken),
                Err(error) => assert!(!taken && error.to_string().contains("1048576"), "{error}"),
            }
        }
    }

    /// Abandoned events must not reach the server after the events of a later connection.
    #[tokio::test]
    async fn what_was_not_sent_when_a_connection_is_dropped_is_never_sent() {
        let (mut connection, mut theirs) = connect_pair(Duration::from_millis(500)).await;
        // The server's end reads nothing, so the buffers of both sockets fill up.
        let message = vec![7; 1 << 20];
        let mut sent = 0;
        while connection.publish(std::iter::once((1, &message[..]))).await.is_err() && sent < 64 {
            sent += 1;
            if !connection.outgoing.is_empty() {
                break;
            }
        }
        assert!(!connection.outgoing.is_empty(), "the buffers are not full");
        drop(connection);
        let mut buffer = vec![0; 1 << 16];
        let end = loop {
            match theirs.read(&mut buffer).await {
                Ok(0) => break None,
                Ok(_) => {}
                Err(error) => break Some(error.kind()),
            }
        };
        assert_eq!(end, Some(io::ErrorKind::ConnectionReset));
    }
}
