//! Writes the ids of a transaction's events to the transactions topic, so that `read_committed`
//! consumers see each event once. Every function that sends blocks.
//!
//! Invariant: events and the note with their ids are committed together or not at all. A new
//! producer reads the notes (`committed.rs`) before it sends an event. So a committed event is not
//! sent again, whichever relay held the lease, and even if the result of the commit was lost.

use std::sync::Arc;

use postrider_core::{ErrorKind, EventId, Result};
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::message::OwnedHeaders;

use crate::committed::{CommittedIds, NOTES_PARTITION, encode_note};
use crate::config::KafkaConfig;
use crate::connect::{OutgoingRecord, Producer};
use crate::error::{delivery_error, throttle_error};
use crate::login::Login;
use crate::reports::Reports;
use crate::sink::REPORT_GRACE;
use crate::steps::{self, is_transaction_wide, transaction_error};
use crate::wait::wait_for;

pub(crate) struct Notes {
    login: Arc<Login>,
    /// The setting `transactions` with the route's name, so that each route has its own ids.
    /// Kafka's ACLs on the prefix of the ids still apply.
    pub(crate) name: String,
    pub(crate) topic: String,
    /// The Kafka key of this sink's records in the transactions topic: `name` and the setting
    /// `topic`. Records with another key are ignored.
    scope: String,
    committed: CommittedIds,
}

impl Notes {
    pub(crate) fn new(
        login: &Arc<Login>,
        config: &KafkaConfig,
        name: &str,
        route: Option<&str>,
    ) -> Self {
        let name = route.map_or_else(|| name.to_owned(), |route| format!("{name}/{route}"));
        Self {
            login: Arc::clone(login),
            topic: config.transactions_topic.clone(),
            scope: format!("{name} {}", config.topic),
            name,
            committed: CommittedIds::default(),
        }
    }

    /// Returns whether the event is known to be committed.
    pub(crate) fn has(&self, id: EventId) -> bool {
        self.committed.has(id)
    }

    /// Commits a random value to the transactions topic and reads the topic up to it, to learn the
    /// ids of the events that earlier producers committed.
    pub(crate) fn catch_up(&self, producer: &Producer, is_over: impl Fn() -> bool) -> Result<()> {
        let marker = self.committed.register_marker();
        self.commit_note(producer, &marker.to_note())?;
        let notes = (&*self.topic, &*self.scope);
        self.committed.read_to(&marker, notes, &self.login, self.login.timeout(), is_over)
    }

    /// Commits the open transaction, which has the events with these ids.
    pub(crate) fn commit(&self, producer: &Producer, ids: &[EventId]) -> Result<()> {
        self.commit_note(producer, &encode_note(ids.iter().copied()))?;
        ids.iter().for_each(|id| self.committed.add(*id));
        Ok(())
    }

    fn commit_note(&self, producer: &Producer, note: &[u8]) -> Result<()> {
        let Some(mut code) = self.send(producer, note) else {
            return steps::commit(producer, self.login.timeout());
        };
        if is_transaction_wide(code) {
            code = steps::find_cause(producer).unwrap_or(code);
            if code != Code::TopicAuthorizationFailed {
                return Err(transaction_error(code, producer));
            }
        }
        let error = delivery_error(code, &self.topic, producer.health());
        // No event is at fault if the transactions topic refuses a record, so none may be parked.
        Err(if error.kind() == ErrorKind::Permanent { throttle_error(&error) } else { error })
    }

    /// Returns the code with which the note failed, if it failed.
    fn send(&self, producer: &Producer, note: &[u8]) -> Option<Code> {
        let record = OutgoingRecord {
            topic: &self.topic,
            partition: Some(NOTES_PARTITION),
            key: self.scope.as_bytes(),
            value: Some(note),
            headers: OwnedHeaders::new(),
            time_ms: None,
        };
        let (reports, failures) = Reports::new();
        if let Err(code) = producer.send(record, reports.issue_ticket(0)) {
            return Some(code);
        }
        drop(reports);
        match wait_for(self.login.timeout() + REPORT_GRACE, failures) {
            Some(Ok(failures)) => failures.first().map(|(_, code)| *code),
            _ => Some(Code::MessageTimedOut),
        }
    }
}
