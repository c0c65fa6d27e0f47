//! The stream sink: it splits a call's events by stream, and hands them to the producers.
//!
//! Invariant: all events of a key go to one stream. An event is sent only after the earlier events
//! of its call and stream are stored, or behind them in the same frame.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant as StdInstant};

use async_trait::async_trait;
use futures_util::future::join_all;
use postrider_core::{
    Capabilities, Chain, Clock, Error, ErrorKind, Outcome, PartitionId, Publish, Record, Result,
    Sink, lock,
};
use postrider_encoding::Composer;
use postrider_transport::Reloading;
use postrider_transport::outcomes::{Settled, fail_call, sort_outcomes};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::config::{MAX_REFERENCE_BYTES, RabbitMqStreamConfig};
use super::connect::{Connection, HEARTBEAT_POLL};
use super::encode::{build_composer, encode_message};
use super::error::{self, LIMIT_REMEDY, MAX_CONNECTIONS, Operation, RequestError};
use super::murmur::murmur3;
use super::producer::{EncodedMessage, Producer, ProducerContext, check_size};
use super::stored::StoredIds;
use crate::encode::choose_attribute_prefix;

/// The most events in one `publish` call: enough to hide two round trips at full rate.
const BATCH_RECORDS: usize = 1_024;
/// The most bytes in one `publish` call: about the size of one frame.
const BATCH_BYTES: usize = 1 << 20;
/// A partition makes one `publish` call at a time, because a producer has one frame in flight.
const IN_FLIGHT: usize = 1;
/// For each stream, the server keeps the last publishing id of this many publisher references.
pub(crate) const MAX_REFERENCES: usize = 255;
/// The publisher reference whose last id `check` asks for, to test the read permission. No
/// publisher is declared under it.
const CHECK_REFERENCE: &str = "postrider check";
/// The hash seed of RabbitMQ's own clients.
const SEED: u32 = 104_729;
/// A producer that is idle for this long is dropped when another is created: its partition may
/// belong to another relay now.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Publishes each event to a RabbitMQ stream over the stream protocol, with a publishing id.
///
/// A stream stores each event once, also after crashes and takeovers. `docs/design/brokers.md`
/// lists the exceptions.
///
/// # Ordering
/// The sink takes any number of a key's events in a call ([`Chain::Many`]). It sends a call's
/// events in order, through one producer for each partition and stream.
/// # Cancellation
/// After a dropped `publish` or a timeout, it is unknown whether the stream has the events. The
/// sink sends them again with the same publishing ids before anything else, so none is stored
/// twice.
pub struct RabbitMqStream {
    context: Arc<ProducerContext>,
    composer: Composer,
    attribute_prefix: &'static str,
    stream: String,
    is_super: bool,
    producer: String,
    /// The streams that events go to, once they are known. Only a super stream has several.
    streams: Mutex<Option<Arc<[String]>>>,
    /// The producer of each partition and stream, with the time of its last use.
    producers: Arc<ProducerMap>,
    /// The task that sends heartbeats on idle connections. It starts with the first producer.
    heartbeat_task: Mutex<JoinSet<()>>,
    closed: AtomicBool,
    /// Whether the warning about too many producers was logged.
    has_warned_of_producers: AtomicBool,
    /// Whether the warning about too few connections was logged.
    has_warned_of_connections: AtomicBool,
}

type ProducerKey = (PartitionId, String);
type SharedProducer = Arc<tokio::sync::Mutex<Producer>>;
type ProducerMap = Mutex<HashMap<ProducerKey, (SharedProducer, StdInstant)>>;

/// Sends heartbeats on idle connections, and drops dead ones.
async fn keep_producers_alive(producers: Arc<ProducerMap>) {
    loop {
        tokio::time::sleep(HEARTBEAT_POLL).await;
        let all = Vec::from_iter(lock(&producers).values().cloned());
        for (producer, _) in all {
            // A locked producer is in a `publish` call, which sends the heartbeats itself.
            if let Ok(mut producer) = producer.try_lock() {
                producer.keep_alive();
            }
            tokio::task::yield_now().await;
        }
    }
}

