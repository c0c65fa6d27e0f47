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

use crate::connect::Link;
use crate::error::is_batch_wide;
use crate::reports::{Answer, Inbox};
use crate::login::BatchMode;
use crate::run::{MIN_RUN, Run};
use crate::sink::{Call, GRACE, InFlightGuard, Kafka, QUEUE_POLL, RefusedEvent};

/// The loop checks its state at least this often.
const IDLE_WAIT: Duration = Duration::from_secs(60);

/// Sends a call's events, each key's in order up to the first that fails.
pub(crate) async fn send(sink: &Kafka, call: &Call<'_>) -> Vec<Outcome> {
    let mut round = SendRound::new(sink, call);
    let mut refusals = FuturesUnordered::new();
    loop {
        let is_full = round.send_ready().await;
        refusals.extend(round.refused.drain(..).map(|refused| sink.handle_refusal(call, refused)));
        if round.sent + round.ready.len() + round.runs.len() + refusals.len() == 0 {
            return std::mem::take(&mut round.outcomes);
        }
        let due = round.next_deadline().unwrap_or_else(|| Instant::now() + IDLE_WAIT);
        tokio::select! {
            biased;
            Some((first, run)) = round.runs.next() => round.settle_run(first, run),
            () = round.inbox.wait() => round.handle_answers(),
            Some((place, judged)) = refusals.next() => round.settle(place, judged),
            () = sleep_until(due) => round.expire_overdue(Instant::now()),
            () = sleep(QUEUE_POLL), if is_full => {}
        }
    }
}

/// Ends with a run, and the first event that it may have confirmed.
type PendingRun<'a> = BoxFuture<'a, (usize, Run)>;

struct SendRound<'a> {
    sink: &'a Kafka,
    call: &'a Call<'a>,
    /// The producer of the call's begin, or the one that replaced it.
    link: Arc<Link>,
    /// Those whose turn it is.
    ready: VecDeque<usize>,
    /// Behind each event the next one of its key.
    next: Vec<Option<usize>>,
    /// How many events behind each may follow it as a run.
    run_lengths: Vec<usize>,
    runs: FuturesUnordered<PendingRun<'a>>,
    /// Those under way outside runs.
    waiting: Vec<Option<InFlightGuard>>,
    /// How many those are.
    sent: usize,
    /// Until when an answer is waited for, in the order of sending; of answered ones, too.
    due: VecDeque<(Instant, usize)>,
    refused: Vec<RefusedEvent>,
    outcomes: Vec<Outcome>,
    inbox: Arc<Inbox>,
}

impl<'a> SendRound<'a> {
    fn new(sink: &'a Kafka, call: &'a Call<'a>) -> Self {
        let count = call.records.len();
        let mut next = vec![None; count];
        let mut run_lengths = vec![0; count];
        let mut is_first = vec![true; count];
        let mut later = HashMap::with_capacity_and_hasher(count, ahash::RandomState::new());
        for (place, record) in call.records.iter().enumerate().rev() {
            next[place] = later.insert(record.event.key(), place);
            let Some(follower) = next[place] else { continue };
            is_first[follower] = false;
            if call.topics[place].as_ref().ok() == call.topics[follower].as_ref().ok() {
                run_lengths[place] = run_lengths[follower] + 1;
            }
        }
        let mut ready = VecDeque::with_capacity(later.len());
        let runs = FuturesUnordered::new();
        let mut open_runs = call.open_runs.lock();
        for first in (0..count).filter(|place| is_first[*place]) {
            let key = call.records[first].event.key();
            match if open_runs.is_empty() { None } else { open_runs.remove(key) } {
                Some(run) => runs.push(run.wait(sink).map(move |run| (first, run)).boxed()),
                None => ready.push_back(first),
            }
        }
        Self {
            sink,
            call,
            link: Arc::clone(&call.link),
            ready,
            next,
            run_lengths,
            runs,
            waiting: call.records.iter().map(|_| None).collect(),
            sent: 0,
            due: VecDeque::with_capacity(call.records.len()),
            refused: Vec::new(),
            outcomes: call.records.iter().map(|_| Outcome::HeldBack).collect(),
            inbox: Arc::default(),
        }
    }

    /// Enqueues the events that are ready. Returns whether the client's queue is full.
    async fn send_ready(&mut self) -> bool {
        let mut now = Instant::now();
        while let Some(place) = self.ready.pop_front() {
            // The producer of the call's begin may have given up.
            if !self.link.is_up() {
                match self.sink.ensure_link(BatchMode::Full).await {
                    Ok(link) => self.link = link,
                    Err(error) => {
                        self.settle(place, Err(error));
                        continue;
                    }
                }
                now = Instant::now();
            }
            let topic = match &self.call.topics[place] {
                Ok(topic) => topic,
                Err(error) => {
                    self.settle(place, Err(error.clone()));
                    continue;
                }
            };
            if let Some(error) = self.call.topic_errors.get(topic) {
                self.settle(place, Err(error.clone()));
                continue;
            }
            let mut ticket = self.inbox.issue_ticket(place);
            ticket.is_urgent = self.next[place].is_some();
            let record = &self.call.records[place];
            let message = self.sink.encoder.encode(record);
            let outgoing = self.sink.build_record(record, topic, &message);
            match self.link.send_for(outgoing, ticket) {
                Ok(()) => {
                    let waiting = InFlightGuard { link: Arc::clone(&self.link), answered: false };
                    self.waiting[place] = Some(waiting);
                    self.sent += 1;
                    self.due.push_back((now + self.sink.timeout + GRACE, place));
                }
                Err(Code::QueueFull) if Instant::now() < self.call.until => {
                    self.ready.push_front(place);
                    return true;
                }
                Err(code) => self.refuse(place, Arc::clone(&self.link), code, None),
            }
        }
        false
    }

