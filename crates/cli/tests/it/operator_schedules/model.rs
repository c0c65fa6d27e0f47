//! What each receiver must get, and must never get.
//!
//! Invariant: an event that a receiver need not get, and may get, is one that it was sent while a
//! roll-out added its sink. Every other event is either due or forbidden.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;

use crate::harness::Delivery;

/// The events of one path at the receiver, by their numbers.
#[derive(Default)]
pub(super) struct Expected {
    pub(super) due: BTreeSet<u64>,
    pub(super) optional: BTreeSet<u64>,
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) paths: BTreeMap<String, Expected>,
    /// How many deliveries and events there were whenever nothing was pending.
    settled: Vec<(usize, u64)>,
}

fn parse(delivery: &Delivery) -> (&str, String, u64) {
    let body: Json = serde_json::from_str(&delivery.body).expect("JSON");
    (&delivery.path[1..], body["k"].to_string(), body["n"].as_u64().expect("a number"))
}

impl Model {
    /// Notes that the checkpoints have passed all `events`, so that none may be sent again.
    pub(super) fn settle(&mut self, deliveries: usize, events: u64) {
        self.settled.push((deliveries, events));
    }

    /// Returns the due events that have not arrived.
    ///
    /// # Panics
    /// If an event has arrived that is forbidden, out of order, or repeated after it was settled.
    pub(super) fn list_missing(&self, deliveries: &[Delivery]) -> Vec<(&str, u64)> {
        let mut arrived = BTreeSet::new();
        let mut newest = BTreeMap::new();
        for (at, (path, key, n)) in deliveries.iter().map(parse).enumerate() {
            let is_allowed = |it: &Expected| it.due.contains(&n) || it.optional.contains(&n);
            assert!(self.paths.get(path).is_some_and(is_allowed), "{path} has got event {n}");
            if arrived.insert((path, n)) {
                let before = newest.insert((path, key), n);
                assert!(before < Some(n), "{path} has got event {n} after {before:?}");
            } else {
                let is_settled = self.settled.iter().any(|it| at >= it.0 && n <= it.1);
                assert!(!is_settled, "{path} has got event {n} again");
            }
        }
        let due = self.paths.iter().flat_map(|(path, it)| it.due.iter().map(|n| (&**path, *n)));
        due.filter(|event| !arrived.contains(event)).collect()
    }
}