impl RabbitMqStream {
    /// Creates the sink without connecting. Publishing ids start from the time of `clock`, so that
    /// a later producer has higher ids than an earlier one.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) for impossible settings,
    /// naming the key.
    pub fn new(config: &RabbitMqStreamConfig, clock: Arc<dyn Clock>) -> Result<Self> {
        config.check()?;
        let context = ProducerContext {
            login: Reloading::new(config.to_access(), &config.tls)?,
            next_server: AtomicUsize::new(0),
            stored_ids: StoredIds::default(),
            clock,
            unroutable: config.unroutable,
            timeout: config.timeout,
            connect_timeout: config.connect_timeout,
            connections: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
        };
        Ok(Self {
            context: Arc::new(context),
            composer: build_composer(config)?,
            attribute_prefix: choose_attribute_prefix(config.cloudevents_underscore),
            stream: config.stream.clone(),
            is_super: config.super_stream,
            producer: config.producer.clone(),
            streams: Mutex::default(),
            producers: Arc::default(),
            heartbeat_task: Mutex::default(),
            closed: AtomicBool::new(false),
            has_warned_of_producers: AtomicBool::new(false),
            has_warned_of_connections: AtomicBool::new(false),
        })
    }

    /// Returns the streams that events go to.
    async fn resolve_streams(&self) -> Result<Arc<[String]>> {
        if let Some(known) = lock(&self.streams).as_ref() {
            return Ok(Arc::clone(known));
        }
        let streams: Arc<[String]> = if self.is_super {
            self.query_streams().await?.into()
        } else {
            [self.stream.clone()].into()
        };
        self.context.stored_ids.set_streams(&streams);
        *lock(&self.streams) = Some(Arc::clone(&streams));
        Ok(streams)
    }

