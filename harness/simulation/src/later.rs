//! What a scenario expects of its events for later.
//!
//! Invariant: their expected order comes from their times, not from what the store did.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use postrider_core::{Event, LaterEvents, Timestamp};
use rand::RngExt;
use rand::seq::IteratorRandom;

use crate::simulation::Simulation;

#[derive(Default)]
pub(crate) struct Schedule {
    times: BTreeSet<Timestamp>,
    /// Committed, and neither cancelled nor in the outbox.
    pub(crate) waiting: BTreeMap<Timestamp, Event>,
}

impl Schedule {
    /// Returns a time within five seconds that no other event has.
    pub(crate) fn choose_time(&mut self, simulation: &mut Simulation) -> Timestamp {
        loop {
            let delay = Duration::from_millis(simulation.rng.random_range(0..5_000));
            let time = simulation.clock.now().plus(delay);
            if self.times.insert(time) {
                return time;
            }
        }
    }

    /// Returns the events that have entered the outbox since the last call.
    pub(crate) async fn take_moved(&mut self, simulation: &Simulation) -> Vec<Event> {
        let mut moved = Vec::new();
        for (time, event) in self.waiting.clone() {
            if simulation.store.find_later(event.id()).await.is_ok_and(|found| found.is_none()) {
                moved.extend(self.waiting.remove(&time));
            }
        }
        moved
    }

    /// Cancels an event, in a transaction that may roll back.
    pub(crate) fn cancel_one(&mut self, simulation: &mut Simulation) {
        let Some((&time, event)) = self.waiting.iter().choose(&mut simulation.rng) else { return };
        let mut tx = simulation.store.begin();
        if tx.cancel(event.id()) && simulation.rng.random() {
            tx.commit().expect("the memory store commits");
            self.waiting.remove(&time);
        }
    }
}
