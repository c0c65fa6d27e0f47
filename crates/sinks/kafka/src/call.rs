//! Sends the events of one `publish` call without transactions.
//!
//! What lives here: one loop that hands them to the client, whose turn it is, and whose time is
//! over. What does not: what a refusal means (`sink.rs`), and transactions (`transact.rs`).
//! Invariant: of one key at most one event or one run is under way, and nothing is sent behind one
//! that failed. So a key may change its producer between any two of them.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use postrider_core::{Outcome, Result};
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::{Instant, sleep, sleep_until};

use crate::connect::Link;
use crate::encode::list_topics;
use crate::error::is_batch_wide;
use crate::inbox::{Inbox, SendResult};
use crate::login::BatchMode;
use crate::run::{MIN_RUN, Run};
use crate::sink::{Call, GRACE, InFlightGuard, Kafka, QUEUE_POLL, RefusedEvent};

/// The loop checks its state at least this often.
const IDLE_WAIT: Duration = Duration::from_secs(60);

/// Sends a call's events, each key's in order up to the first that fails.
pub(crate) async fn send(sink: &Kafka, call: &Call<'_>) -> Vec<Outcome> {
    let mut round = SendRound::new(sink, call);
    let mut refusals = FuturesUnordered::new();
    let mut runs = FuturesUnordered::new();
    loop {
        let is_full = round.send_ready().await;
        refusals.extend(round.refused.drain(..).map(|refused| sink.handle_refusal(call, refused)));
        runs.extend(round.runs.drain(..).map(|run| run.send(sink, call)));
        if round.sent == 0 && round.ready.is_empty() && refusals.is_empty() && runs.is_empty() {
            return std::mem::take(&mut round.outcomes);
        }
        let due = round.next_deadline().unwrap_or_else(|| Instant::now() + IDLE_WAIT);
        tokio::select! {
            biased;
            Some(run) = runs.next() => round.settle_run(run),
            () = round.inbox.wait() => round.handle_answers(),
            Some((place, judged)) = refusals.next() => round.settle(place, judged),
            () = sleep_until(due) => round.expire_overdue(Instant::now()),
            () = sleep(QUEUE_POLL), if is_full => {}
        }
    }
}

/// Returns the lingering producer if it is ready for all topics of a call.
fn find_lingering_link(sink: &Kafka, call: &Call<'_>) -> Option<Arc<Link>> {
    let topics = list_topics(&call.topics).into_iter();
    let mut usable = topics.filter(|topic| !call.topic_errors.contains_key(*topic));
    usable.try_fold(None, |_, topic| sink.lingering.find_link(topic).map(Some))?
}

struct SendRound<'a> {
    sink: &'a Kafka,
    call: &'a Call<'a>,
    /// The producer of the call's begin, or the one that replaced it.
    link: Arc<Link>,
    /// Those whose turn it is.
    ready: VecDeque<usize>,
    /// Behind each event the next one of its key.
    next: Vec<Option<usize>>,
    /// The length of the run that each event may begin; 0 if it must go by itself.
    run_lengths: Vec<usize>,
    /// Runs that are ready to be sent.
    runs: Vec<Run>,
    keys: usize,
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
        let mut run_lengths = vec![1; count];
        let mut is_first = vec![true; count];
        let mut later = HashMap::with_capacity_and_hasher(count, ahash::RandomState::new());
        for (place, record) in call.records.iter().enumerate().rev() {
            next[place] = later.insert(record.event.key(), place);
            let Some(follower) = next[place] else { continue };
            is_first[follower] = false;
            if call.topics[place].as_ref().ok() == call.topics[follower].as_ref().ok() {
                run_lengths[place] += run_lengths[follower];
            }
        }
        let ready = VecDeque::from_iter((0..count).filter(|place| is_first[*place]));
        // An event that keeps failing comes first in each call. It must not end the producer that
        // all runs share.
        ready.iter().for_each(|place| run_lengths[*place] = 0);
        let keys = ready.len();
        let now = Instant::now();
        let has_backlog = sink.load.add_keys(keys, now);
        let has_busy_key = next.iter().flatten().any(|second| next[*second].is_some());
        let is_fast = !has_busy_key && sink.load.add_to_rate(keys, now);
        let lingering = if has_backlog || is_fast { find_lingering_link(sink, call) } else { None };
        Self {
            sink,
            call,
            link: lingering.unwrap_or_else(|| Arc::clone(&call.link)),
            ready,
            next,
            run_lengths,
            runs: Vec::new(),
            keys,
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
            if let Some(run) = self.plan_run(place, topic) {
                self.runs.push(run);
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
                Err(code) => {
                    let link = Arc::clone(&self.link);
                    self.refused.push(RefusedEvent { place, link, code });
                }
            }
        }
        false
    }

    /// Returns the run that begins with an event, if it is long enough and its producer is ready.
    fn plan_run(&self, first: usize, topic: &Arc<str>) -> Option<Run> {
        let length = self.run_lengths[first];
        if length < MIN_RUN {
            return None;
        }
        let link = self.sink.gapless.find_link(topic)?;
        let chain = std::iter::successors(Some(first), |place| self.next[*place]);
        let places = chain.take(length).collect();
        Some(Run { link, topic: Arc::clone(topic), places, confirmed: 0, failure: None })
    }

    /// Records a run's confirmations, and lets its key go on. A refusal blames no event yet.
    fn settle_run(&mut self, run: Run) {
        let (confirmed, rest) = run.places.split_at(run.confirmed);
        confirmed.iter().for_each(|place| self.outcomes[*place] = Outcome::Confirmed);
        let next = match (rest.first(), run.failure) {
            (None, _) => confirmed.last().and_then(|last| self.next[*last]),
            (Some(&place), Some(code @ Code::MessageTimedOut)) => {
                return self.refused.push(RefusedEvent { place, link: run.link, code });
            }
            (Some(&place), failure) => {
                // The event to blame may be any of the rest, and would end the next producer too.
                let suspects = if failure.is_some_and(is_batch_wide) { rest } else { &rest[..1] };
                suspects.iter().for_each(|place| self.run_lengths[*place] = 0);
                Some(place)
            }
        };
        self.ready.extend(next.filter(|_| Instant::now() < self.call.until));
    }

    fn handle_answers(&mut self) {
        for (place, answer) in self.inbox.take_results() {
            self.handle_answer(place, answer);
        }
    }

    /// Handles the answer for an event, unless that event has already timed out.
    fn handle_answer(&mut self, place: usize, answer: SendResult) {
        let Some(mut waiting) = self.waiting[place].take() else { return };
        self.sent -= 1;
        waiting.answered = true;
        match answer {
            Ok(()) => self.settle(place, Ok(())),
            Err(code) => {
                let link = Arc::clone(&waiting.link);
                self.refused.push(RefusedEvent { place, link, code });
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
            let link = Arc::clone(&waiting.link);
            self.refused.push(RefusedEvent { place, link, code: Code::MessageTimedOut });
        }
    }
}

impl Drop for SendRound<'_> {
    fn drop(&mut self) {
        // Only an event without an answer retires its producer.
        for (place, _) in self.inbox.take_results() {
            if let Some(waiting) = &mut self.waiting[place] {
                waiting.answered = true;
            }
        }
        self.sink.load.remove_keys(self.keys);
    }
}
