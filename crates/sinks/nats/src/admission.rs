//! Decides which events of a `publish` call may be sent, by the streams that would store them.
//!
//! Invariant: an event is sent only after its stream was found safe, or JetStream has answered that
//! it cannot name or describe that stream. An unsafe stream holds up only its own events, and the
//! later events of their keys.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use postrider_core::{Error, Outcome, Record, Result};
use postrider_transport::outcomes::Settled;
use tokio::time::Instant;

use crate::connect::Connection;
use crate::durability::Durability;
use crate::error::{RequestError, inspection_error};
use crate::guard::ASK_AGAIN_AFTER;
use crate::known_streams::Finding;
use crate::named_stream::NamedStream;
use crate::sink::Nats;
use crate::subjects::{is_covering, widen_subject};

/// If more streams than this share the subjects of a topic, the sink asks for each subject's stream
/// instead of inspecting them all.
const MAX_CANDIDATES: usize = 16;
/// The name under which the sink remembers that the login may not search for streams.
const SEARCH: &str = "$STREAM.NAMES";

/// The decision about one call's events.
pub(crate) struct Admission<'a> {
    sink: &'a Nats,
    connection: &'a Connection,
    began_at: Instant,
    /// When the sending time ends.
    until: Instant,
    /// The safe streams that this call has met.
    safe: Vec<Arc<Durability>>,
    /// JetStream's answers to this call: the streams that take subjects of each filter.
    searches: HashMap<String, Result<Vec<String>>>,
    /// The events for which no stream was found, each with the filter or name that was looked for.
    unplaced: Vec<(usize, String)>,
}

impl<'a> Admission<'a> {
    pub(crate) fn new(sink: &'a Nats, connection: &'a Connection, until: Instant) -> Self {
        let (safe, searches, unplaced) = Default::default();
        Self { sink, connection, began_at: Instant::now(), until, safe, searches, unplaced }
    }

    /// Returns the outcomes of the events that must not be sent.
    pub(crate) async fn refuse(&mut self, records: &[Record]) -> Vec<Settled> {
        let mut refused = Vec::new();
        let mut waiting_keys = HashSet::new();
        let mut is_open = self.is_open();
        for (index, record) in records.iter().enumerate() {
            if waiting_keys.contains(record.event.key()) {
                refused.push((index, Outcome::HeldBack));
                continue;
            }
            if is_open {
                continue;
            }
            // An event without a subject fails when it is encoded.
            let Ok(subject) = self.sink.render_subject(&record.event) else { continue };
            if self.safe.iter().any(|stream| is_kept(stream, &subject)) {
                continue;
            }
            if let Err(error) = Box::pin(self.admit(index, record, &subject)).await {
                waiting_keys.insert(record.event.key());
                refused.push((index, Outcome::Failed(error)));
            }
            is_open = self.is_open();
        }
        refused
    }

    /// Learns from the outcomes of the call which streams cannot be found.
    pub(crate) fn record(self, outcomes: &[Outcome]) {
        for (index, what) in self.unplaced {
            if matches!(outcomes[index], Outcome::Confirmed | Outcome::Duplicate) {
                self.sink.streams.suspect_hidden(self.connection, &what);
            }
        }
    }

    /// Returns whether all subjects of the sink are admitted, so that none needs to be rendered.
    fn is_open(&self) -> bool {
        let template = &self.sink.subject;
        let takes_all = |stream: &Arc<Durability>| {
            let covers = |filter: &String| is_covering(filter, template.literal_prefix());
            let takes_constant = template.constant().is_some_and(|subject| stream.takes(subject));
            stream.interest.is_none() && (takes_constant || stream.subjects.iter().any(covers))
        };
        let source = self.sink.stream_name().unwrap_or(SEARCH);
        self.safe.iter().any(takes_all) || self.sink.streams.is_hidden(self.connection, source)
    }

    async fn admit(&mut self, index: usize, record: &Record, subject: &str) -> Result<()> {
        let sink = self.sink;
        let found = match &sink.stream {
            Some(named) => self.inspect_named(named, index, subject).await?,
            None => self.find_stream(index, record, subject).await?,
        };
        let Some(stream) = found else { return Ok(()) };
        sink.streams.judge(stream.advise(subject))?;
        if !self.safe.iter().any(|known| Arc::ptr_eq(known, &stream)) {
            self.safe.push(stream);
        }
        Ok(())
    }

