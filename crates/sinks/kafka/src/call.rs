//! Sends the events of one `publish` call without transactions.
//!
//! The sink has three idempotent producers. The *main* producer sends one event of a key at a time.
//! The *gapless* producer sends a key's backlog as a run (`run.rs`), without a round trip for each
//! event. The *single-record* producer resends an event whose batch the broker refused, to find
//! out whether this event was the cause.
//!
//! Invariant: a key has at most one event or one run in flight, and sends nothing after an event
//! that failed. Only the main producer chooses partitions; the other two use its last choice.
//!
//! Each key is in one of four states. Delivery reports move it from one to the next:
//!
//! ```text
//!   ┌───────── confirmed: the key's next event ─────────┐
//!   ▼                                                   │
//! ready ── main producer enqueues the event ──────▶ in flight ── error, or no report ──▶ failed
//!   ▲                                                   │ confirmed, and at least          ▲
//!   │                                                   ▼ `MIN_RUN` events follow          │
//!   └── all reported: the first unconfirmed event ── in a run ── reports are overdue ──────┘
//! ```
//!
//! A failed event ends its key's part in the call, unless the single-record producer resends it
//! and gets a confirmation. An overdue run stays open, and the key's next call starts by waiting
//! for it. A key that is ready after the call's sending time is held back.
//!
//! `docs/design/kafka-pipelining.md` shows how sequence numbers and the producer epoch keep a key's
//! order when a request is delayed or repeated.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use postrider_core::{Error, Outcome, Record, Result};
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::{Instant, sleep, sleep_until};

use crate::connect::Producer;
use crate::encode::{Encoded, RenderedTopic, TopicErrors, check_topic};
use crate::error::{
    add_evidence, client_limit_error, delivery_error, fatal_error, is_batch_wide, is_missing,
    is_size, too_large_error,
};
use crate::inspect;
use crate::login::BatchMode;
use crate::reports::{DeliveryReport, ReportQueue};
use crate::run::{MIN_RUN, OpenRuns, Run};
use crate::sink::{InFlightGuard, Kafka, QUEUE_POLL, REPORT_GRACE, estimate_bytes};

/// How long the loop of a call sleeps at most while the main producer has no event in flight.
const IDLE_WAIT: Duration = Duration::from_secs(60);

/// One `publish` call. An event is identified by its index in `records`.
pub(crate) struct Call<'a> {
    pub(crate) sink: &'a Kafka,
    /// The sink's usual producer (`BatchMode::Full`) at the start of the call. The topics were
    /// checked with it.
    pub(crate) producer: Arc<Producer>,
    pub(crate) records: &'a [Record],
    /// The topic of each record.
    pub(crate) topics: Vec<RenderedTopic>,
    pub(crate) encoded: Vec<Option<Encoded<'a>>>,
    pub(crate) topic_errors: TopicErrors,
    /// The end of the sending time. After it, no key starts its next event.
    pub(crate) until: Instant,
    pub(crate) open_runs: &'a OpenRuns,
}

/// An event that a producer did not get confirmed.
struct FailedEvent {
    index: usize,
    producer: Arc<Producer>,
    code: Code,
    /// The partition that the main producer chose for the event, if it chose one.
    partition: Option<i32>,
}

