//! Reports the events that `unroutable = "drop"` discards.
//!
//! # Metrics
//!
//! - `postrider_rabbitmq_unroutable_dropped_total`: events that no queue was bound for, and that
//!   `unroutable = "drop"` counted as delivered

use std::collections::HashSet;
use std::sync::Mutex;

use postrider_core::lock;

/// The most routes that are logged. A routing key with `{key}` would otherwise fill the log.
const MAX_LOGGED: usize = 100;

/// The exchanges and routing keys that were logged.
#[derive(Default)]
pub(crate) struct Discards(Mutex<HashSet<(String, String)>>);

impl Discards {
    /// Counts a discarded event, and logs it if it is the first of its route.
    pub(crate) fn record(&self, exchange: &str, routing_key: &str) {
        metrics::counter!("postrider_rabbitmq_unroutable_dropped_total").increment(1);
        let mut logged = lock(&self.0);
        if logged.len() < MAX_LOGGED && logged.insert((exchange.into(), routing_key.into())) {
            tracing::warn!(
                event = "event_discarded",
                exchange,
                routing_key,
                "no queue is bound for this routing key, so its events are dropped"
            );
        }
    }
}
