//! One connection to JetStream: publishes events, and calls its API about streams.
//!
//! Invariant: a connection that is down stays down, and no new event is sent on it. The next call
//! opens another.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use postrider_core::{Error, Result};
use postrider_transport::Liveness;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::announced::AnnouncedServers;
use crate::config::is_stream_name;
use crate::encode::EncodedEvent;
use crate::error::{RequestError, attach_server_error};
use crate::handshake::{Handshake, connect, try_server};
use crate::jetstream::{ApiError, StreamInfo};
use crate::login::{Address, Login};
use crate::session::{PendingRequest, Request, Session};
use crate::wire::MAX_MESSAGE_BYTES;

/// How long after connecting the server's `max_payload` is trusted. After that, the sink connects
/// again before it parks an event as too large, because the limit may have been raised.
const LIMIT_TTL: Duration = Duration::from_secs(5);
/// Largest acknowledgement, in bytes. It has a stream's name, a number and perhaps an error's text.
const MAX_ACK_BYTES: usize = 4 << 10;
/// The most API calls in flight. Their answers take at most 16 MiB together.
const MAX_API_CALLS: usize = 32;

/// A connection to one server. Sinks with different subjects and streams may share it.
pub(crate) struct Connection {
    session: Session,
    /// The JetStream domain in the settings, and the one that the server belongs to.
    pub(crate) domain: Option<String>,
    pub(crate) server_domain: Option<String>,
    pub(crate) server_name: String,
    pub(crate) server_version: String,
    timeout: Duration,
    api_permits: Semaphore,
    pub(crate) opened_at: Instant,
    /// Whether a duplicate at sequence 0 may mean that the event was never stored. NATS 2.10 sends
    /// that for an id that it has only proposed to the replicas. In 2.9 it means an event that no
    /// consumer wanted.
    records_ids_early: bool,
    /// Whether to ask for a stream's size limit. It is `false` after a request that brought no
    /// limit, because the login may not be permitted to ask.
    can_inspect: AtomicBool,
}

/// The fields of an acknowledgement. Every other answer may have `error` too.
#[derive(Deserialize)]
struct PublishAck {
    error: Option<ApiError>,
    stream: Option<String>,
    seq: Option<u64>,
    /// How many messages an atomic batch had.
    count: Option<usize>,
    #[serde(default)]
    duplicate: bool,
}

#[derive(Deserialize)]
struct StreamNames {
    total: u64,
    streams: Option<Vec<String>>,
}

fn parse_answer(payload: &[u8]) -> Result<PublishAck, RequestError> {
    match serde_json::from_slice(payload).map_err(|_| RequestError::Malformed)? {
        PublishAck { error: Some(error), .. } => Err(RequestError::Refused(error)),
        answer => Ok(answer),
    }
}

/// If the sink names a `stream`, an acknowledgement from any other stream counts as a refusal.
fn parse_ack(payload: &[u8], stream: Option<&str>) -> Result<PublishAck, RequestError> {
    let ack = parse_answer(payload)?;
    match (stream, &ack.stream) {
        (Some(named), Some(found)) if named != found => {
            Err(RequestError::Refused(ApiError::from_other_stream()))
        }
        _ => Ok(ack),
    }
}

impl Connection {
    /// Connects and logs in to a configured or an announced server.
    ///
    /// # Errors
    /// `Transient` if no server can be reached, or the login is refused.
    pub(crate) async fn open(login: &Login, announced: &Arc<AnnouncedServers>) -> Result<Self> {
        Ok(Self::start(connect(login, announced.list()).await?, login, announced))
    }

    /// Connects and logs in to the server at this address only.
    pub(crate) async fn open_at(
        address: &Address,
        login: &Login,
        announced: &Arc<AnnouncedServers>,
    ) -> Result<Self> {
        Ok(Self::start(try_server(address, login).await??, login, announced))
    }

    fn start(handshake: Handshake, login: &Login, announced: &Arc<AnnouncedServers>) -> Self {
        let timeout = login.config.timeout;
        Self {
            server_name: handshake.info.server_name.clone(),
            domain: login.config.domain.clone(),
            server_domain: handshake.info.domain.clone().filter(|name| is_stream_name(name)),
            server_version: handshake.info.version.clone(),
            records_ids_early: !handshake.info.version.starts_with("2.9."),
            session: Session::start(handshake, Arc::clone(announced), timeout),
            timeout,
            api_permits: Semaphore::new(MAX_API_CALLS),
            opened_at: Instant::now(),
            can_inspect: AtomicBool::new(true),
        }
    }

