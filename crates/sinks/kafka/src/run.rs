//! Sends a run: consecutive events of one key that are in flight together. An event that is resent
//! alone after a refused batch is a run of one.
//!
//! Invariant: the broker stores a prefix of a run, and the key sends nothing else until each of the
//! run's events has its delivery report (proof: `docs/design/kafka-pipelining.md`).
//!
//! A run is stored out of order only if the broker does not check the sequence numbers, or if the
//! client drops a record and renumbers the rest. These are the dangers, and what prevents each:
//! - A broker that only imitates Kafka may not check the numbers. The sink sends runs only if the
//!   cluster id has Apache Kafka's form.
//! - A broker accepts any number from a producer that it does not know. The sink sends a run's
//!   first event alone, so the broker knows the producer before the rest arrives.
//! - A broker forgets a producer whose records have old timestamps. The sink sends no runs if its
//!   setting `record_time = "appended"` gives records the time of their append to the outbox.
//! - The client renumbers records after a refusal. The client's setting `enable.gapless.guarantee`
//!   stops the producer instead.
//! - The client drops a record that runs out of time or retries. The gapless producer has no
//!   time-out and no limit on retries.
//! - The client renumbers a request that follows a failed request. Only one request is in flight on
//!   each connection.
//! - The client's queue rejects a record. The sink queues nothing behind that record.
//!
//! When you update librdkafka, check that proof against the functions that can drop or renumber a
//! record. In 2.12.1 they are, without the prefix `rd_kafka_`: `handle_Produce_error`,
//! `handle_idempotent_Produce_error`, `toppar_producer_serve`, `retry_msgq`, `toppar_enq_msg` and
//! `purge`. The broker's side is `ProducerAppendInfo.checkSequence`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use postrider_core::{EventId, Key};
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::{Instant, timeout};

use crate::call::Call;
use crate::connect::Producer;
use crate::error::is_size;
use crate::login::BatchMode;
use crate::reports::{ReportQueue, SendResult};
use crate::sink::{InFlightGuard, Kafka, estimate_bytes};

/// The fewest events of one key that are sent together, as a `Run`. A run takes three round trips,
/// with one request in flight instead of five. Shorter runs of many keys would be slower than
/// sending in turn.
pub(crate) const MIN_RUN: usize = 16;
/// How often a run that gets no delivery reports checks its producer and its deadline.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// For each key, the events that were sent together (a `Run`) and not all settled when their
/// `publish` call returned. Dropping a run that still lacks reports stops its producer.
#[derive(Default)]
pub(crate) struct OpenRuns(Mutex<HashMap<Key, Run>>);

impl OpenRuns {
    pub(crate) fn lock(&self) -> MutexGuard<'_, HashMap<Key, Run>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) struct Run {
    pub(crate) guard: InFlightGuard,
    reports: Arc<ReportQueue>,
    /// The events that the client has enqueued, each with its result once it is reported.
    sent: Vec<(EventId, Option<SendResult>)>,
    /// How many of the first events in `sent` were handed to the relay as confirmed.
    settled: usize,
    /// Why the client refused to enqueue the event after the last one in `sent`.
    pub(crate) enqueue_error: Option<Code>,
    largest_bytes: usize,
}

impl Run {
    /// Sends these events of a call to one partition, until one fails or the time is over.
    pub(crate) async fn send(
        call: &Call<'_>,
        producer: Arc<Producer>,
        (topic, partition): (&str, Option<i32>),
        indexes: &[usize],
    ) -> Self {
        let mut run = Self {
            guard: InFlightGuard { producer, is_reported: true },
            reports: Arc::default(),
            sent: Vec::with_capacity(indexes.len()),
            settled: 0,
            enqueue_error: None,
            largest_bytes: 0,
        };
        // Send the first event alone: a broker checks a producer's sequence numbers only after it
        // has stored one of that producer's records.
        let mut end = 1;
        while run.enqueue(call, (topic, partition), &indexes[run.sent.len()..end]) {
            run = run.wait(call.sink).await;
            if run.is_open() || run.find_failure().is_some() || Instant::now() >= call.until {
                break;
            }
            end = indexes.len();
        }
        run
    }

    /// Enqueues the events up to the first that the client refuses. Returns whether it enqueued
    /// any.
    fn enqueue(
        &mut self,
        call: &Call<'_>,
        (topic, partition): (&str, Option<i32>),
        indexes: &[usize],
    ) -> bool {
        let producer = &self.guard.producer;
        let Some(_no_purge) = producer.delay_retirement() else { return false };
        for &index in indexes {
            let record = &call.records[index];
            let encoded = call.encoded(index);
            let mut outgoing = call.sink.build_record(record, topic, encoded);
            outgoing.partition = partition;
            self.enqueue_error =
                producer.send_for(outgoing, self.reports.issue_ticket(self.sent.len())).err();
            if self.enqueue_error.is_some() {
                break;
            }
            self.sent.push((record.event.id(), None));
            self.largest_bytes = self.largest_bytes.max(estimate_bytes(record, encoded));
            self.guard.is_reported = false;
        }
        if self.enqueue_error == Some(Code::UnknownPartition) {
            // The topic has more partitions now, so this producer must fetch its metadata again.
            producer.forget_topic(topic);
        }
        !self.guard.is_reported
    }

    /// Waits for all delivery reports, for at most the sink's `timeout`. The producer itself has no
    /// timeout, so reports may still be missing afterwards.
    pub(crate) async fn wait(mut self, sink: &Kafka) -> Self {
        let producer = Arc::clone(&self.guard.producer);
        let deadline = Instant::now() + sink.timeout;
        while self.is_open() && Instant::now() < deadline {
            if timeout(CHECK_INTERVAL, self.reports.wait()).await.is_err() {
                if producer.needs_new_credentials(&sink.login) {
                    producer.retire();
                }
                if !producer.is_up() {
                    // After a fatal error, the client would keep the records to retry for ever.
                    producer.purge_queue();
                }
            }
            for report in self.reports.take_all() {
                self.sent[report.index].1 = Some(report.result);
            }
            self.guard.is_reported = self.sent.iter().rev().all(|(_, result)| result.is_some());
        }
        if let (BatchMode::Gapless { bytes }, Some(code)) = (producer.mode, self.find_failure()) {
            producer.retire();
            // A record that is larger than a batch went alone, so smaller batches would not help.
            if is_size(code) && self.largest_bytes < bytes {
                sink.gapless.shrink_batches(bytes, Instant::now().into_std());
            }
        }
        self
    }

    /// Returns whether some of the run's events lack their report, so the client still sends them.
    pub(crate) fn is_open(&self) -> bool {
        !self.guard.is_reported
    }

    pub(crate) fn find_failure(&self) -> Option<Code> {
        self.sent.iter().find_map(|(_, result)| (*result)?.err())
    }

    /// Returns whether the broker has confirmed the next event: the first that `take_confirmation`
    /// has not taken yet.
    pub(crate) fn has_confirmation(&self) -> bool {
        matches!(self.sent.get(self.settled), Some((_, Some(Ok(())))))
    }

    /// Returns whether the run's next event has this id and is confirmed. If so, the event counts
    /// as handed to the relay, and the one after it becomes the next.
    pub(crate) fn take_confirmation(&mut self, id: EventId) -> bool {
        let is_own = self.has_confirmation() && self.sent[self.settled].0 == id;
        self.settled += usize::from(is_own);
        is_own
    }

    /// Counts the events that were enqueued, and not handed to the relay as confirmed.
    pub(crate) fn count_unsettled(&self) -> usize {
        self.sent.len() - self.settled
    }
}
