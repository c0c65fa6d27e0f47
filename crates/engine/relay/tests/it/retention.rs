//! Whether retention keeps up with the writers, and says so if it does not.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::{HeldLease, Pruned, RelayStore, Result, Retention, RetentionPolicy, codes};
use postrider_relay::Retain;
use postrider_store_memory::MemoryStore;
use tokio::time::sleep;

use crate::fixture::{Fixture, RunningRelay};

const MINUTE: Duration = Duration::from_secs(60);
const KEEP: Duration = Duration::from_secs(600);

/// A store whose batches take this long.
struct SlowRetention(MemoryStore, Duration);

#[async_trait::async_trait]
impl Retention for SlowRetention {
    async fn prune(&self, lease: Option<&HeldLease>, policy: &RetentionPolicy) -> Result<Pruned> {
        sleep(self.1).await;
        self.0.prune(lease, policy).await
    }
}

/// Starts a relay on 1,000 delivered events, which have expired `overdue` ago.
async fn start_pruning(overdue: Duration, batch: u32, took: Duration) -> (Fixture, RunningRelay) {
    let fixture = Fixture::new(1);
    fixture.append_dealt(1_000, 10);
    let relay = fixture.start_relay("a");
    fixture.wait_for_delivered(1_000).await;
    relay.stop().await;
    sleep(KEEP + overdue).await;
    let mut options = Fixture::options("b");
    let policy = RetentionPolicy { keep: KEEP, batch, dry_run: false };
    options.retention = Some(Retain { every: Duration::from_secs(1), policy });
    let mut store = RelayStore::from(Arc::new(fixture.store.clone()));
    store.retention = Arc::new(SlowRetention(fixture.store.clone(), took));
    let relay = fixture.start_on(fixture.source(), store, options, Fixture::sink_options());
    (fixture, relay)
}

async fn count_expired(fixture: &Fixture) -> u64 {
    let policy = RetentionPolicy { keep: KEEP, batch: u32::MAX, dry_run: true };
    fixture.store.prune(None, &policy).await.expect("counted").events
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_deleted_in_twice_the_time_of_its_batches() {
    let (fixture, relay) = start_pruning(MINUTE, 100, Duration::from_secs(1)).await;
    sleep(Duration::from_secs(15)).await;
    assert!(count_expired(&fixture).await > 0, "the writers get half of the time");
    sleep(Duration::from_secs(7)).await;
    assert_eq!(count_expired(&fixture).await, 0);
    relay.stop().await;
}

fn is_behind(relay: &RunningRelay) -> bool {
    relay.status.list_side_faults().iter().any(|fault| fault.code == codes::RETENTION_BEHIND)
}

#[tokio::test(start_paused = true)]
async fn events_far_past_their_retention_are_a_problem_until_they_are_deleted() {
    for (overdue, is_problem) in [(30 * MINUTE, false), (90 * MINUTE, true)] {
        let (fixture, relay) = start_pruning(overdue, 1, Duration::from_millis(50)).await;
        sleep(MINUTE).await;
        assert!(count_expired(&fixture).await > 0);
        assert_eq!(is_behind(&relay), is_problem);
        assert!(relay.status.snapshot().ready);
        sleep(MINUTE).await;
        assert!(!is_behind(&relay));
        relay.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn pruning_that_has_not_caught_up_for_an_hour_is_a_problem() {
    let (_fixture, relay) = start_pruning(MINUTE, 1, Duration::from_secs(5)).await;
    sleep(59 * MINUTE).await;
    assert!(!is_behind(&relay));
    sleep(2 * MINUTE).await;
    assert!(is_behind(&relay));
    relay.stop().await;
}