    /// Queues an event, unless it is larger than the server accepts.
    pub(crate) async fn publish(
        &self,
        subject: &str,
        headers: &str,
        payload: Bytes,
    ) -> Result<PendingRequest<'_>, RequestError> {
        let bytes = headers.len() + payload.len();
        let limit = self.max_payload();
        if bytes > limit {
            return Err(RequestError::TooLarge { bytes, limit });
        }
        let max_answer_bytes = MAX_ACK_BYTES;
        self.session.send(Request { subject, headers, payload, max_answer_bytes }).await
    }

    /// Queues events that are within the server's limit, with no other message between them.
    pub(crate) async fn publish_together(
        &self,
        events: &[EncodedEvent],
    ) -> Result<Vec<PendingRequest<'_>>, RequestError> {
        let requests = Vec::from_iter(events.iter().map(|event| Request {
            subject: &event.subject,
            headers: &event.headers,
            payload: event.payload.clone(),
            max_answer_bytes: MAX_ACK_BYTES,
        }));
        self.session.send_together(requests).await
    }

    /// Waits for an event's acknowledgement, and returns whether the stream had the event already.
    pub(crate) async fn receive_ack(
        &self,
        pending: &mut PendingRequest<'_>,
        stream: Option<&str>,
    ) -> Result<bool, RequestError> {
        match parse_ack(&pending.receive().await?, stream)? {
            PublishAck { seq: Some(0), duplicate: true, .. } if self.records_ids_early => {
                Err(RequestError::NotStored)
            }
            PublishAck { stream: Some(_), seq: Some(_), duplicate, .. } => Ok(duplicate),
            _ => Err(RequestError::Malformed),
        }
    }

    /// Waits until a whole atomic batch is stored. The acknowledgement of its last message says so.
    pub(crate) async fn receive_commit(
        &self,
        batch: &mut [PendingRequest<'_>],
        stream: Option<&str>,
    ) -> Result<(), RequestError> {
        let last = batch.last_mut().expect("a batch has messages");
        match parse_ack(&last.receive().await?, stream)? {
            PublishAck { seq: Some(1..), count, .. } if count == Some(batch.len()) => Ok(()),
            _ => Err(RequestError::Malformed),
        }
    }

    /// Calls JetStream's API.
    pub(crate) async fn call_api<T: DeserializeOwned>(
        &self,
        operation: &str,
        payload: Bytes,
    ) -> Result<T, RequestError> {
        let subject = &match &self.domain {
            Some(domain) => format!("$JS.{domain}.API.{operation}"),
            None => format!("$JS.API.{operation}"),
        };
        let max_answer_bytes = MAX_MESSAGE_BYTES;
        let answer = timeout(self.timeout, async {
            let _permit = self.api_permits.acquire().await;
            let request = Request { subject, headers: "", payload, max_answer_bytes };
            self.session.send(request).await?.receive().await
        });
        let answer = answer.await.map_err(|_| RequestError::TimedOut)??;
        parse_answer(&answer)?;
        serde_json::from_slice(&answer).map_err(|_| RequestError::Malformed)
    }

    /// Returns the names of the streams that take a subject of this filter.
    pub(crate) async fn list_streams(&self, filter: &str) -> Result<Vec<String>, RequestError> {
        let request = json!({ "subject": filter }).to_string();
        let answer: StreamNames = self.call_api("STREAM.NAMES", request.into()).await?;
        let names = answer.streams.unwrap_or_default();
        // Check the names, because they become part of the next request's subject.
        let is_valid = names.iter().all(|name| is_stream_name(name));
        if is_valid && names.is_empty() == (answer.total == 0) {
            return Ok(names);
        }
        Err(RequestError::Malformed)
    }

    /// Returns the name of the stream that takes a subject, or `None` if JetStream knows none.
    pub(crate) async fn find_stream(&self, subject: &str) -> Result<Option<String>, RequestError> {
        Ok(self.list_streams(subject).await?.into_iter().next())
    }

    pub(crate) async fn describe_stream(&self, name: &str) -> Result<StreamInfo, RequestError> {
        self.call_api(&format!("STREAM.INFO.{name}"), Bytes::new()).await
    }

    pub(crate) fn max_payload(&self) -> usize {
        self.session.max_payload()
    }

    /// Returns whether the connection is so new that the server's `max_payload` counts as current.
    pub(crate) fn is_fresh(&self) -> bool {
        self.opened_at.elapsed() < LIMIT_TTL
    }

    /// Fetches the size limit of the stream that refused an event, in bytes, if the server reports
    /// it.
    pub(crate) async fn fetch_max_message_bytes(
        &self,
        stream: Option<&str>,
        to: &str,
    ) -> Option<i32> {
        if !self.can_inspect.load(Ordering::Relaxed) {
            return None;
        }
        let limit = async {
            let name = match stream {
                Some(name) => name.to_owned(),
                None => self.find_stream(to).await.ok()??,
            };
            Some(self.describe_stream(&name).await.ok()?.config.max_msg_size)
        };
        let limit = limit.await.filter(|bytes| *bytes > 0);
        self.can_inspect.store(limit.is_some(), Ordering::Relaxed);
        limit
    }

    pub(crate) fn liveness(&self) -> &Liveness {
        self.session.liveness()
    }

    /// Gives up the connection if no event was acknowledged on it within the timeout.
    pub(crate) fn retire_if_silent(&self) {
        self.liveness().retire_if_silent_for(self.timeout);
    }

    pub(crate) fn is_up(&self) -> bool {
        self.liveness().is_up()
    }

    /// Returns whether JetStream confirms that no stream has the subject.
    ///
    /// Returns `false` if JetStream does not know the `expected` stream, because it may then be the
    /// wrong JetStream to ask: a leaf node does not know its hub's streams.
    pub(crate) async fn is_unroutable(&self, subject: &str, expected: Option<&str>) -> bool {
        if let Some(name) = expected
            && self.describe_stream(name).await.is_err()
        {
            return false;
        }
        matches!(self.find_stream(subject).await, Ok(None))
    }

    /// Adds the server's latest error message, if any, to the error of an event with an unknown
    /// outcome.
    pub(crate) fn add_server_error(&self, error: Error) -> Error {
        match self.session.take_last_error() {
            Some(text) => attach_server_error(error, text),
            None => error,
        }
    }
}
