//! Leases that keep being lost are a fault, and a single outage is none.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use postrider_core::codes;
use tokio::time::sleep;

use crate::fixture::{Fixture, RunningRelay};
use crate::hooked::{Call, HeartbeatMode, HookedStore};

/// Starts a relay whose matching calls outlast a lease, while the returned switch is on.
fn start(fixture: &Fixture, is_slowed: fn(Call) -> bool) -> (RunningRelay, Arc<AtomicBool>) {
    let is_slow = Arc::new(AtomicBool::new(false));
    let switch = Arc::clone(&is_slow);
    let delay = Fixture::options("a").lease_ttl;
    let hook = Arc::new(move |call| {
        let is_delayed = is_slowed(call) && is_slow.load(Ordering::Relaxed);
        (if is_delayed { delay } else { Duration::ZERO }, None)
    });
    let store = HookedStore { inner: fixture.store.clone(), hook, heartbeats: HeartbeatMode::Bare };
    (fixture.start_on_store(store), switch)
}

fn has_fault(relay: &RunningRelay) -> bool {
    relay.status.list_side_faults().iter().any(|fault| fault.code == codes::RELAY_LEASES)
}

#[tokio::test(start_paused = true)]
async fn leases_that_keep_expiring_are_a_fault_until_they_hold_again() {
    let fixture = Fixture::new(4);
    let (relay, is_slow) = start(&fixture, |call| call == Call::Heartbeat);
    is_slow.store(true, Ordering::Relaxed);
    sleep(Duration::from_secs(20)).await;
    for _ in 0..30 {
        assert!(has_fault(&relay));
        sleep(Duration::from_secs(1)).await;
    }
    is_slow.store(false, Ordering::Relaxed);
    sleep(Duration::from_secs(25)).await;
    assert!(!has_fault(&relay));
}

#[tokio::test(start_paused = true)]
async fn an_outage_now_and_then_is_no_fault_of_the_leases() {
    let fixture = Fixture::new(8);
    let (relay, is_slow) = start(&fixture, |_| true);
    for second in 0..300 {
        is_slow.store((30..38).contains(&(second % 60)), Ordering::Relaxed);
        sleep(Duration::from_secs(1)).await;
        assert!(!has_fault(&relay), "after {second} s");
    }
}