    /// Closes the least recently used connection if the limit is reached.
    fn free_connection(&self) {
        if self.context.connections.available_permits() > 0 {
            return;
        }
        if !self.has_warned_of_connections.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                event = "rabbitmq_connection_limit",
                stream = self.stream,
                "the sink needs more connections than its limit of {MAX_CONNECTIONS}, so \
                 partitions wait for each other; {LIMIT_REMEDY}"
            );
        }
        let mut producers = Vec::from_iter(lock(&self.producers).values().cloned());
        producers.sort_by_key(|(_, last_used)| *last_used);
        for (producer, _) in producers {
            if let Ok(mut producer) = producer.try_lock()
                && producer.connection.take().is_some()
            {
                return;
            }
        }
    }

    async fn query_streams(&self) -> Result<Vec<String>> {
        self.free_connection();
        let mut connection = self.context.connect().await?;
        let failed = |failure| self.to_error(failure, &self.stream, Operation::Publish);
        let streams = connection.query_partitions(&self.stream).await.map_err(failed)?;
        connection.close().await;
        if streams.is_empty() {
            let text = format!("the super stream {:?} has no streams", self.stream);
            return Err(Error::throttled(text));
        }
        if streams.len() > MAX_CONNECTIONS {
            return Err(error::too_many_streams_error(&self.stream, streams.len()));
        }
        Ok(streams)
    }

    fn producer_for(&self, partition: &PartitionId, stream: &str) -> Result<SharedProducer> {
        let reference = format!("{} {partition}", self.producer);
        if reference.len() > MAX_REFERENCE_BYTES {
            return Err(Error::throttled(format!(
                "the `producer` setting plus the partition name is {} bytes long, but the server \
                 allows at most {MAX_REFERENCE_BYTES}",
                reference.len()
            ))
            .with_remedy("shorten `producer`"));
        }
        let mut heartbeat_task = lock(&self.heartbeat_task);
        if heartbeat_task.is_empty() && !self.closed.load(Ordering::Acquire) {
            heartbeat_task.spawn(keep_producers_alive(Arc::clone(&self.producers)));
        }
        drop(heartbeat_task);
        let mut producers = lock(&self.producers);
        let key = (partition.clone(), stream.to_owned());
        if !producers.contains_key(&key) {
            producers.retain(|_, (producer, last_used)| {
                last_used.elapsed() < IDLE_TIMEOUT || Arc::strong_count(producer) > 1
            });
        }
        let (producer, last_used) = producers.entry(key).or_insert_with(|| {
            let producer = Producer::new(Arc::clone(&self.context), stream.to_owned(), reference);
            (Arc::new(tokio::sync::Mutex::new(producer)), StdInstant::now())
        });
        *last_used = StdInstant::now();
        let producer = Arc::clone(producer);
        let references = producers.keys().filter(|(_, of)| of == stream).count();
        if references > MAX_REFERENCES
            && !self.has_warned_of_producers.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                event = "rabbitmq_producer_limit",
                stream,
                references,
                "RabbitMQ remembers only {MAX_REFERENCES} producers per stream, so events may be \
                 stored twice after a failover; use fewer partitions or more streams"
            );
        }
        Ok(producer)
    }

    fn to_error(&self, failure: RequestError, stream: &str, operation: Operation) -> Error {
        error::request_error(failure, stream, operation, self.context.unroutable)
    }

    /// Encodes the records with these indexes, which go to one stream.
    fn encode_events<'a>(&self, records: &'a [Record], indexes: Vec<usize>) -> StreamEvents<'a> {
        let chosen = || indexes.iter().map(|index| &records[*index]);
        let encode = |record: &Record| {
            let (message, outcome) = match self.composer.compose(record) {
                Ok(composed) => (encode_message(record, &composed, self.attribute_prefix), None),
                Err(error) => (bytes::Bytes::new(), Some(Outcome::Failed(error))),
            };
            (EncodedMessage { id: *record.event.id().as_uuid(), message }, outcome)
        };
        let keys = chosen().map(|record| record.event.key().as_str()).collect();
        let (messages, outcomes) = chosen().map(encode).unzip();
        StreamEvents { indexes, keys, messages, outcomes }
    }

    /// Publishes a call's events for one stream, in order. Starts no frame after `until`.
    async fn publish_to_stream(
        &self,
        partition: &PartitionId,
        stream: &str,
        mut events: StreamEvents<'_>,
        until: Instant,
    ) -> Vec<Settled> {
        match self.producer_for(partition, stream) {
            Ok(producer) => {
                let mut producer = producer.lock().await;
                let sent = self.send_to_stream(&mut producer, stream, &mut events, until).await;
                if let Err(error) = sent {
                    if self.is_super && error.kind() != ErrorKind::Transient {
                        // The super stream's list of streams may have changed, so query it again.
                        *lock(&self.streams) = None;
                    }
                    events.fail_unsettled(&error);
                }
            }
            Err(error) => events.fail_unsettled(&error),
        }
        let late = Error::throttled("the batch ran out of time before the event was sent");
        events.settle_on_deadline(&late);
        events.into_settled()
    }

    async fn send_to_stream(
        &self,
        producer: &mut Producer,
        stream: &str,
        events: &mut StreamEvents<'_>,
        until: Instant,
    ) -> Result<()> {
        if self.closed.load(Ordering::Acquire) {
            return Err(Error::transient("the RabbitMQ sink is closed"));
        }
        if producer.connection.is_none() {
            self.free_connection();
        }
        let mut connection = producer.prepare_connection().await?;
        loop {
            events.mark_duplicates(|id| self.context.stored_ids.has(stream, id));
            events.fail_invalid(|encoded| check_size(&connection, encoded));
            let mut frame = events.select_sendable();
            if frame.is_empty() || Instant::now() >= until {
                break;
            }
            let messages = frame.iter().map(|index| &events.messages[*index]);
            frame.truncate(producer.count_sendable(&connection, messages));
            let messages = frame.iter().map(|index| &events.messages[*index]);
            producer.send(&mut connection, messages).await?;
            for index in frame {
                events.outcomes[index] = Some(Outcome::Confirmed);
            }
        }
        producer.connection = Some(connection);
        Ok(())
    }
}

