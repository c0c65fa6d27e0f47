//! The events that wait for their time.
//!
//! Invariant: an event that an open transaction has cancelled stays until that transaction ends,
//! and no later event of its key passes it.

use std::collections::{BTreeMap, HashMap, HashSet};

use postrider_core::{Event, EventId, Key, Timestamp};

/// Orders the waiting events: by due time, and then in the order of their appends.
type DueOrder = (Timestamp, u64);

#[derive(Default)]
pub(crate) struct LaterTable {
    last_number: u64,
    events: BTreeMap<DueOrder, Event>,
    by_id: HashMap<EventId, DueOrder>,
    /// The events that open transactions have cancelled.
    pub(crate) locked: HashSet<EventId>,
}

impl LaterTable {
    pub(crate) fn insert(&mut self, due: Timestamp, event: Event) {
        self.last_number += 1;
        self.by_id.insert(event.id(), (due, self.last_number));
        self.events.insert((due, self.last_number), event);
    }

    pub(crate) fn find(&self, id: EventId) -> Option<(Timestamp, &Event)> {
        self.by_id.get(&id).map(|order| (order.0, &self.events[order]))
    }

    pub(crate) fn list_by_key(&self, key: &Key) -> impl Iterator<Item = (EventId, Timestamp)> {
        let own = self.events.iter().filter(move |(_, event)| event.key() == key);
        own.map(|((due, _), event)| (event.id(), *due))
    }

    pub(crate) fn remove(&mut self, id: EventId) -> Option<Event> {
        self.locked.remove(&id);
        self.events.remove(&self.by_id.remove(&id)?)
    }

    pub(crate) fn take_due(&mut self, now: Timestamp, limit: usize) -> Vec<Event> {
        let mut held_keys = HashSet::new();
        let due = self.events.range(..=(now, u64::MAX)).map(|(_, event)| event);
        let free = due.filter(|event| {
            if self.locked.contains(&event.id()) {
                held_keys.insert(event.key().clone());
            }
            !held_keys.contains(event.key())
        });
        let ids: Vec<EventId> = free.take(limit).map(Event::id).collect();
        ids.into_iter().filter_map(|id| self.remove(id)).collect()
    }

    pub(crate) fn count(&self) -> u64 {
        self.events.len() as u64
    }

    pub(crate) fn next_due_at(&self) -> Option<Timestamp> {
        self.events.keys().next().map(|(due, _)| *due)
    }
}
