//! The sink's state, and how it sends one event and interprets the answer.
//!
//! Invariant: no event is stored before an earlier one of its key that failed. Different keys don't
//! wait for each other.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use postrider_core::{Error, Event, Notice, Outcome, Record, Result, Unroutable};
use postrider_encoding::{Composer, Template};
use postrider_transport::{Reloading, SharedConnection};
use tokio::sync::Semaphore;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use crate::announced::AnnouncedServers;
use crate::codes;
use crate::config::NatsConfig;
use crate::connect::Connection;
use crate::encode::{build_composer, check_subject, is_legal_name, write_headers};
use crate::error::{
    RequestError, STREAM_MESSAGE_EXCEEDS_MAXIMUM, STREAM_NOT_MATCH, answer_error,
    attach_server_error, no_stream_error, server_limit_error, stream_limit_error,
};
use crate::guard::Pipelining;
use crate::inspect;
use crate::known_streams::KnownStreams;
use crate::login::Login;
use crate::named_stream::NamedStream;
use crate::permits::SHARED_PERMITS;
use crate::subjects::widen_template;

/// The longest subject, in bytes. The whole `HPUB` line must fit the server's `max_control_line`,
/// which is 4,096 by default.
const MAX_SUBJECT_BYTES: usize = 3_500;

/// Publishes each event to a JetStream subject and waits for the stream's acknowledgement.
///
/// # Ordering
/// The sink takes any number of a key's events in a call (`Chain::InTurn`). It sends them together
/// if the configured stream can keep their order after a refusal, and otherwise one at a time.
/// # Cancellation
/// After a dropped `publish` or a timeout, it is unknown whether the stream has the event. The
/// event is sent again with the same `Nats-Msg-Id`, so within its duplicate window the stream drops
/// a copy.
pub struct Nats {
    pub(crate) login: Reloading<Login>,
    pub(crate) announced: Arc<AnnouncedServers>,
    pub(crate) subject: Template,
    /// The setting `subject` as it was written.
    pub(crate) subject_text: String,
    pub(crate) stream: Option<NamedStream>,
    pub(crate) streams: KnownStreams,
    pub(crate) pipelining: Option<Pipelining>,
    composer: Composer,
    unroutable: Unroutable,
    pub(crate) timeout: Duration,
    pub(crate) connection: Arc<SharedConnection<Connection>>,
    /// The name of the fleet member that this sink publishes for, if it is part of a fleet.
    pub(crate) member: Option<String>,
    pub(crate) shared_permits: Semaphore,
    /// The stream's duplicate window in milliseconds, once it is known; 0 before.
    pub(crate) duplicate_window_ms: AtomicU64,
    /// The longest time that the relay's attempts for one event can take.
    retry_time: Duration,
}

impl Nats {
    /// Creates the sink without connecting.
    ///
    /// # Errors
    /// A permanent error for impossible settings, naming the key.
    pub fn new(config: &NatsConfig) -> Result<Self> {
        let subject = parse_subject(&config.subject)?;
        let timeout = config.timeout;
        Ok(Self {
            login: Reloading::new(config.clone(), &config.tls)?,
            announced: Arc::new(AnnouncedServers::new(config)),
            subject,
            subject_text: config.subject.clone(),
            stream: config.stream.clone().map(NamedStream::new),
            streams: KnownStreams::new(&config.accept),
            pipelining: Pipelining::new(config),
            composer: build_composer(config)?,
            unroutable: config.unroutable,
            timeout,
            connection: Arc::new(SharedConnection::new("NATS", Connection::is_up)),
            member: None,
            shared_permits: Semaphore::new(SHARED_PERMITS),
            duplicate_window_ms: AtomicU64::new(0),
            retry_time: inspect::max_retry_duration(&config.retry, timeout),
        })
    }

    pub(crate) fn stream_name(&self) -> Option<&str> {
        self.stream.as_ref().map(|stream| stream.name.as_str())
    }

    /// Returns the connection, and opens a new one if it is not up.
    pub(crate) async fn ensure_connection(&self) -> Result<Arc<Connection>> {
        self.connection.get(|| self.open_connection()).await
    }

    async fn open_connection(&self) -> Result<Connection> {
        if let Some(pipelining) = &self.pipelining {
            pipelining.forget_guard();
        }
        Connection::open(&self.login.get(), &self.announced).await
    }

    /// Returns the subject and the payload of an event's message, and checks that it can be sent.
    /// Overwrites `headers` with the message's headers.
    pub(crate) fn build_message(
        &self,
        connection: &Connection,
        record: &Record,
        headers: &mut String,
    ) -> Result<(String, Bytes)> {
        let encoded = self.encode(record, headers)?;
        if !connection.is_up() {
            let error =
                Error::transient("the connection to NATS was lost before the event was sent");
            return Err(connection.add_server_error(error));
        }
        Ok(encoded)
    }