impl Call<'_> {
    pub(crate) fn encoded(&self, index: usize) -> &Encoded<'_> {
        self.encoded[index].as_ref().expect("every event with a usable topic was encoded")
    }

    /// Sends each key's events in order, up to the first that fails. Returns each event's outcome.
    pub(crate) async fn send(&self) -> Vec<Outcome> {
        let mut state = CallState::new(self);
        let mut failures = FuturesUnordered::new();
        let resolve = |event: FailedEvent| async { (event.index, self.resolve(event).await) };
        loop {
            // Once for each pass is enough: after a fatal error, the client refuses every record.
            state.producer.retire_if_fatal();
            let is_full = state.send_ready().await;
            failures.extend(state.failed.drain(..).map(resolve));
            if state.in_flight_count + state.ready.len() + state.runs.len() + failures.len() == 0 {
                return std::mem::take(&mut state.outcomes);
            }
            let deadline = state.next_deadline().unwrap_or_else(|| Instant::now() + IDLE_WAIT);
            tokio::select! {
                biased;
                Some((first, run)) = state.runs.next() => state.settle_run(first, run),
                () = state.reports.wait() => state.handle_reports(),
                Some((index, result)) = failures.next() => state.settle(index, result),
                () = sleep_until(deadline) => state.expire_overdue(Instant::now()),
                () = sleep(QUEUE_POLL), if is_full => {}
            }
        }
    }

    /// Decides the outcome of a failed event. If another record of its batch may have been the
    /// cause, it sends the event again in a request of its own.
    async fn resolve(&self, event: FailedEvent) -> Result<()> {
        let FailedEvent { index, producer, code, partition } = event;
        let sink = self.sink;
        let record = &self.records[index];
        let topic = self.topics[index].as_deref().map_err(Error::clone)?;
        if !is_batch_wide(code) {
            return Err(self.explain_failure(&producer, topic, code));
        }
        let producer = sink.ensure_producer(BatchMode::Single).await?;
        // This producer has no timeout, so it must get no event for a topic that it does not know.
        let mut topic_errors = sink.check_topics(&producer, &self.topics[index..=index]).await?;
        if let Some(error) = topic_errors.remove(topic) {
            return Err(error);
        }
        let run = Run::send(self, Arc::clone(&producer), (topic, partition), &[index]).await;
        if run.has_confirmation() {
            return Ok(());
        }
        let mut code = run.find_failure().or(run.enqueue_error).unwrap_or(Code::PurgeQueue);
        if run.is_open() {
            self.open_runs.lock().insert(record.event.key().clone(), run);
            code = Code::MessageTimedOut;
        }
        if !is_size(code) {
            return Err(self.explain_failure(&producer, topic, code));
        }
        let bytes = estimate_bytes(record, self.encoded(index));
        if let Some(limit) = sink.login.find_record_limit().filter(|limit| bytes > *limit) {
            return Err(client_limit_error(bytes, limit));
        }
        let _one_at_a_time = sink.size_limit_lock.lock().await;
        let limit = inspect::fetch_size_limit(&sink.login, topic).await;
        Err(add_evidence(too_large_error(topic, bytes, limit.as_deref()), code))
    }

    /// Converts the code with which `producer` failed an event into the event's error.
    fn explain_failure(&self, producer: &Producer, topic: &str, code: Code) -> Error {
        if is_missing(code) || code == Code::MessageTimedOut {
            // Make the next call check the topic with the main producer, whichever producer failed.
            self.producer.forget_topic(topic);
            producer.forget_topic(topic);
        }
        // Brokers enforce a quota by delaying responses, which the client does not report. So a
        // timeout on a healthy topic counts as a quota.
        let is_slow = code == Code::MessageTimedOut && self.producer.is_healthy_topic(topic);
        match producer.fatal_code() {
            None => delivery_error(code, topic, producer.health()).over_quota(is_slow),
            Some(code @ Code::ClusterAuthorizationFailed) => {
                delivery_error(code, topic, (false, None))
            }
            Some(_) => fatal_error(producer.fatal_reason().unwrap_or_default()),
        }
    }
}

/// Waits for a `Run`: several events of one key that are in flight together. Also returns the index
/// of the first event in this call that the run may confirm.
type PendingRun<'a> = BoxFuture<'a, (usize, Run)>;

/// The progress of a call's events. Events are named by their index in the call.
struct CallState<'a> {
    call: &'a Call<'a>,
    /// The sink's usual producer (`BatchMode::Full`). It is replaced if it stops taking events
    /// during the call.
    producer: Arc<Producer>,
    /// For each event, the next event of the same key.
    next_of_key: Vec<Option<usize>>,
    /// For each event, how many of its key's next events have the same topic, and so can be in
    /// flight together as a `Run`.
    run_lengths: Vec<usize>,
    /// The events that the main producer enqueues next: at most one of each key.
    ready: VecDeque<usize>,
    runs: FuturesUnordered<PendingRun<'a>>,
    /// For each event, a guard while the main producer has the event in flight.
    in_flight: Vec<Option<InFlightGuard>>,
    /// How many entries of `in_flight` hold a guard.
    in_flight_count: usize,
    /// When each event's delivery report is overdue, earliest first. `next_deadline` removes the
    /// entries of events that are no longer in flight.
    deadlines: VecDeque<(Instant, usize)>,
    /// The main producer's delivery reports for this call.
    reports: Arc<ReportQueue>,
    /// The failed events that were not yet passed to `Call::resolve`.
    failed: Vec<FailedEvent>,
    /// Each event's outcome, which is `HeldBack` until the event is settled.
    outcomes: Vec<Outcome>,
}

