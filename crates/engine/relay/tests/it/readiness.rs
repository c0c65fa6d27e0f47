//! What `status` says: ready means that events can flow.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use postrider_conformance::samples::event;
use postrider_core::limits::WINDOW_RECORDS;
use postrider_core::{
    BatchLimit, ConsumerName, Error, ErrorKind, Feed, FeedPage, FeedSource, LaterEvents,
    PartitionId, PollInterval, Position, Result, Timestamp,
};
use postrider_sink_memory::Fault;

use crate::fixture::Fixture;
use crate::hooked::{Call, HeartbeatMode, HookedStore};

/// A stall shows within 30 seconds, though the process lives and answers.
#[tokio::test(start_paused = true)]
async fn a_stall_shows_within_30_seconds() {
    let fixture = Fixture::new(1);
    let mut options = Fixture::sink_options();
    options.publish_timeout = Duration::from_secs(3_600);
    let relay = fixture.start_with(Fixture::options("a"), options);
    fixture.append_dealt(10, 1);
    fixture.wait_for_delivered(10).await;
    assert!(relay.status.snapshot().ready);
    fixture.sink.hold();
    fixture.append_dealt(10, 1);
    fixture.wait_until("a call waits", |fixture| fixture.sink.waiting_calls() == 1).await;
    tokio::time::sleep(Duration::from_secs(31)).await;
    let snapshot = relay.status.snapshot();
    assert!(!snapshot.ready && snapshot.reasons[0].contains("no progress"), "{snapshot:?}");
    fixture.sink.release();
    fixture.wait_for_delivered(20).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(relay.status.snapshot().ready);
    relay.stop().await;
}