    pub(crate) fn render_subject(&self, event: &Event) -> Result<String> {
        self.composer.render_subject(&self.subject, event, is_legal_name)
    }

    /// Like [`Self::build_message`], but needs no connection.
    pub(crate) fn encode(&self, record: &Record, headers: &mut String) -> Result<(String, Bytes)> {
        let subject = self.render_subject(&record.event)?;
        check_subject(&subject)?;
        if subject.len() > MAX_SUBJECT_BYTES {
            return Err(Error::permanent(format!(
                "the event's subject has {} bytes, but the limit is {MAX_SUBJECT_BYTES}",
                subject.len()
            ))
            .with_remedy("remove the {key} placeholder from the sink's `subject`"));
        }
        // A placeholder for a header can render as nothing. White space is already escaped.
        if subject.is_empty() {
            return Err(Error::permanent("the event's subject is empty")
                .with_remedy("add fixed text to the sink's `subject`"));
        }
        let composed = self.composer.compose(record)?;
        let expected = self.stream.as_ref().filter(|stream| !stream.takes(&subject));
        write_headers(headers, record, &composed, expected.map(|stream| stream.name.as_str()))?;
        if let Some(member) = &self.member {
            crate::encode::add_member_to_id(headers, member);
        }
        Ok((subject, composed.message.body))
    }

    /// Sends one event and waits for its acknowledgement.
    pub(crate) async fn publish_one(&self, connection: &Connection, record: &Record) -> Outcome {
        let mut headers = String::new();
        let (subject, payload) = match self.build_message(connection, record, &mut headers) {
            Ok(built) => built,
            Err(error) => return Outcome::Failed(error),
        };
        let ack = async {
            let mut pending = connection.publish(&subject, &headers, payload).await?;
            connection.receive_ack(&mut pending, self.stream_name()).await
        };
        self.interpret_ack(connection, timeout(self.timeout, ack).await, &subject).await
    }

    /// Converts an answer or a timeout into the event's outcome.
    pub(crate) async fn interpret_ack(
        &self,
        connection: &Connection,
        answer: AckResult,
        subject: &str,
    ) -> Outcome {
        match answer.unwrap_or(Err(RequestError::TimedOut)) {
            Ok(is_duplicate) => {
                connection.liveness().record_answer();
                if is_duplicate { Outcome::Duplicate } else { Outcome::Confirmed }
            }
            Err(error) => Outcome::Failed(self.explain_failure(connection, error, subject).await),
        }
    }

    /// Returns the error of an event that was not acknowledged.
    pub(crate) async fn explain_failure(
        &self,
        connection: &Connection,
        error: RequestError,
        subject: &str,
    ) -> Error {
        match &error {
            RequestError::Lost => connection_lost_error(connection),
            RequestError::TimedOut => {
                connection.liveness().retire_if_silent_for(self.timeout);
                let silent = format!(
                    "no acknowledgement for the subject {subject} within {} ms; the event may or \
                     may not be stored",
                    self.timeout.as_millis()
                );
                // Throttled, because the silence may affect only one stream.
                connection.add_server_error(Error::throttled(silent))
            }
            // A stream without a leader has no responders either, and must not park its events.
            RequestError::NoResponders => {
                connection.liveness().record_answer();
                let parks = self.unroutable == Unroutable::Park
                    && connection.is_unroutable(subject, self.stream_name()).await;
                let how = if parks { Unroutable::Park } else { Unroutable::Retry };
                no_stream_error(subject, how)
            }
            RequestError::Denied(text) => {
                attach_server_error(Error::throttled("send an event to NATS"), text.clone())
            }
            RequestError::TooLarge { .. } => self.handle_too_large(connection, error).await,
            RequestError::Refused(answer) if answer.code == STREAM_MESSAGE_EXCEEDS_MAXIMUM => {
                connection.liveness().record_answer();
                let limit = connection.fetch_max_message_bytes(self.stream_name(), subject).await;
                stream_limit_error(error, limit)
            }
            RequestError::Refused(answer) => {
                connection.liveness().record_answer();
                if let Some(stream) = &self.stream
                    && answer.code == STREAM_NOT_MATCH
                    && stream.takes(subject)
                {
                    // The subject has moved to another stream.
                    stream.remember(&[]);
                    self.streams.forget();
                }
                answer_error(answer, self.unroutable)
            }
            RequestError::NotStored => {
                connection.liveness().record_answer();
                let text = "the event waits until its earlier attempt is stored, or the stream's \
                            duplicate_window has passed";
                Error::throttled(text).with_source(error)
            }
            RequestError::Malformed => {
                connection.liveness().retire();
                Error::transient("send an event to NATS").with_source(error)
            }
        }
    }

