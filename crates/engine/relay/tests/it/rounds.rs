//! A sink's partitions write their checkpoints together.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use postrider_conformance::samples::event;
use postrider_core::{Checkpoints, Error};
use tokio::time::sleep;

use crate::fixture::{Fixture, RunningRelay};
use crate::hooked::{Call, HeartbeatMode, HookedStore};

/// Starts a relay whose writes of checkpoints are numbered, and fail if `is_failing` says so.
fn start_relay(fixture: &Fixture, is_failing: fn(u32) -> bool) -> (RunningRelay, Arc<AtomicU32>) {
    let writes = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&writes);
    let hook = move |call| {
        let is_write = call == Call::Other("advance");
        let has_failed = is_write && is_failing(counter.fetch_add(1, Ordering::Relaxed));
        (Duration::ZERO, has_failed.then(|| Error::transient("the database is busy")))
    };
    let heartbeats = HeartbeatMode::WithNews;
    let store = HookedStore { inner: fixture.store.clone(), hook: Arc::new(hook), heartbeats };
    (fixture.start_on_store(store), writes)
}

#[tokio::test(start_paused = true)]
async fn eight_partitions_share_a_write_and_no_event_waits_for_more_than_an_interval() {
    let fixture = Fixture::new(8);
    let (relay, writes) = start_relay(&fixture, |_| false);
    sleep(Duration::from_secs(1)).await;
    writes.store(0, Ordering::Relaxed);
    for n in 0..1_000 {
        fixture.append(&[event(&format!("k{}", n % 40), n)]);
        sleep(Duration::from_millis(10)).await;
        // One interval has ten events, and the next one may be on its way.
        assert!(fixture.pending().await <= 11, "after event {n}");
    }
    let writes = writes.load(Ordering::Relaxed);
    assert!(writes <= 110, "{writes} writes in 100 intervals");
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_checkpoints_of_a_failed_write_are_written_again_and_counted_once() {
    let fixture = Fixture::new(8);
    let (relay, _) = start_relay(&fixture, |number| number % 3 == 0);
    for n in 0..300 {
        fixture.append(&[event(&format!("k{}", n % 40), n)]);
        sleep(Duration::from_millis(10)).await;
    }
    sleep(Duration::from_secs(5)).await;
    let progress = fixture.store.progress().await.expect("readable");
    assert_eq!(progress.iter().map(|one| one.checkpoint.published).sum::<u64>(), 300);
    assert_eq!(fixture.pending().await, 0);
    fixture.assert_all_in_order(300, 40);
    relay.stop().await;
}