/// The events of one `publish` call that go to the same stream. All lists have the same order.
struct StreamEvents<'a> {
    /// The index of each event among the call's records.
    indexes: Vec<usize>,
    keys: Vec<&'a str>,
    messages: Vec<EncodedMessage>,
    /// `None` while an event has no outcome yet.
    outcomes: Vec<Option<Outcome>>,
}

impl StreamEvents<'_> {
    /// Marks the events that are already stored as duplicates.
    fn mark_duplicates(&mut self, has: impl Fn(&uuid::Uuid) -> bool) {
        for (encoded, outcome) in self.messages.iter().zip(&mut self.outcomes) {
            if outcome.is_none() && has(&encoded.id) {
                *outcome = Some(Outcome::Duplicate);
            }
        }
    }

    /// Fails each sendable event that `check` refuses.
    fn fail_invalid(&mut self, check: impl Fn(&EncodedMessage) -> Result<()>) {
        for index in self.select_sendable() {
            if let Err(error) = check(&self.messages[index]) {
                self.outcomes[index] = Some(Outcome::Failed(error));
            }
        }
    }

    /// Returns the indexes of the events that have no outcome, and follow no failure of their key.
    fn select_sendable(&self) -> Vec<usize> {
        let mut failed = HashSet::new();
        let mut indexes = Vec::new();
        for (index, (key, outcome)) in self.keys.iter().zip(&self.outcomes).enumerate() {
            match outcome {
                None if !failed.contains(key) => indexes.push(index),
                Some(Outcome::Failed(_)) => drop(failed.insert(*key)),
                _ => {}
            }
        }
        indexes
    }

    /// Gives an outcome to each event that has none: a key's first such event fails with `error`,
    /// and the events after a failure of their key are held back.
    fn fail_unsettled(&mut self, error: &Error) {
        let mut failed = HashSet::new();
        for (key, outcome) in self.keys.iter().zip(&mut self.outcomes) {
            match outcome {
                None if failed.insert(*key) => *outcome = Some(Outcome::Failed(error.clone())),
                None => *outcome = Some(Outcome::HeldBack),
                // Only a key's first failure counts, because a later event must not be parked
                // before an earlier one.
                Some(Outcome::Failed(_)) if !failed.insert(*key) => {
                    *outcome = Some(Outcome::HeldBack)
                }
                Some(_) => {}
            }
        }
    }

    /// Gives an outcome to the events that were not sent in time. An event that follows a stored
    /// event of its key is held back instead of failed.
    fn settle_on_deadline(&mut self, error: &Error) {
        let mut stored = HashSet::new();
        let mut held = HashSet::new();
        for (key, outcome) in self.keys.iter().zip(&mut self.outcomes) {
            match outcome {
                Some(Outcome::Failed(_)) if held.contains(key) => {
                    *outcome = Some(Outcome::HeldBack)
                }
                Some(Outcome::Confirmed | Outcome::Duplicate) => drop(stored.insert(*key)),
                None if stored.contains(key) => {
                    held.insert(*key);
                    *outcome = Some(Outcome::HeldBack);
                }
                _ => {}
            }
        }
        self.fail_unsettled(error);
    }

    fn into_settled(self) -> Vec<Settled> {
        let outcomes =
            self.outcomes.into_iter().map(|outcome| outcome.unwrap_or(Outcome::HeldBack));
        self.indexes.into_iter().zip(outcomes).collect()
    }
}

impl fmt::Debug for RabbitMqStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RabbitMqStream({:?} as {:?})", self.stream, self.producer)
    }
}