    /// Handles an event above the server's limit. The limit may have been raised since connecting,
    /// so the event fails permanently only if it exceeds the limit of a new connection.
    async fn handle_too_large(&self, connection: &Connection, error: RequestError) -> Error {
        if connection.is_fresh() {
            return server_limit_error(error);
        }
        let before = connection.max_payload();
        match self.connection.get_if(Connection::is_fresh, || self.open_connection()).await {
            Ok(fresh) if fresh.max_payload() > before => Error::throttled(format!(
                "the server's max_payload changed from {before} to {}; the event will be sent \
                 again",
                fresh.max_payload()
            )),
            Ok(_) => server_limit_error(error),
            Err(error) => error,
        }
    }

    /// Inspects the configured stream, or the only stream that takes the sink's subjects. Returns
    /// settings that can lose or repeat events.
    pub(crate) async fn check_stream(&self, connection: &Connection) -> Result<Vec<Notice>> {
        let named = self.stream_name();
        let found = inspect::fetch_stream_info(connection, named, self.subject.constant()).await?;
        let filter = widen_template(&self.subject_text);
        let Some(info) = found else {
            let parks = self.unroutable == Unroutable::Park;
            let warning = if parks { inspect::warn_of_domain(connection) } else { None };
            let mut notices = Vec::from_iter(warning);
            // Of several streams, or without a fixed first token, only the events show which ones
            // are used.
            if !filter.starts_with(['*', '>']) {
                let found = match inspect::search_streams(connection, &filter).await.as_deref() {
                    Ok([name]) => inspect::examine_if_visible(connection, name, &filter).await,
                    Ok(_) => Ok(Vec::new()),
                    Err(error) => Err(error.clone()),
                };
                notices.extend(inspect::note_denial(found)?);
            }
            return Ok(notices);
        };
        let window = info.config.duplicate_window_ns / 1_000_000;
        self.duplicate_window_ms.store(window, Ordering::Relaxed);
        inspect::check_acks_enabled(&info.config)?;
        let mut notices = inspect::examine_stream(connection, &info, &filter).await?;
        notices.extend(inspect::advise_on_window(&info.config, self.retry_time));
        if let Some(pipelining) = &self.pipelining
            && let Err(reason) = pipelining.find_guard(self, connection).await
        {
            let name = &info.config.name;
            notices.push(codes::NATS_PIPELINING.notice(format!(
                "NATS: stream {name}: a busy key sends its events one at a time, because {reason}"
            )));
        }
        if let Some(stream) = &self.stream {
            stream.remember(&info.config.subjects);
        }
        Ok(notices)
    }
}

/// Parses the subject template, and checks that its fixed text is valid in a subject.
fn parse_subject(text: &str) -> Result<Template> {
    let refused = |why: &str| Error::for_setting("subject", why);
    let template = Template::parse(text).map_err(|error| {
        refused(error.problem()).with_remedy(error.remedy().unwrap_or_default())
    })?;
    // Check the template with an `x` for each placeholder, whose value is escaped when rendered.
    let fill = |part: &str| match part.split_once('{') {
        Some((fixed, _)) => format!("{fixed}x"),
        None => part.to_owned(),
    };
    let shape: String = text.split('}').map(fill).collect();
    let illegal = |c: char| c.is_whitespace() || c.is_control() || c == '*' || c == '>';
    if shape.contains(illegal) || shape.split('.').any(str::is_empty) {
        return Err(refused("must not contain a space, a wildcard or an empty token between dots"));
    }
    Ok(template)
}

/// Returns the error for an event whose connection ended before its answer came.
fn connection_lost_error(connection: &Connection) -> Error {
    let lost = "the connection to NATS was lost; the event may or may not be stored";
    connection.add_server_error(Error::transient(lost))
}

/// Returns the error for an event that was not sent, because too many others stayed unacknowledged
/// until the deadline.
pub(crate) fn no_permit_error() -> Error {
    Error::throttled("too many events are in flight to NATS, and none was acknowledged in time")
}

/// The result of waiting for an acknowledgement.
pub(crate) type AckResult = Result<Result<bool, RequestError>, Elapsed>;

impl fmt::Debug for Nats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Nats({:?}, stream {:?})", self.subject, self.stream_name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_that_no_server_takes_is_refused_at_once() {
        for good in ["events.{topic}", "{topic}.{key}", "a-{type}.b", "x"] {
            parse_subject(good).expect(good);
        }
        for bad in ["a b.{topic}", "a..{key}", ".{key}", "{key}.", "a.*", "a.>", "{nope}", ""] {
            let error = parse_subject(bad).expect_err(bad).chain();
            assert!(error.starts_with("subject: "), "{error}");
        }
    }
}
