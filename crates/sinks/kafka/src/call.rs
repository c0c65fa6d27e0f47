//! Sends the events of one `publish` call without transactions.
//!
//! Invariant: of one key at most one event or one run is under way, and nothing is sent behind one
//! that failed. Only the usual producer chooses partitions; the others repeat its last choice.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use postrider_core::{Outcome, Result};
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::{Instant, sleep, sleep_until};

use crate::connect::Producer;
use crate::error::is_batch_wide;
use crate::login::BatchMode;
use crate::reports::{DeliveryReport, ReportQueue};
use crate::run::{MIN_RUN, Run};
use crate::sink::{Call, FailedEvent, InFlightGuard, Kafka, QUEUE_POLL, REPORT_GRACE};

/// The loop checks its state at least this often.
const IDLE_WAIT: Duration = Duration::from_secs(60);

/// Sends a call's events, each key's in order up to the first that fails.
pub(crate) async fn send(sink: &Kafka, call: &Call<'_>) -> Vec<Outcome> {
    let mut state = CallState::new(sink, call);
    let mut failures = FuturesUnordered::new();
    loop {
        let is_full = state.send_ready().await;
        failures.extend(state.failed.drain(..).map(|failed| sink.handle_failure(call, failed)));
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

/// Ends with a run, and the first event that it may have confirmed.
type PendingRun<'a> = BoxFuture<'a, (usize, Run)>;

struct CallState<'a> {
    sink: &'a Kafka,
    call: &'a Call<'a>,
    /// The producer of the call's begin, or the one that replaced it.
    producer: Arc<Producer>,
    /// Those whose turn it is.
    ready: VecDeque<usize>,
    /// Behind each event the next one of its key.
    next_of_key: Vec<Option<usize>>,
    /// How many events behind each may follow it as a run.
    run_lengths: Vec<usize>,
    runs: FuturesUnordered<PendingRun<'a>>,
    /// Those under way outside runs.
    in_flight: Vec<Option<InFlightGuard>>,
    /// How many those are.
    in_flight_count: usize,
    /// Until when an answer is waited for, in the order of sending; of answered ones, too.
    deadlines: VecDeque<(Instant, usize)>,
    failed: Vec<FailedEvent>,
    outcomes: Vec<Outcome>,
    reports: Arc<ReportQueue>,
}

impl<'a> CallState<'a> {
    fn new(sink: &'a Kafka, call: &'a Call<'a>) -> Self {
        let count = call.records.len();
        let mut next_of_key = vec![None; count];
        let mut run_lengths = vec![0; count];
        let mut is_first = vec![true; count];
        let mut later = HashMap::with_capacity_and_hasher(count, ahash::RandomState::new());
        for (index, record) in call.records.iter().enumerate().rev() {
            next_of_key[index] = later.insert(record.event.key(), index);
            let Some(follower) = next_of_key[index] else { continue };
            is_first[follower] = false;
            if call.topics[index].as_ref().ok() == call.topics[follower].as_ref().ok() {
                run_lengths[index] = run_lengths[follower] + 1;
            }
        }
        let mut ready = VecDeque::with_capacity(later.len());
        let runs = FuturesUnordered::new();
        let mut open_runs = call.open_runs.lock();
        for first in (0..count).filter(|index| is_first[*index]) {
            let key = call.records[first].event.key();
            match if open_runs.is_empty() { None } else { open_runs.remove(key) } {
                Some(run) => runs.push(run.wait(sink).map(move |run| (first, run)).boxed()),
                None => ready.push_back(first),
            }
        }
        Self {
            sink,
            call,
            producer: Arc::clone(&call.producer),
            ready,
            next_of_key,
            run_lengths,
            runs,
            in_flight: call.records.iter().map(|_| None).collect(),
            in_flight_count: 0,
            deadlines: VecDeque::with_capacity(call.records.len()),
            failed: Vec::new(),
            outcomes: call.records.iter().map(|_| Outcome::HeldBack).collect(),
            reports: Arc::default(),
        }
    }

    /// Enqueues the events that are ready. Returns whether the client's queue is full.
    async fn send_ready(&mut self) -> bool {
        let mut now = Instant::now();
        while let Some(index) = self.ready.pop_front() {
            // The producer of the call's begin may have given up.
            if !self.producer.is_up() {
                match self.sink.ensure_producer(BatchMode::Full).await {
                    Ok(producer) => self.producer = producer,
                    Err(error) => {
                        self.settle(index, Err(error));
                        continue;
                    }
                }
                now = Instant::now();
            }
            let topic = match &self.call.topics[index] {
                Ok(topic) => topic,
                Err(error) => {
                    self.settle(index, Err(error.clone()));
                    continue;
                }
            };
            if let Some(error) = self.call.topic_errors.get(topic) {
                self.settle(index, Err(error.clone()));
                continue;
            }
            let mut ticket = self.reports.issue_ticket(index);
            ticket.is_urgent = self.next_of_key[index].is_some();
            let record = &self.call.records[index];
            let message = self.sink.encoder.encode(record);
            let outgoing = self.sink.build_record(record, topic, &message);
            match self.producer.send_for(outgoing, ticket) {
                Ok(()) => {
                    let in_flight =
                        InFlightGuard { producer: Arc::clone(&self.producer), is_reported: false };
                    self.in_flight[index] = Some(in_flight);
                    self.in_flight_count += 1;
                    self.deadlines.push_back((now + self.sink.timeout + REPORT_GRACE, index));
                }
                Err(Code::QueueFull) if Instant::now() < self.call.until => {
                    self.ready.push_front(index);
                    return true;
                }
                Err(code) => self.queue_failure(index, Arc::clone(&self.producer), code, None),
            }
        }
        false
    }

    fn queue_failure(
        &mut self,
        index: usize,
        producer: Arc<Producer>,
        code: Code,
        partition: Option<i32>,
    ) {
        self.failed.push(FailedEvent { index, producer, code, partition });
    }

    /// Returns the run that follows a confirmed event, if it is long enough and can be sent now.
    fn plan_run(&self, confirmed: &DeliveryReport) -> Option<PendingRun<'a>> {
        let length = self.run_lengths[confirmed.index];
        if length < MIN_RUN || !self.call.producer.is_apache_kafka() {
            return None;
        }
        let now = Some(Instant::now()).filter(|now| *now < self.call.until)?;
        let Self { sink, call, .. } = *self;
        let topic = call.topics[confirmed.index].as_ref().ok()?;
        let producer = sink.gapless.find_producer(topic, now.into_std())?;
        let indexes =
            Vec::from_iter(self.list_chain(self.next_of_key[confirmed.index]).take(length));
        let to = (&**topic, Some(confirmed.partition?));
        Some(Box::pin(
            async move { (indexes[0], Run::send(sink, call, producer, to, &indexes).await) },
        ))
    }

    /// Lists an event and the later ones of its key.
    fn list_chain(&self, first: Option<usize>) -> impl Iterator<Item = usize> {
        std::iter::successors(first, |index| self.next_of_key[*index])
    }

    /// Records a run's confirmations, and lets its key go on. A refusal blames no event yet.
    fn settle_run(&mut self, first: usize, mut run: Run) {
        let records = self.call.records;
        let mut next = Some(first);
        while let Some(index) = next.filter(|at| run.take_confirmation(records[*at].event.id())) {
            self.outcomes[index] = Outcome::Confirmed;
            next = self.next_of_key[index];
        }
        if run.is_open() || (next.is_none() && run.has_confirmation()) {
            if let Some(index) = next {
                self.queue_failure(
                    index,
                    Arc::clone(&run.guard.producer),
                    Code::MessageTimedOut,
                    None,
                );
            }
            self.call.open_runs.lock().insert(records[first].event.key().clone(), run);
            return;
        }
        if run.find_failure().is_some_and(is_batch_wide) {
            // The event to blame may be any of the rest, and would end the next producer too.
            for index in Vec::from_iter(self.list_chain(next).take(run.count_unsettled())) {
                self.run_lengths[index] = 0;
            }
        }
        self.ready.extend(next.filter(|_| Instant::now() < self.call.until));
    }

    /// Handles the answers for events that have not timed out already.
    fn handle_reports(&mut self) {
        for report @ DeliveryReport { index, result, partition } in self.reports.take_all() {
            let Some(mut in_flight) = self.in_flight[index].take() else { continue };
            self.in_flight_count -= 1;
            in_flight.is_reported = true;
            if let Err(code) = result {
                self.queue_failure(index, Arc::clone(&in_flight.producer), code, partition);
            } else if let Some(run) = self.plan_run(&report) {
                self.outcomes[index] = Outcome::Confirmed;
                self.runs.push(run);
            } else {
                self.settle(index, Ok(()));
            }
        }
    }

    /// Records an event's outcome, which lets the next event of its key follow.
    fn settle(&mut self, index: usize, result: Result<()>) {
        self.outcomes[index] = match result {
            Ok(()) => {
                let may_send = || Instant::now() < self.call.until;
                self.ready.extend(self.next_of_key[index].filter(|_| may_send()));
                Outcome::Confirmed
            }
            Err(error) => Outcome::Failed(error),
        };
    }

    /// Returns when the next answer becomes overdue.
    fn next_deadline(&mut self) -> Option<Instant> {
        while let Some((at, index)) = self.deadlines.front() {
            if self.in_flight[*index].is_some() {
                return Some(*at);
            }
            self.deadlines.pop_front();
        }
        None
    }

    /// Fails the events whose answers are overdue, and retires their producer.
    fn expire_overdue(&mut self, now: Instant) {
        self.handle_reports();
        while self.next_deadline().is_some_and(|at| at <= now) {
            let Some((_, index)) = self.deadlines.pop_front() else { return };
            let Some(in_flight) = self.in_flight[index].take() else { return };
            self.in_flight_count -= 1;
            self.queue_failure(index, Arc::clone(&in_flight.producer), Code::MessageTimedOut, None);
        }
    }
}

impl Drop for CallState<'_> {
    fn drop(&mut self) {
        // Only an event without an answer retires its producer.
        for DeliveryReport { index, .. } in self.reports.take_all() {
            if let Some(in_flight) = &mut self.in_flight[index] {
                in_flight.is_reported = true;
            }
        }
    }
}