impl<'a> CallState<'a> {
    /// Makes each key's first event ready, unless an earlier call left a `Run` of that key's events
    /// in flight. The key then waits for that run first.
    fn new(call: &'a Call<'a>) -> Self {
        let count = call.records.len();
        let mut next_of_key = vec![None; count];
        let mut run_lengths = vec![0; count];
        let mut is_first = vec![true; count];
        let mut later = HashMap::with_capacity_and_hasher(count, ahash::RandomState::new());
        for (index, record) in call.records.iter().enumerate().rev() {
            next_of_key[index] = later.insert(record.event.key(), index);
            let Some(next) = next_of_key[index] else { continue };
            is_first[next] = false;
            if call.topics[index].as_ref().ok() == call.topics[next].as_ref().ok() {
                run_lengths[index] = run_lengths[next] + 1;
            }
        }
        let mut ready = VecDeque::with_capacity(later.len());
        let runs = FuturesUnordered::new();
        let mut open_runs = call.open_runs.lock();
        for first in (0..count).filter(|index| is_first[*index]) {
            let key = call.records[first].event.key();
            match if open_runs.is_empty() { None } else { open_runs.remove(key) } {
                Some(run) => runs.push(run.wait(call.sink).map(move |run| (first, run)).boxed()),
                None => ready.push_back(first),
            }
        }
        Self {
            call,
            producer: Arc::clone(&call.producer),
            next_of_key,
            run_lengths,
            ready,
            runs,
            in_flight: call.records.iter().map(|_| None).collect(),
            in_flight_count: 0,
            deadlines: VecDeque::with_capacity(count),
            reports: Arc::default(),
            failed: Vec::new(),
            outcomes: call.records.iter().map(|_| Outcome::HeldBack).collect(),
        }
    }

    /// Enqueues the events that are ready. Returns whether the client's queue is full.
    async fn send_ready(&mut self) -> bool {
        let Call { sink, records, topics, topic_errors, until, .. } = self.call;
        let max_wait = sink.timeout + REPORT_GRACE;
        let mut deadline = Instant::now() + max_wait;
        while let Some(index) = self.ready.pop_front() {
            if self.producer.is_retired() {
                match sink.ensure_producer(BatchMode::Full).await {
                    Ok(producer) => self.producer = producer,
                    Err(error) => {
                        self.settle(index, Err(error));
                        continue;
                    }
                }
                deadline = Instant::now() + max_wait;
            }
            let topic = match check_topic(&topics[index], topic_errors) {
                Ok(topic) => topic,
                Err(error) => {
                    self.settle(index, Err(error));
                    continue;
                }
            };
            let mut ticket = self.reports.issue_ticket(index);
            ticket.is_urgent = self.next_of_key[index].is_some();
            let outgoing = sink.build_record(&records[index], topic, self.call.encoded(index));
            let producer = Arc::clone(&self.producer);
            match producer.send_for(outgoing, ticket) {
                Ok(()) => {
                    self.in_flight[index] = Some(InFlightGuard { producer, is_reported: false });
                    self.in_flight_count += 1;
                    self.deadlines.push_back((deadline, index));
                }
                Err(Code::QueueFull) if Instant::now() < *until => {
                    self.ready.push_front(index);
                    return true;
                }
                Err(code) => {
                    self.failed.push(FailedEvent { index, producer, code, partition: None })
                }
            }
        }
        false
    }

    /// Handles the delivery reports that have arrived, except those of events that have timed out.
    fn handle_reports(&mut self) {
        for report @ DeliveryReport { index, result, partition } in self.reports.take_all() {
            let Some(mut guard) = self.in_flight[index].take() else { continue };
            self.in_flight_count -= 1;
            guard.is_reported = true;
            if let Err(code) = result {
                let producer = Arc::clone(&guard.producer);
                self.failed.push(FailedEvent { index, producer, code, partition });
            } else if let Some(run) = self.plan_run(&report) {
                self.outcomes[index] = Outcome::Confirmed;
                self.runs.push(run);
            } else {
                self.settle(index, Ok(()));
            }
        }
    }

