//! Runs the task that writes a connection's requests, reads their answers and exchanges pings.
//!
//! Invariant: only an answer that a caller waits for is kept, and only up to that request's limit.
//! A session never reconnects, so it cannot send an event after the relay has given it up.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io::{self, Write as _};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Buf, Bytes};
use postrider_transport::{Allowance, CutOnDrop, Cutter, Liveness, Stream, describe_violation};
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use crate::announced::{AnnouncedServers, Phase};
use crate::error::{RequestError, SUBSCRIPTION_DENIED, parse_denied_subject};
use crate::handshake::{Handshake, ServerInfo, parse_info, read_more};
use crate::login::Address;
use crate::wire::{Frame, LINE_END, parse_frame};

/// How many requests may wait to be written: more than `SHARED_PERMITS`, the shared limit on
/// unacknowledged events.
const QUEUED_REQUESTS: usize = 2_048;
/// A payload up to this many bytes is copied, and written together with its neighbours.
const COPIED_BYTES: usize = 2 << 10;
/// The write buffers keep this capacity, in bytes: what one call of typical events needs.
const KEPT_BYTES: usize = 512 << 10;
/// The connection ends after this many unanswered pings.
const MAX_PINGS: u32 = 2;
/// The least time that a server gets to answer a ping.
const MIN_PING_INTERVAL: Duration = Duration::from_secs(1);
/// The fewest bytes that an unrequested frame takes from the `Allowance`, the limit on what the
/// server may send.
const MIN_NOTICE_BYTES: usize = 64;
/// NATS's default `max_payload`, in bytes, for a server that names none.
const DEFAULT_MAX_PAYLOAD_BYTES: usize = 1 << 20;
/// The prefix of the subjects of JetStream's API.
const API_START: &str = "$JS.";

/// One connection. Dropping it cuts the connection.
pub(crate) struct Session {
    /// Declared first, so that it resets the socket before the task closes it gracefully.
    _cutter: CutOnDrop,
    _task: JoinSet<()>,
    shared: Arc<Shared>,
}

struct Shared {
    /// The prefix of the reply subjects. It is random, so no other connection's reply matches it.
    inbox: String,
    address: Address,
    announced: Arc<AnnouncedServers>,
    max_payload: AtomicUsize,
    liveness: Liveness,
    state: Mutex<State>,
    /// One permit for each request that may wait to be written. It is closed with the connection.
    queue_permits: Semaphore,
    send_ping: Notify,
    send_pong: Notify,
    send_requests: Notify,
}

/// Requests that are not written yet.
#[derive(Default)]
struct WriteQueue {
    count: usize,
    bytes: Vec<u8>,
    /// Payloads that are too large to copy, each with its offset in `bytes`.
    large: Vec<(usize, Bytes)>,
}

impl WriteQueue {
    fn push(&mut self, request: Request<'_>, inbox: &str, id: u64) {
        let Request { subject, headers, payload, .. } = request;
        let bytes = &mut self.bytes;
        let total = headers.len() + payload.len();
        let verb = if headers.is_empty() { "PUB " } else { "HPUB " };
        [verb, subject, " ", inbox].iter().for_each(|part| bytes.extend(part.as_bytes()));
        // Writing to a vector cannot fail.
        let _ = match headers.len() {
            0 => write!(bytes, "{id:x} {total}\r\n"),
            length => write!(bytes, "{id:x} {length} {total}\r\n"),
        };
        bytes.extend(headers.as_bytes());
        if payload.len() > COPIED_BYTES {
            self.large.push((bytes.len(), payload));
        } else {
            bytes.extend_from_slice(&payload);
        }
        bytes.extend(LINE_END);
        self.count += 1;
    }

    /// Writes all queued requests, and empties the queue.
    async fn write_to(&mut self, writer: &mut WriteHalf<Stream>) -> io::Result<()> {
        let mut written = 0;
        for (offset, payload) in self.large.drain(..) {
            let mut both = Buf::chain(&self.bytes[written..offset], payload);
            writer.write_all_buf(&mut both).await?;
            written = offset;
        }
        writer.write_all(&self.bytes[written..]).await?;
        self.bytes.clear();
        self.bytes.shrink_to(KEPT_BYTES);
        self.count = 0;
        Ok(())
    }
}

#[derive(Default)]
struct State {
    next_id: u64,
    unsent: WriteQueue,
    waiting: HashMap<u64, Waiter, ahash::RandomState>,
    /// How many more bytes the server may send in frames that answer no waiting request. Beyond
    /// that, the connection ends.
    allowance: Allowance,
    /// The server's last error, which names no request, or why the connection ended.
    last_error: Option<String>,
}

struct Waiter {
    max_bytes: usize,
    /// The subject of an API call, so that the call fails as soon as the server denies that
    /// subject.
    api_subject: Option<Box<str>>,
    sender: oneshot::Sender<Result<Vec<u8>, RequestError>>,
}

