//! What a store promises of the sending time that a consumer's relays share.
//!
//! Invariant: no two reservations get the same time, and idle time is not saved up.

use std::time::Duration;

use postrider_core::{Checkpoints, Leases};

use super::{
    PAST_SHORT_TTL, SHORT_TTL, StoreHarness, TTL, acquire_lease, advance, append, partition,
    read_all,
};
use crate::samples::{consumer, event};

/// So long that the time which a test takes does not count.
const HOUR: Duration = Duration::from_secs(3_600);

/// Reserves one hour, and returns how many are reserved.
async fn reserve_hour(store: &impl Leases, name: &str, max_hours: u32) -> u64 {
    let ahead = store.reserve_rate(&consumer(name), HOUR, HOUR * max_hours).await;
    (ahead.expect("reserved").expect("the store keeps rates") + HOUR / 2).as_secs() / 3_600
}

/// Concurrent reservations follow each other, up to the bound. Each consumer has its own.
pub async fn reservations_follow_each_other_up_to_their_bound<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    let reserve = || reserve_hour(&*store, "sink", 10);
    let mut hours: [u64; 3] = tokio::join!(reserve(), reserve(), reserve()).into();
    hours.sort_unstable();
    assert_eq!(hours, [1, 2, 3]);
    assert_eq!(reserve_hour(&*store, "other", 10).await, 1);
    assert_eq!(reserve_hour(&*store, "sink", 1).await, 2);
}

/// After a pause a reservation starts now, and so it does after the consumer was removed.
pub async fn an_idle_or_removed_consumer_starts_afresh<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    let sink = consumer("sink");
    for cost in [SHORT_TTL, HOUR] {
        assert_eq!(store.reserve_rate(&sink, cost, HOUR).await.expect("reserved"), Some(cost));
        harness.advance_time(PAST_SHORT_TTL).await;
    }
    append(&harness, &[event("a", 1)]).await;
    let records = read_all(&*store, &partition(0, 1)).await;
    let lease = acquire_lease(&harness, &partition(0, 1), "one", TTL).await;
    advance(&harness, &lease, &sink, &records[0].position, 1).await;
    store.release(&lease).await.expect("released");
    assert!(store.remove_consumer(&sink, None).await.expect("removed"));
    assert_eq!(reserve_hour(&*store, "sink", 10).await, 1);
}