    /// Records an event's outcome. A confirmation makes the next event of its key ready.
    fn settle(&mut self, index: usize, result: Result<()>) {
        if result.is_ok() {
            self.make_ready(self.next_of_key[index]);
        }
        self.outcomes[index] = result.map_or_else(Outcome::Failed, |()| Outcome::Confirmed);
    }

    /// Makes a key's next event ready, if there is one and the sending time is not over.
    fn make_ready(&mut self, next: Option<usize>) {
        if next.is_some() && Instant::now() < self.call.until {
            self.ready.extend(next);
        }
    }

    /// Returns a future that sends the next events of a confirmed event's key together, as a `Run`.
    /// Returns `None` if they are fewer than `MIN_RUN`, or cannot be sent that way now.
    fn plan_run(&self, confirmed: &DeliveryReport) -> Option<PendingRun<'a>> {
        let call = self.call;
        let length = self.run_lengths[confirmed.index];
        if length < MIN_RUN || !call.producer.is_apache_kafka() {
            return None;
        }
        let now = Some(Instant::now()).filter(|now| *now < call.until)?;
        let topic = call.topics[confirmed.index].as_ref().ok()?;
        let producer = call.sink.gapless.find_producer(topic, now.into_std())?;
        let indexes = self.list_chain(self.next_of_key[confirmed.index], length);
        let to = (&**topic, Some(confirmed.partition?));
        Some(Box::pin(async move { (indexes[0], Run::send(call, producer, to, &indexes).await) }))
    }

    /// Lists the event `first` and the later events of its key, at most `count` in all.
    fn list_chain(&self, first: Option<usize>, count: usize) -> Vec<usize> {
        std::iter::successors(first, |index| self.next_of_key[*index]).take(count).collect()
    }

    /// Records the confirmations of events that were sent together, starting at the event `first`.
    /// If all have their reports, the first unconfirmed event is sent again by itself, because
    /// another event may have caused its failure.
    fn settle_run(&mut self, first: usize, mut run: Run) {
        let records = self.call.records;
        let mut next = Some(first);
        while let Some(index) = next.filter(|at| run.take_confirmation(records[*at].event.id())) {
            self.outcomes[index] = Outcome::Confirmed;
            next = self.next_of_key[index];
        }
        // Keep the run for the key's next call if reports are still missing, or if it has confirmed
        // events that this call does not contain.
        if run.is_open() || (next.is_none() && run.has_confirmation()) {
            if let Some(index) = next {
                self.time_out(index, &run.guard);
            }
            self.call.open_runs.lock().insert(records[first].event.key().clone(), run);
            return;
        }
        if run.find_failure().is_some_and(is_batch_wide) {
            // Any of the run's unconfirmed events may be the cause, and would give the next
            // producer of runs a fatal error too. So send these events one at a time.
            for index in self.list_chain(next, run.count_unsettled()) {
                self.run_lengths[index] = 0;
            }
        }
        self.make_ready(next);
    }

    /// Returns when the next delivery report of the main producer becomes overdue.
    fn next_deadline(&mut self) -> Option<Instant> {
        while self.in_flight[self.deadlines.front()?.1].is_none() {
            self.deadlines.pop_front();
        }
        self.deadlines.front().map(|(deadline, _)| *deadline)
    }

    /// Fails the events whose delivery reports are overdue. Dropping their `InFlightGuard` stops
    /// their producer, so that it cannot send them later.
    fn expire_overdue(&mut self, now: Instant) {
        self.handle_reports();
        while self.next_deadline().is_some_and(|at| at <= now) {
            let Some((_, index)) = self.deadlines.pop_front() else { return };
            let Some(guard) = self.in_flight[index].take() else { return };
            self.in_flight_count -= 1;
            self.time_out(index, &guard);
        }
    }

    /// Fails an event for which the guard's producer has sent no delivery report in time.
    fn time_out(&mut self, index: usize, guard: &InFlightGuard) {
        let producer = Arc::clone(&guard.producer);
        let code = Code::MessageTimedOut;
        self.failed.push(FailedEvent { index, producer, code, partition: None });
    }
}

impl Drop for CallState<'_> {
    /// Notes the reports that have arrived, so that a cancelled call stops the producer only if an
    /// event still lacks its report.
    fn drop(&mut self) {
        for DeliveryReport { index, .. } in self.reports.take_all() {
            if let Some(guard) = &mut self.in_flight[index] {
                guard.is_reported = true;
            }
        }
    }
}
