//! Sends the events of one `publish` call wave by wave, and finds out which event a broker refused.
//!
//! Invariant: a wave begins only when each record of the wave before has its delivery report.
//! `transact.rs` puts the waves into transactions.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Error, Record, Result};
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::sync::oneshot::Receiver;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use crate::connect::Producer;
use crate::encode::Encoded;
use crate::error::{
    add_evidence, client_limit_error, delivery_error, fatal_error, is_batch_wide, is_size,
    too_large_error,
};
use crate::inspect;
use crate::reports::{Failures, Reports, SendResult};
use crate::sink::{Kafka, REPORT_GRACE};
use crate::waves::{Wave, Waves};

/// How long to wait before enqueuing again when the client's queue is full.
const QUEUE_POLL: Duration = Duration::from_millis(2);
/// How often a wave that lacks reports looks whether its transaction has failed.
const FAILURE_POLL: Duration = Duration::from_millis(20);
/// After so many records, about a millisecond's work, other tasks get a turn.
const YIELD_EVERY: usize = 512;

/// One `publish` call. An event is identified by its index in `records`.
pub(crate) struct Call<'a> {
    pub(crate) sink: &'a Kafka,
    /// The sink's main producer, which remembers the checks of the topics.
    pub(crate) main: Arc<Producer>,
    pub(crate) records: &'a [Record],
    pub(crate) encoded: &'a [Option<Encoded<'a>>],
    pub(crate) waves: Waves<'a>,
    /// The end of the sending time. After it, no further wave begins.
    pub(crate) until: Instant,
}

/// Retires the producer if it is dropped before all reports have come, so that the records are not
/// sent later.
struct InFlight<'a> {
    producer: &'a Producer,
    failures: Receiver<Failures>,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if self.failures.try_recv() == Err(TryRecvError::Empty) {
            self.producer.retire();
        }
    }
}