/// A message that asks for an answer.
pub(crate) struct Request<'a> {
    /// The subject, which must not contain white space.
    pub(crate) subject: &'a str,
    /// The encoded headers, or an empty text.
    pub(crate) headers: &'a str,
    pub(crate) payload: Bytes,
    pub(crate) max_answer_bytes: usize,
}

/// A request in flight. Dropping it discards the answer.
pub(crate) struct PendingRequest<'a> {
    id: u64,
    receiver: oneshot::Receiver<Result<Vec<u8>, RequestError>>,
    shared: &'a Shared,
}

impl PendingRequest<'_> {
    /// Waits for the answer's payload. It may be cancelled and called again until it returns.
    pub(crate) async fn receive(&mut self) -> Result<Vec<u8>, RequestError> {
        (&mut self.receiver).await.unwrap_or(Err(RequestError::Lost))
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        if !self.receiver.is_terminated() {
            self.shared.lock().waiting.remove(&self.id);
        }
    }
}

impl Session {
    /// Starts the task. It ends the connection after three times `ping_interval` of silence.
    pub(crate) fn start(
        handshake: Handshake,
        announced: Arc<AnnouncedServers>,
        ping_interval: Duration,
    ) -> Self {
        let Handshake { cutter, stream, unread, address, info, phase } = handshake;
        let inbox = format!("_INBOX.{}.", Uuid::new_v4().simple());
        let shared = Arc::new(Shared {
            inbox,
            address,
            announced,
            max_payload: AtomicUsize::new(DEFAULT_MAX_PAYLOAD_BYTES),
            liveness: Liveness::default(),
            state: Mutex::default(),
            queue_permits: Semaphore::new(QUEUED_REQUESTS),
            send_ping: Notify::new(),
            send_pong: Notify::new(),
            send_requests: Notify::new(),
        });
        shared.apply_info(&info, phase);
        let session = Arc::clone(&shared);
        let socket = Cutter::clone(&cutter);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let (mut reader, mut writer) = split(stream);
            let Err(cause) = tokio::select! {
                end = session.read_frames(&mut reader, unread, ping_interval) => end,
                end = session.write_requests(&mut writer) => end,
            };
            socket.cut();
            let mut state = session.lock();
            session.liveness.mark_down();
            // Close the queue under the lock, so that a later request fails instead of waiting.
            session.queue_permits.close();
            state.unsent = WriteQueue::default();
            let earlier = state.last_error.take().map(|text| text + "; ").unwrap_or_default();
            state.last_error = Some(format!("{earlier}{cause}"));
            state.waiting.clear();
        });
        Self { _cutter: cutter, _task: task, shared }
    }

    /// Queues a request. Requests leave in the order of these calls.
    pub(crate) async fn send(
        &self,
        request: Request<'_>,
    ) -> Result<PendingRequest<'_>, RequestError> {
        self.enqueue(1, |state| self.shared.push(state, request)).await
    }

    /// Queues up to [`QUEUED_REQUESTS`] requests, with no other between them.
    pub(crate) async fn send_together(
        &self,
        requests: Vec<Request<'_>>,
    ) -> Result<Vec<PendingRequest<'_>>, RequestError> {
        let count = u32::try_from(requests.len()).expect("a run is shorter than the queue");
        let push_all = |state: &mut State| -> Vec<_> {
            requests.into_iter().map(|request| self.shared.push(state, request)).collect()
        };
        self.enqueue(count, push_all).await
    }

    /// Waits until the write queue has room for `count` requests, which `push` then adds.
    async fn enqueue<T>(
        &self,
        count: u32,
        push: impl FnOnce(&mut State) -> T,
    ) -> Result<T, RequestError> {
        let shared = &*self.shared;
        shared.queue_permits.acquire_many(count).await.map_err(|_| RequestError::Lost)?.forget();
        let mut state = shared.lock();
        if shared.queue_permits.is_closed() {
            return Err(RequestError::Lost);
        }
        let is_first = state.unsent.count == 0;
        let pending = push(&mut state);
        drop(state);
        if is_first {
            shared.send_requests.notify_one();
        }
        Ok(pending)
    }

    /// Returns the latest limit for a message with its headers, in bytes.
    pub(crate) fn max_payload(&self) -> usize {
        self.shared.max_payload.load(Ordering::Relaxed)
    }

    pub(crate) fn liveness(&self) -> &Liveness {
        &self.shared.liveness
    }

    /// Returns the server's last error, or why the connection ended, and then forgets it.
    pub(crate) fn take_last_error(&self) -> Option<String> {
        self.shared.lock().last_error.take()
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, state: &mut State, request: Request<'_>) -> PendingRequest<'_> {
        let (sender, receiver) = oneshot::channel();
        let id = state.next_id;
        state.next_id += 1;
        let api_subject = request.subject.starts_with(API_START).then(|| request.subject.into());
        let waiter = Waiter { max_bytes: request.max_answer_bytes, api_subject, sender };
        state.waiting.insert(id, waiter);
        let head_bytes = request.subject.len() + self.inbox.len() + request.headers.len();
        state.allowance.record_sent(head_bytes);
        state.unsent.push(request, &self.inbox, id);
        PendingRequest { id, receiver, shared: self }
    }

    async fn write_requests(&self, writer: &mut WriteHalf<Stream>) -> io::Result<Infallible> {
        writer.write_all(format!("SUB {}* 1\r\n", self.inbox).as_bytes()).await?;
        let mut batch = WriteQueue::default();
        loop {
            writer.flush().await?;
            tokio::select! {
                () = self.send_pong.notified() => writer.write_all(b"PONG\r\n").await?,
                () = self.send_ping.notified() => writer.write_all(b"PING\r\n").await?,
                () = self.send_requests.notified() => {}
            }
            std::mem::swap(&mut batch, &mut self.lock().unsent);
            self.queue_permits.add_permits(batch.count);
            batch.write_to(writer).await?;
        }
    }

    async fn read_frames(
        &self,
        reader: &mut ReadHalf<Stream>,
        mut unread: Vec<u8>,
        ping_interval: Duration,
    ) -> io::Result<Infallible> {
        let ping_interval = ping_interval.max(MIN_PING_INTERVAL);
        loop {
            let mut rest = unread.as_slice();
            while let Some((frame, length)) = parse_frame(rest).map_err(describe_violation)? {
                self.handle_frame(&frame, length)?;
                rest = &rest[length..];
            }
            unread.drain(..unread.len() - rest.len());
            let since = Instant::now();
            for pings in 0.. {
                match timeout(ping_interval, read_more(reader, &mut unread)).await {
                    Ok(read) => {
                        read?;
                        break;
                    }
                    Err(_) if pings < MAX_PINGS => self.send_ping.notify_one(),
                    Err(_) => return Err(io::Error::other("the server does not answer pings")),
                }
            }
            // An idle connection still gets pings and cluster updates, so allow the server 8 kB
            // more of unrequested frames for each second of waiting.
            let waited_ms = usize::try_from(since.elapsed().as_millis()).unwrap_or(usize::MAX);
            self.lock().allowance.record_sent(waited_ms);
        }
    }

    fn handle_frame(&self, frame: &Frame<'_>, length: usize) -> io::Result<()> {
        match *frame {
            Frame::Message { subject, payload } => {
                if let Some(waiter) = self.take_waiter(subject) {
                    // The caller may have stopped waiting just now.
                    let _ = waiter.sender.send(match payload {
                        Some(payload) if payload.len() <= waiter.max_bytes => Ok(payload.to_vec()),
                        Some(_) => Err(RequestError::Malformed),
                        None => Err(RequestError::NoResponders),
                    });
                    return Ok(());
                }
            }
            Frame::Info(json) => self.apply_info(&parse_info(json)?, Phase::Established),
            // Without the subscription no answer can arrive, even if the permission is granted
            // later.
            Frame::Error(text) if text.contains(SUBSCRIPTION_DENIED) => {
                return Err(io::Error::other(text));
            }
            Frame::Error(text) => self.handle_error(text),
            Frame::Ping => self.send_pong.notify_one(),
            Frame::Pong | Frame::Ok => {}
        }
        self.lock().allowance.spend(length.max(MIN_NOTICE_BYTES)).map_err(describe_violation)
    }

    fn apply_info(&self, info: &ServerInfo, phase: Phase) {
        if let Ok(bytes @ 1..) = usize::try_from(info.max_payload) {
            self.max_payload.store(bytes, Ordering::Relaxed);
        }
        self.announced.replace(&info.connect_urls, &self.address, phase);
        if info.lame_duck_mode {
            self.liveness.retire();
        }
    }

    fn handle_error(&self, text: &str) {
        let mut state = self.lock();
        let denied = parse_denied_subject(text).filter(|subject| subject.starts_with(API_START));
        if denied.is_none() {
            state.last_error = Some(text.to_owned());
            return;
        }
        // A server maps its own domain's prefix to `$JS.API`, and may name the mapped subject.
        let operation = denied.and_then(parse_operation);
        let is_denied = |one: &Waiter| {
            operation.is_some() && one.api_subject.as_deref().and_then(parse_operation) == operation
        };
        for (_, waiter) in state.waiting.extract_if(|_, one| is_denied(one)) {
            // The caller may have stopped waiting just now.
            let _ = waiter.sender.send(Err(RequestError::Denied(text.to_owned())));
        }
    }

    fn take_waiter(&self, subject: &str) -> Option<Waiter> {
        let id = u64::from_str_radix(subject.strip_prefix(&self.inbox)?, 16).ok()?;
        self.lock().waiting.remove(&id)
    }
}

/// Returns the part of an API subject that follows its prefix, such as `STREAM.NAMES`.
fn parse_operation(subject: &str) -> Option<&str> {
    subject.split_once(".API.").map(|(_, operation)| operation)
}