#[async_trait]
impl Sink for RabbitMqStream {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            // Each connection negotiates its own frame size, and an event's headers count too.
            max_event_bytes: None,
            max_batch_records: BATCH_RECORDS,
            max_batch_bytes: BATCH_BYTES,
            max_in_flight: IN_FLIGHT,
            chain: Chain::Many,
            dedup_window: None,
        }
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let records = batch.records();
        let until = Instant::now() + batch.sending_time();
        let streams = match self.resolve_streams().await {
            Ok(streams) => streams,
            Err(error) => return fail_call(records, &error),
        };
        let mut by_stream: Vec<Vec<usize>> = streams.iter().map(|_| Vec::new()).collect();
        for (index, record) in records.iter().enumerate() {
            by_stream[choose_stream(record.event.key().as_str(), streams.len())].push(index);
        }
        let to_each = streams.iter().zip(by_stream).filter(|(_, indexes)| !indexes.is_empty());
        let to_each = to_each.map(|(stream, indexes)| {
            let events = self.encode_events(records, indexes);
            self.publish_to_stream(batch.partition(), stream, events, until)
        });
        sort_outcomes(join_all(to_each).await.into_iter().flatten().collect())
    }

    /// Connects, and checks that the stream exists. Publishes nothing.
    async fn check(&self) -> Result<()> {
        *lock(&self.streams) = None;
        let streams = self.resolve_streams().await?;
        for stream in streams.iter() {
            self.free_connection();
            let failed = |failure| self.to_error(failure, stream, Operation::Publish);
            let mut connection = self.context.connect_to_leader(stream).await.map_err(failed)?;
            // Asking for a last publishing id disturbs no running producer, and proves that the
            // user has the read permission.
            let last_id = connection.query_sequence(CHECK_REFERENCE, stream).await;
            last_id.map_err(|failure| self.to_error(failure, stream, Operation::Read))?;
            connection.close().await;
        }
        Ok(())
    }

    /// Closes all connections. There is nothing to flush: each call waited for all that it sent.
    async fn close(&self) -> Result<()> {
        self.closed.store(true, Ordering::Release);
        lock(&self.heartbeat_task).abort_all();
        let producers: Vec<SharedProducer> =
            lock(&self.producers).drain().map(|(_, (producer, _))| producer).collect();
        let taken = producers.iter().map(|one| async { one.lock().await.connection.take() });
        join_all(join_all(taken).await.into_iter().flatten().map(Connection::close)).await;
        Ok(())
    }
}

/// Chooses the stream for a key with the same hash as RabbitMQ's own clients.
fn choose_stream(key: &str, streams: usize) -> usize {
    if streams == 1 { 0 } else { murmur3(key.as_bytes(), SEED) as usize % streams }
}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    #[test]
    fn what_there_was_no_time_for_is_no_failure_behind_a_stored_event() {
        let stored = [Some(Outcome::Confirmed), Some(Outcome::Duplicate)];
        let failed = Some(Outcome::Failed(Error::permanent("no")));
        let outcomes: Vec<_> = stored.into_iter().chain([failed, None, None, None, None]).collect();
        let keys = vec!["a", "b", "c", "a", "b", "c", "d"];
        let encoded = EncodedMessage { id: Uuid::nil(), message: bytes::Bytes::new() };
        let messages = vec![encoded; keys.len()];
        let mut events =
            StreamEvents { indexes: (0..keys.len()).collect(), keys, messages, outcomes };
        events.settle_on_deadline(&Error::throttled("late"));
        let outcomes: Vec<Outcome> =
            events.into_settled().into_iter().map(|(_, outcome)| outcome).collect();
        assert!(
            outcomes[3..6].iter().all(|outcome| matches!(outcome, Outcome::HeldBack)),
            "{outcomes:?}"
        );
        match &outcomes[6] {
            Outcome::Failed(error) => {
                assert_eq!(error.to_string(), Error::throttled("late").to_string())
            }
            other => panic!("{other:?}"),
        }
    }
}
