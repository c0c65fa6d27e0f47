//! The warning about relays that keep taking each other's transactional id.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use tracing::instrument::WithSubscriber;
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

use crate::{Lease, broker, config, deliver_as, one, sink};

/// Counts the warnings about being fenced.
struct Warnings(Arc<AtomicUsize>);

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let text = format!("{event:?}");
        if text.contains("kafka_fenced_repeatedly") && text.contains("a copy of this database") {
            self.0.fetch_add(1, SeqCst);
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Lets two relays with one identity send in turn, and returns the number of each one's warnings.
/// From the second round on, each relay finds itself fenced.
async fn take_turns(rounds: u64) -> [usize; 2] {
    let broker = broker().await;
    let relays = ["a", "b"].map(|key| {
        let count = Arc::<AtomicUsize>::default();
        (key, sink(&config(&broker)), Dispatch::new(Warnings(Arc::clone(&count))), count)
    });
    let lease = Lease::default();
    for round in 0..rounds {
        for (key, sink, log, _) in &relays {
            deliver_as(sink, Some(&lease), &[one(key, round)]).with_subscriber(log.clone()).await;
        }
    }
    relays.map(|(.., count)| count.load(SeqCst))
}

#[tokio::test(flavor = "multi_thread")]
async fn relays_that_keep_fencing_each_other_warn_once() {
    assert_eq!(take_turns(8).await, [1, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_that_is_handed_over_and_back_causes_no_warning() {
    assert_eq!(take_turns(3).await, [0, 0]);
}