impl Call<'_> {
    pub(crate) fn is_over(&self) -> bool {
        Instant::now() >= self.until
    }

    /// Sends the events without transactions, so each key has one event in flight.
    ///
    /// All calls share the main producer, and it also sends each retry. After a time-out it raises
    /// its epoch, so the broker refuses the late request once it has stored the retry.
    pub(crate) async fn send_in_turn(&mut self) -> Result<()> {
        while let Some(wave) = self.waves.choose(usize::MAX) {
            if !self.main.is_up() {
                self.main = self.sink.ensure_producer().await?;
            }
            let producer = Arc::clone(&self.main);
            let failures = if wave.is_alone {
                let _no_other_record = producer.turns.write().await;
                self.send_wave(&producer, &wave).await
            } else {
                let _no_suspect = producer.turns.read().await;
                self.send_wave(&producer, &wave).await
            };
            self.blame(&producer, &wave, failures).await;
            self.waves.confirm();
            if self.is_over() {
                break;
            }
        }
        Ok(())
    }

    /// Sends a wave and waits for its reports. Returns the events that failed.
    pub(crate) async fn send_wave(&mut self, producer: &Producer, wave: &Wave) -> Failures {
        let (reports, failures) = Reports::new();
        let mut in_flight = InFlight { producer, failures };
        let mut unsent = Failures::new();
        for (count, &index) in wave.indexes.iter().enumerate() {
            match self.enqueue(producer, &reports, index).await {
                Ok(()) => self.waves.mark_sent(index),
                // The time is over, so commit what the queue has taken.
                Err(Code::QueueFull) if producer.is_transactional() && count > 0 => break,
                Err(code) => unsent.push((index, code)),
            }
            // The wave may have later events of the same key.
            if producer.is_transactional() && !unsent.is_empty() {
                break;
            }
            if (count + 1) % YIELD_EVERY == 0 {
                yield_now().await;
            }
        }
        let open = Arc::downgrade(&reports);
        drop(reports);
        let deadline = Instant::now() + self.sink.timeout + REPORT_GRACE;
        while Instant::now() < deadline {
            if let Ok(failures) = timeout(FAILURE_POLL, &mut in_flight.failures).await {
                return [failures.expect("the last ticket sends the failures"), unsent].concat();
            }
            // The client keeps a request for a retry even if its transaction has failed, and would
            // report it only at its timeout.
            if producer.is_transactional() && open.upgrade().is_some_and(|it| it.has_failures()) {
                producer.purge_queue();
            }
        }
        wave.indexes.iter().map(|index| (*index, Code::MessageTimedOut)).collect()
    }

    async fn enqueue(
        &self,
        producer: &Producer,
        reports: &Arc<Reports>,
        index: usize,
    ) -> SendResult {
        let encoded = self.encoded[index].as_ref().expect("every event with a topic was encoded");
        let topic = self.waves.topic(index);
        loop {
            let outgoing = self.sink.build_record(&self.records[index], topic, encoded);
            match producer.send(outgoing, reports.issue_ticket(index)) {
                Err(Code::QueueFull) if !self.is_over() => sleep(QUEUE_POLL).await,
                result => return result,
            }
        }
    }

    /// Fails each event that has failed for a reason of its own. A broker refuses whole batches, so
    /// the other events are sent again in a way that shows which of them is at fault.
    pub(crate) async fn blame(&mut self, producer: &Producer, wave: &Wave, failures: Failures) {
        // For each topic, the number and the bytes of the events that may have caused a refusal.
        let mut suspects: HashMap<&str, (usize, usize)> = HashMap::new();
        for &(index, code) in &failures {
            if is_batch_wide(code) && code != Code::InvalidDifferentRecord {
                let (count, bytes) = suspects.entry(self.waves.topic(index)).or_default();
                *count += 1;
                *bytes += self.waves.bytes(index);
            }
        }
        // Without transactions, a batch may also have had the events of other calls.
        let fence = self.sink.fence.as_ref();
        for (index, code) in failures {
            let topic = self.waves.topic(index);
            let (count, bytes) = suspects.get(topic).copied().unwrap_or_default();
            let is_shrunk = fence.is_some_and(|it| is_size(code) && it.shrink(topic, count, bytes));
            let is_proved = wave.is_alone || (fence.is_some() && count == 1);
            if code == Code::InvalidDifferentRecord || (is_shrunk && !is_proved) {
                self.waves.mark_waiting(index);
            } else if is_batch_wide(code) && !is_proved {
                self.waves.mark_suspect(index);
            } else {
                let error = self.explain_failure(producer, index, code).await;
                self.waves.fail(index, error);
            }
        }
    }

    /// Converts the code with which `producer` failed an event into the event's error.
    async fn explain_failure(&self, producer: &Producer, index: usize, code: Code) -> Error {
        let Kafka { login, size_limit_lock, .. } = self.sink;
        let topic = self.waves.topic(index);
        if is_size(code) {
            let bytes = self.waves.bytes(index);
            if let Some(limit) = login.find_record_limit().filter(|limit| bytes > *limit) {
                return client_limit_error(bytes, limit);
            }
            let _one_at_a_time = size_limit_lock.lock().await;
            let limit = inspect::fetch_size_limit(login, topic).await;
            return add_evidence(too_large_error(topic, bytes, limit.as_deref()), code);
        }
        // Brokers enforce a quota by delaying responses, which the client does not report. So a
        // timeout on a healthy topic counts as a quota.
        let is_slow = code == Code::MessageTimedOut && self.main.topics.is_healthy(topic);
        self.main.topics.expire(topic);
        // A transactional producer may have got its fatal error from the abort.
        match producer.fatal_code().filter(|_| !producer.is_transactional()) {
            None => delivery_error(code, topic, producer.health()).over_quota(is_slow),
            Some(code @ Code::ClusterAuthorizationFailed) => {
                delivery_error(code, topic, (false, None))
            }
            Some(_) => fatal_error(producer.fatal_reason().unwrap_or_default()),
        }
    }
}