    /// A stream that would refuse the subject is inspected again, so that a correction counts at
    /// once.
    async fn inspect(&self, name: &str, subject: &str) -> Result<Finding> {
        let streams = &self.sink.streams;
        let is_enough = |stream: &Durability| streams.is_safe(stream) && is_kept(stream, subject);
        streams.inspect(self.connection, name, self.began_at, is_enough).await
    }

    /// The named stream counts even if it does not take the subject, which the server may map.
    async fn inspect_named(
        &mut self,
        named: &NamedStream,
        index: usize,
        subject: &str,
    ) -> Result<Option<Arc<Durability>>> {
        let Self { sink, connection, .. } = *self;
        match self.inspect(&named.name, subject).await? {
            Finding::Stream(stream) => {
                sink.streams.record_search(connection, &named.name, true);
                named.remember(&stream.subjects);
                return Ok(Some(stream));
            }
            Finding::Missing => {
                sink.streams.record_search(connection, &named.name, false);
                named.remember(&[]);
                self.unplaced.push((index, named.name.clone()));
            }
            Finding::Denied => sink.streams.hide(connection, &named.name, ASK_AGAIN_AFTER),
        }
        Ok(None)
    }

    /// Finds the stream of a subject. The requests depend on the topics and types of a call, and
    /// not on its keys.
    async fn find_stream(
        &mut self,
        index: usize,
        record: &Record,
        subject: &str,
    ) -> Result<Option<Arc<Durability>>> {
        let Self { sink, connection, .. } = *self;
        if let Some(name) = sink.streams.find_name(connection, subject)
            && let Finding::Stream(stream) = self.inspect(&name, subject).await?
            && stream.takes(subject)
        {
            return Ok(Some(stream));
        }
        let mut filter = widen_subject(subject, &sink.subject_text, &record.event);
        let mut names = self.search(&filter).await?;
        if names.len() > MAX_CANDIDATES {
            filter = subject.to_owned();
            names = self.search(&filter).await?;
        }
        let mut failure = None;
        let mut are_all_denied = !names.is_empty();
        for name in names.iter().take(MAX_CANDIDATES) {
            let finding = self.inspect(name, subject).await;
            are_all_denied &= matches!(finding, Ok(Finding::Denied));
            match finding {
                Ok(Finding::Stream(stream)) if stream.takes(subject) => return Ok(Some(stream)),
                Ok(_) => {}
                Err(error) => failure = Some(error),
            }
        }
        if are_all_denied {
            sink.streams.hide(connection, &filter, ASK_AGAIN_AFTER);
            self.searches.remove(&filter);
        } else if names.is_empty() {
            self.unplaced.push((index, filter));
        }
        failure.map_or(Ok(None), Err)
    }

    /// Returns the streams that take subjects of a filter, as far as JetStream tells.
    async fn search(&mut self, filter: &str) -> Result<Vec<String>> {
        let Self { sink, connection, .. } = *self;
        if let Some(answer) = self.searches.get(filter) {
            return answer.clone();
        }
        if sink.streams.is_hidden(connection, filter) {
            return Ok(Vec::new());
        }
        // A JetStream that does not answer costs the call one timeout.
        if let Some(Err(error)) = self.searches.values().find(|answer| answer.is_err()) {
            return Err(error.clone());
        }
        if !self.searches.is_empty() && Instant::now() >= self.until {
            return Err(Error::throttled("there was no time left to find the event's stream"));
        }
        let answer = match connection.list_streams(filter).await {
            Err(RequestError::Denied(_)) => {
                sink.streams.hide(connection, SEARCH, ASK_AGAIN_AFTER);
                Ok(Vec::new())
            }
            Err(error) if error.is_absence() => Ok(Vec::new()),
            answer => answer.map_err(|cause| {
                inspection_error(connection, format!("find the stream of {filter}"), cause)
            }),
        };
        if let Ok(names) = &answer {
            sink.streams.record_search(connection, filter, !names.is_empty());
        }
        self.searches.insert(filter.to_owned(), answer.clone());
        answer
    }
}

/// Returns whether a stream takes a subject, and does not discard it for lack of a consumer.
fn is_kept(stream: &Durability, subject: &str) -> bool {
    stream.takes(subject) && stream.advise_on_interest(subject).is_none()
}