    fn refuse(&mut self, place: usize, link: Arc<Link>, code: Code, partition: Option<i32>) {
        self.refused.push(RefusedEvent { place, link, code, partition });
    }

    /// Returns the run that follows a confirmed event, if it is long enough and can be sent now.
    fn plan_run(&self, confirmed: &Answer) -> Option<PendingRun<'a>> {
        let length = self.run_lengths[confirmed.place];
        if length < MIN_RUN || !self.call.link.is_apache_kafka() {
            return None;
        }
        let now = Some(Instant::now()).filter(|now| *now < self.call.until)?;
        let Self { sink, call, .. } = *self;
        let topic = call.topics[confirmed.place].as_ref().ok()?;
        let link = sink.gapless.find_link(topic, now.into_std())?;
        let places = Vec::from_iter(self.list_chain(self.next[confirmed.place]).take(length));
        let to = (&**topic, Some(confirmed.partition?));
        Some(Box::pin(async move { (places[0], Run::send(sink, call, link, to, &places).await) }))
    }

    /// Lists an event and the later ones of its key.
    fn list_chain(&self, first: Option<usize>) -> impl Iterator<Item = usize> {
        std::iter::successors(first, |place| self.next[*place])
    }

    /// Records a run's confirmations, and lets its key go on. A refusal blames no event yet.
    fn settle_run(&mut self, first: usize, mut run: Run) {
        let records = self.call.records;
        let mut next = Some(first);
        while let Some(place) = next.filter(|at| run.take_confirmation(records[*at].event.id())) {
            self.outcomes[place] = Outcome::Confirmed;
            next = self.next[place];
        }
        if run.is_open() || (next.is_none() && run.has_confirmation()) {
            if let Some(place) = next {
                self.refuse(place, Arc::clone(&run.guard.link), Code::MessageTimedOut, None);
            }
            self.call.open_runs.lock().insert(records[first].event.key().clone(), run);
            return;
        }
        if run.find_failure().is_some_and(is_batch_wide) {
            // The event to blame may be any of the rest, and would end the next producer too.
            for place in Vec::from_iter(self.list_chain(next).take(run.count_unreported())) {
                self.run_lengths[place] = 0;
            }
        }
        self.ready.extend(next.filter(|_| Instant::now() < self.call.until));
    }

    /// Handles the answers for events that have not timed out already.
    fn handle_answers(&mut self) {
        for answer @ Answer { place, result, partition } in self.inbox.take_answers() {
            let Some(mut waiting) = self.waiting[place].take() else { continue };
            self.sent -= 1;
            waiting.answered = true;
            if let Err(code) = result {
                self.refuse(place, Arc::clone(&waiting.link), code, partition);
            } else if let Some(run) = self.plan_run(&answer) {
                self.outcomes[place] = Outcome::Confirmed;
                self.runs.push(run);
            } else {
                self.settle(place, Ok(()));
            }
        }
    }

    /// Records an event's outcome, which lets the next event of its key follow.
    fn settle(&mut self, place: usize, judged: Result<()>) {
        self.outcomes[place] = match judged {
            Ok(()) => {
                let may_send = || Instant::now() < self.call.until;
                self.ready.extend(self.next[place].filter(|_| may_send()));
                Outcome::Confirmed
            }
            Err(error) => Outcome::Failed(error),
        };
    }

    /// Returns when the next answer becomes overdue.
    fn next_deadline(&mut self) -> Option<Instant> {
        while let Some((at, place)) = self.due.front() {
            if self.waiting[*place].is_some() {
                return Some(*at);
            }
            self.due.pop_front();
        }
        None
    }

    /// Fails the events whose answers are overdue, and retires their producer.
    fn expire_overdue(&mut self, now: Instant) {
        self.handle_answers();
        while self.next_deadline().is_some_and(|at| at <= now) {
            let Some((_, place)) = self.due.pop_front() else { return };
            let Some(waiting) = self.waiting[place].take() else { return };
            self.sent -= 1;
            self.refuse(place, Arc::clone(&waiting.link), Code::MessageTimedOut, None);
        }
    }
}

impl Drop for SendRound<'_> {
    fn drop(&mut self) {
        // Only an event without an answer retires its producer.
        for Answer { place, .. } in self.inbox.take_answers() {
            if let Some(waiting) = &mut self.waiting[place] {
                waiting.answered = true;
            }
        }
    }
}