/// One key alone is no outage of the sink; the reason for its stall is named all the same.
#[tokio::test(start_paused = true)]
async fn a_stall_of_a_single_key_names_the_last_failure_until_something_moves() {
    let fixture = Fixture::new(1);
    let relay = fixture.start_relay("a");
    fixture.sink.set_outage(Some(Fault::Refuse(ErrorKind::Transient)));
    fixture.append(&[event("k0", 0)]);
    tokio::time::sleep(Duration::from_secs(40)).await;
    let snapshot = relay.status.snapshot();
    let reason = &snapshot.reasons[0];
    assert!(
        reason.contains("no progress in partition") && reason.starts_with("scripted failure"),
        "{reason}"
    );
    fixture.sink.set_outage(None);
    fixture.wait_for_delivered(1).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(relay.status.snapshot().ready);
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_idle_hour_raises_nothing() {
    let fixture = Fixture::new(4);
    let relay = fixture.start_relay("a");
    fixture.append_dealt(10, 1);
    fixture.wait_for_delivered(10).await;
    for _ in 0..60 {
        tokio::time::sleep(Duration::from_secs(60)).await;
        let snapshot = relay.status.snapshot();
        assert!(snapshot.ready, "{:?}", snapshot.reasons);
    }
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_has_not_joined_is_not_ready() {
    let fixture = Fixture::new(1);
    let relay = fixture.start_relay("a");
    assert!(!relay.status.snapshot().ready);
    fixture.wait_until("it has joined", |_| relay.status.snapshot().ready).await;
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_loses_its_lease_to_a_hanging_database_is_not_ready() {
    let fixture = Fixture::new(1);
    let hangs = Arc::new(AtomicBool::new(false));
    let is_hanging = Arc::clone(&hangs);
    let hook = move |_: Call| {
        (Duration::from_secs(if is_hanging.load(Ordering::Relaxed) { 30 } else { 0 }), None)
    };
    let store = HookedStore {
        inner: fixture.store.clone(),
        hook: Arc::new(hook),
        heartbeats: HeartbeatMode::Bare,
    };
    let relay = fixture.start_on_store(store);
    fixture.append(&[event("k0", 0)]);
    fixture.wait_for_delivered(1).await;
    hangs.store(true, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(15)).await;
    let snapshot = relay.status.snapshot();
    assert!(snapshot.reasons.concat().contains("was lost"), "{snapshot:?}");
    hangs.store(false, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(35)).await;
    assert!(relay.status.snapshot().ready);
    relay.stop().await;
}

/// While no checkpoint can be written, what was delivered comes again after a crash: so much of it
/// and no more.
#[tokio::test(start_paused = true)]
async fn a_failing_checkpoint_write_is_reported_and_duplicates_are_bounded() {
    const EVENTS: u64 = 80_000;
    let fixture = Fixture::new(1);
    let locked = Arc::new(AtomicBool::new(true));
    let is_locked = Arc::clone(&locked);
    let hook = move |call: Call| {
        let fails = call == Call::Other("advance") && is_locked.load(Ordering::Relaxed);
        (Duration::ZERO, fails.then(|| Error::transient("the table is locked")))
    };
    let store = HookedStore {
        inner: fixture.store.clone(),
        hook: Arc::new(hook),
        heartbeats: HeartbeatMode::Bare,
    };
    let relay = fixture.start_on_store(store);
    fixture.append_dealt(EVENTS, 8);
    let window = WINDOW_RECORDS as u64;
    fixture.wait_for_delivered(window - 1_000).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let snapshot = relay.status.snapshot();
    assert!(snapshot.sinks[0].unwritten >= Duration::from_secs(31), "{snapshot:?}");
    let reason = &snapshot.reasons[0];
    assert!(
        !snapshot.ready && reason.contains("could not be written for") && reason.contains("locked"),
        "{reason}"
    );
    assert!(fixture.sink.delivered() < window + 2_000, "{} delivered", fixture.sink.delivered());
    locked.store(false, Ordering::Relaxed);
    fixture.wait_for_delivered(EVENTS).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let snapshot = relay.status.snapshot();
    assert!(snapshot.ready && snapshot.sinks[0].unwritten.is_zero(), "{snapshot:?}");
    assert_eq!((fixture.pending().await, fixture.count_duplicates()), (0, 0));
    relay.stop().await;
}

/// An empty feed whose reads fail while the flag is set.
struct BlockedFeed(AtomicBool);

#[async_trait::async_trait]
impl Feed for BlockedFeed {
    fn identity(&self) -> String {
        "blocked".to_owned()
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        None
    }

    async fn partitions(&self, _: &ConsumerName) -> Result<Vec<PartitionId>> {
        Ok(vec![PartitionId::numbered(0, 1)])
    }

    async fn read(&self, _: &PartitionId, after: &Position, _: BatchLimit) -> Result<FeedPage> {
        if self.0.load(Ordering::Relaxed) {
            return Err(Error::transient("the tick lock is held"));
        }
        Ok(FeedPage { entries: Vec::new(), position: after.clone(), ended: None })
    }

    async fn head(&self, _: &PartitionId) -> Result<Position> {
        Ok(Position::START)
    }

    async fn position_at(&self, _: &PartitionId, _: Timestamp) -> Result<Position> {
        Ok(Position::START)
    }
}

#[tokio::test(start_paused = true)]
async fn a_relay_is_not_ready_while_reads_keep_failing() {
    let fixture = Fixture::new(1);
    let feed = Arc::new(BlockedFeed(AtomicBool::new(false)));
    let source =
        FeedSource::new(Arc::clone(&feed), Arc::clone(&fixture.clock), PollInterval::default());
    let relay = fixture.start_on(
        Arc::new(source),
        Arc::new(fixture.store.clone()),
        Fixture::options("a"),
        Fixture::sink_options(),
    );
    let steps = [
        (false, 30, true),
        (true, 9, true),
        (true, 3, false),
        (true, 60, false),
        (false, 11, true),
        (true, 3, true),
    ];
    for (is_blocked, seconds, is_ready) in steps {
        feed.0.store(is_blocked, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        let snapshot = relay.status.snapshot();
        assert_eq!(snapshot.ready, is_ready, "after {seconds} s: {snapshot:?}");
        assert!(snapshot.reasons.iter().all(|reason| reason.contains("the tick lock is held")));
    }
    relay.stop().await;
}
