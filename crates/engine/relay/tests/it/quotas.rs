//! A receiver that allows only so many calls a second.
//!
//! Invariant: times are those of a virtual clock, so that they are exact.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_core::{
    Capabilities, Chain, Checkpoints, Error, ErrorKind, Outcome, Publish, Record, Sink,
};
use postrider_relay::Relay;
use tokio::time::{Instant, sleep};

use crate::fixture::{Fixture, RunningRelay, start};

const QUOTA: f64 = 50.0;
const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
enum Limit {
    /// Unused calls are saved up, to at most this many.
    Bucket(f64),
    /// The count starts again every second.
    Window,
    /// Calls are unlimited, but events of keys that end with this digit are always refused.
    Keys(char),
}

#[derive(Debug, Default, Clone, Copy)]
struct Counts {
    events: u32,
    accepted: u32,
    refused: u32,
}

struct Receiver {
    limit: Limit,
    batch: usize,
    retry_after: Option<Duration>,
    /// The calls that are left, and when that was.
    left: Mutex<(f64, Instant)>,
    counts: Mutex<Counts>,
}

impl Receiver {
    fn accepts(&self, first: &Record) -> bool {
        let (left, at) = &mut *self.left.lock().expect("not poisoned");
        match self.limit {
            Limit::Keys(digit) => return !first.event.key().as_str().ends_with(digit),
            Limit::Bucket(most) => {
                *left = most.min(*left + at.elapsed().as_secs_f64() * QUOTA);
                *at = Instant::now();
            }
            Limit::Window => {
                while at.elapsed() >= SECOND {
                    *left = QUOTA;
                    *at += SECOND;
                }
            }
        }
        let has_room = *left >= 1.0;
        *left -= f64::from(u8::from(has_room));
        has_room
    }

    async fn count_for(&self, seconds: u32) -> Counts {
        *self.counts.lock().expect("not poisoned") = Counts::default();
        sleep(SECOND * seconds).await;
        *self.counts.lock().expect("not poisoned")
    }
}

#[async_trait::async_trait]
impl Sink for Receiver {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            max_event_bytes: None,
            max_batch_records: self.batch,
            max_batch_bytes: 1 << 20,
            max_in_flight: 16,
            chain: Chain::One,
            dedup_window: None,
        }
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let records = batch.records();
        let is_accepted = self.accepts(&records[0]);
        sleep(Duration::from_millis(10)).await;
        let mut counts = self.counts.lock().expect("not poisoned");
        if is_accepted {
            counts.accepted += 1;
            counts.events += u32::try_from(records.len()).expect("few");
            return records.iter().map(|_| Outcome::Confirmed).collect();
        }
        counts.refused += 1;
        let kind = ErrorKind::Throttled { retry_after: self.retry_after };
        let error = Error::new(kind, "too many requests").over_quota(true);
        records.iter().map(|_| Outcome::Failed(error.clone())).collect()
    }

    async fn check(&self) -> postrider_core::Result<()> {
        Ok(())
    }

    async fn close(&self) -> postrider_core::Result<()> {
        Ok(())
    }
}

fn start_with(
    fixture: &Fixture,
    limit: Limit,
    batch: usize,
    retry_after: Option<Duration>,
) -> (Arc<Receiver>, RunningRelay) {
    let left = Mutex::new((QUOTA, Instant::now()));
    let receiver = Arc::new(Receiver { limit, batch, retry_after, left, counts: Mutex::default() });
    let store = Arc::new(fixture.store.clone());
    let relay = Relay::builder(fixture.source(), store, Fixture::options("a"))
        .clock(Arc::clone(&fixture.clock))
        .sink(Fixture::sink_options(), Arc::clone(&receiver) as Arc<dyn Sink>)
        .build();
    (receiver, start(relay.expect("valid options")))
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_quota_is_used_with_full_batches_and_few_refusals() {
    for limit in [Limit::Bucket(QUOTA), Limit::Bucket(5.0), Limit::Window] {
        for (partitions, batch) in [(1, 10_u32), (8, 10), (8, 1)] {
            let fixture = Fixture::new(partitions);
            fixture.append_dealt(2_000 * u64::from(batch), 500);
            let (receiver, relay) = start_with(&fixture, limit, batch as usize, None);
            sleep(SECOND * 5).await;
            let counts = receiver.count_for(20).await;
            let case = format!("{limit:?}, {partitions} partitions of {batch}: {counts:?}");
            assert!(f64::from(counts.events) >= 0.9 * QUOTA * f64::from(batch) * 20.0, "{case}");
            assert!(counts.refused < counts.accepted / 3, "{case}");
            relay.kill().await;
        }
    }
}

/// The backlog fills the window, where the oldest event that failed would be set aside.
#[tokio::test(start_paused = true)]
async fn a_quota_moves_no_event_to_the_dead_letters() {
    for retry_after in [None, Some(SECOND), Some(SECOND * 10)] {
        let fixture = Fixture::new(1);
        fixture.append_dealt(60_000, 500);
        let (receiver, relay) = start_with(&fixture, Limit::Bucket(QUOTA), 10, retry_after);
        for _ in 0..60 {
            sleep(SECOND / 2).await;
            assert_eq!(fixture.dead_letters().await.len(), 0, "{retry_after:?}");
        }
        let counts = *receiver.counts.lock().expect("not poisoned");
        assert!(counts.events >= 1_000 && counts.events >= counts.accepted * 9, "{counts:?}");
        relay.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn keys_that_are_always_refused_slow_no_others_down() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(10_000, 100);
    let (receiver, relay) = start_with(&fixture, Limit::Keys('7'), 1, None);
    assert_eq!(receiver.count_for(10).await.events, 9_000);
    relay.kill().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_key_that_is_always_refused_is_set_aside_in_the_end() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(70_000, 1_000);
    let (receiver, relay) = start_with(&fixture, Limit::Keys('7'), 1, None);
    assert_eq!(receiver.count_for(120).await.events, 63_000);
    relay.kill().await;
}

#[tokio::test(start_paused = true)]
async fn the_sink_is_at_full_speed_soon_after_a_quota_is_lifted() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(12_000, 500);
    let (receiver, relay) = start_with(&fixture, Limit::Window, 1, None);
    sleep(SECOND * 10).await;
    *receiver.left.lock().expect("not poisoned") = (f64::MAX, Instant::now() + SECOND * 3_600);
    sleep(SECOND * 5).await;
    assert!(receiver.count_for(1).await.events >= 1_500);
    relay.kill().await;
}

#[tokio::test(start_paused = true)]
async fn a_stop_under_a_quota_leaves_no_dead_letter_and_nothing_to_repeat() {
    let fixture = Fixture::new(4);
    fixture.append_dealt(20_000, 500);
    let (receiver, relay) = start_with(&fixture, Limit::Bucket(QUOTA), 10, None);
    sleep(SECOND * 20).await;
    relay.stop().await;
    assert_eq!(fixture.dead_letters().await.len(), 0);
    let progress = fixture.store.progress().await.unwrap();
    let covered: u64 = progress.iter().map(|one| one.checkpoint.published).sum();
    assert_eq!(covered, u64::from(receiver.counts.lock().expect("not poisoned").events));
}
