//! What the reader of the feed has got, and what has happened to it.
//!
//! Invariant: a crash allows a duplicate of each event in its page, and of no other.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use postrider_conformance::sink::ReceivedMessage;
use postrider_core::EventId;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::deliveries::{Deliveries, Delivery, DeliveryPosition};
use crate::fixture::CommittedEvent;
use crate::schedule::{Schedule, create_rng};

/// The share of pages in which the client crashes before it saves the cursor.
const CRASH_RATE: f64 = 0.02;
const MAX_FINDINGS: usize = 3;

#[derive(Default)]
pub(super) struct Log {
    pub(super) arrived: Deliveries,
    pub(super) findings: Vec<String>,
    /// Committed events that have not arrived yet, once the writers have ended.
    pub(super) awaited: HashSet<EventId>,
    /// Each event once for each status 410 that followed it.
    pub(super) read_before_gone: Vec<EventId>,
    pub(super) read_during_faults: Option<usize>,
    pub(super) crashes: usize,
    pub(super) gone: usize,
    seen: HashSet<EventId>,
    /// Decides on crashes, until all is healed.
    rng: Option<StdRng>,
}

#[derive(Clone)]
pub(super) struct SharedLog(Arc<Mutex<Log>>);

impl SharedLog {
    pub(super) fn new(schedule: &Schedule) -> Self {
        let rng = Some(create_rng(schedule.seed, schedule.index, "crashes"));
        Self(Arc::new(Mutex::new(Log { rng, ..Log::default() })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Log> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Log {
    pub(super) fn record(&mut self, messages: impl IntoIterator<Item = ReceivedMessage>) {
        for message in messages {
            self.seen.insert(message.id);
            self.awaited.remove(&message.id);
            let place = DeliveryPosition::Stored { at: self.arrived.deliveries.len() as u64 };
            self.arrived.deliveries.push(Delivery { message, place });
        }
    }

    /// Records a page, and returns whether the reader crashes before it saves the cursor.
    pub(super) fn record_and_draw_crash(&mut self, page: Vec<ReceivedMessage>) -> bool {
        let is_crash = self.rng.as_mut().is_some_and(|rng| rng.random_bool(CRASH_RATE));
        if is_crash {
            self.crashes += 1;
            self.arrived.withheld.extend(page.iter().map(|message| message.id));
        }
        self.record(page);
        is_crash
    }

    pub(super) fn record_gone(&mut self) {
        self.gone += 1;
        self.read_before_gone.extend(&self.seen);
    }

    pub(super) fn record_finding(&mut self, error: &anyhow::Error) {
        if self.findings.len() < MAX_FINDINGS {
            self.findings.push(format!("the reader failed: {error:#}"));
        }
    }

    pub(super) fn heal(&mut self) {
        self.rng = None;
        self.read_during_faults = Some(self.seen.len());
    }

    /// Awaits the events that have not arrived yet, and returns whether there is none.
    pub(super) fn await_events(&mut self, committed: &[CommittedEvent]) -> bool {
        let ids = committed.iter().map(|event| event.message.id);
        self.awaited = ids.filter(|id| !self.seen.contains(id)).collect();
        self.awaited.is_empty()
    }
}
