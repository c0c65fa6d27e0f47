//! Replays: a range again, in order, beside the checkpoints.

use std::sync::Arc;
use std::time::Duration;

use postrider_conformance::samples::{consumer, fresh_id, key, number};
use postrider_core::{
    BatchLimit, Capabilities, ConsumerName, ErrorKind, Feed, FeedPage, LaterEvents, Outcome,
    PartitionId, Position, Publish, Result, Sink, StartFrom, Successor, Timestamp,
};
use postrider_relay::{Replay, ReplayReport};
use postrider_sink_memory::{Fault, MemorySink};

use crate::fixture::{Fixture, SINK};

fn replay(fixture: &Fixture) -> Replay {
    let feed = Arc::new(fixture.store.clone());
    let mut replay = Replay::new(feed, StartFrom::Oldest, Arc::clone(&fixture.clock));
    replay.sink = Some(Arc::new(fixture.sink.clone()));
    replay.retry.max_attempts = 3;
    replay
}

async fn run(replay: Replay) -> ReplayReport {
    replay.run(&consumer("replay"), |_| {}).await.expect("the feed can be read")
}

#[tokio::test(start_paused = true)]
async fn a_replay_sends_the_same_ids_in_the_same_order_and_moves_no_checkpoint() {
    let fixture = Fixture::new(4);
    fixture.append_dealt(2_000, 20);
    let relay = fixture.start_relay("a");
    fixture.wait_for_delivered(2_000).await;
    relay.stop().await;
    let before: std::collections::HashSet<_> =
        fixture.sink.deliveries().iter().map(|one| one.event.id()).collect();
    fixture.sink.clear();
    let mut again = replay(&fixture);
    let sink = MemorySink::new(Arc::clone(&fixture.clock));
    sink.fail_next(3, Fault::Refuse(ErrorKind::Transient));
    again.sink = Some(Arc::new(sink.clone()));
    let report = run(again).await;
    assert_eq!((report.progress.matched, report.progress.published), (2_000, 2_000));
    let after: std::collections::HashSet<_> =
        sink.deliveries().iter().map(|one| one.event.id()).collect();
    assert_eq!(before, after);
    for k in 0..20 {
        let numbers: Vec<u64> = sink
            .deliveries()
            .iter()
            .filter(|one| one.event.key().as_str() == format!("k{k}"))
            .map(|one| number(&one.event))
            .collect();
        assert_eq!(numbers, (0..2_000).filter(|n| n % 20 == k).collect::<Vec<_>>());
    }
    assert_eq!(fixture.pending().await, 0);
}

/// What the broker has already is confirmed, and may be published nowhere again.
#[tokio::test(start_paused = true)]
async fn what_the_broker_had_already_is_counted_apart() {
    let mut fixture = Fixture::new(1);
    fixture.append_dealt(10, 2);
    let window = Some(Duration::from_secs(600));
    let dedup = Capabilities { dedup_window: window, ..fixture.sink.capabilities() };
    fixture.sink = fixture.sink.with_capabilities(dedup);
    let first = run(replay(&fixture)).await.progress;
    assert_eq!((first.published, first.duplicates), (10, 0));
    fixture.append_dealt(5, 1);
    let second = run(replay(&fixture)).await.progress;
    assert_eq!((second.published, second.duplicates), (15, 10));
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_counts_and_sends_nothing() {
    let fixture = Fixture::new(2);
    fixture.append_dealt(100, 10);
    let mut changed = replay(&fixture);
    changed.sink = None;
    changed.key = Some(key("k3"));
    let report = run(changed).await;
    assert_eq!((report.progress.read, report.progress.matched), (100, 10));
    assert_eq!(fixture.sink.delivered(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_range_ends_at_its_time_and_new_ids_are_new() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(10, 1);
    let until = fixture.clock.now();
    tokio::time::sleep(Duration::from_secs(1)).await;
    fixture.append_dealt(10, 1);
    let new_ids: Box<dyn Fn() -> postrider_core::EventId + Send + Sync> = Box::new(fresh_id);
    let mut changed = replay(&fixture);
    changed.to_time = Some(until);
    changed.new_ids = Some(new_ids);
    let report = run(changed).await;
    assert_eq!(report.progress.published, 10);
    let mut changed = replay(&fixture);
    changed.to_time = None;
    let all = run(changed).await;
    assert_eq!(all.progress.published, 20);
    assert_eq!(fixture.count_duplicates(), 0, "the first ten went out under new ids");
}

#[tokio::test(start_paused = true)]
async fn an_event_that_is_refused_is_reported_and_passed_over() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(10, 2);
    fixture.sink.fail_key(key("k1"), Fault::Refuse(ErrorKind::Permanent));
    let report = run(replay(&fixture)).await;
    assert_eq!((report.progress.published, report.failures), (5, 5));
    assert!(report.failed[0].reason.contains("scripted"), "{:?}", report.failed[0]);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_hangs_fails_after_its_timeout() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(1, 1);
    fixture.sink.hold();
    let mut changed = replay(&fixture);
    changed.publish_timeout = Duration::from_secs(30);
    let hour = Duration::from_secs(3_600);
    let report = tokio::time::timeout(hour, run(changed)).await.expect("it ends");
    assert_eq!((report.progress.published, report.failures), (0, 1));
    assert_eq!(fixture.clock.elapsed().as_secs(), 3 * 30, "three attempts");
}

#[tokio::test(start_paused = true)]
async fn a_slow_call_succeeds_by_default() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(4, 2);
    fixture.sink.set_latency(Duration::from_secs(40));
    let report = run(replay(&fixture)).await;
    assert_eq!((report.progress.published, report.failures), (4, 0));
}

/// A faulty sink that returns at most this many outcomes for a call.
struct ShortSink(MemorySink, usize);

#[async_trait::async_trait]
impl Sink for ShortSink {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let mut outcomes = self.0.publish(batch).await;
        outcomes.truncate(self.1);
        outcomes
    }

    async fn check(&self) -> Result<()> {
        Ok(())
    }

    async fn close(&self) -> Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn an_event_without_an_outcome_has_failed_and_is_retried_in_order() {
    for (outcomes, published_and_failed) in [(0, (0, 3)), (1, (3, 0))] {
        let fixture = Fixture::new(1);
        fixture.append_dealt(3, 1);
        // Calls take time, so that the timeout below would end a replay that sends for ever.
        fixture.sink.set_latency(Duration::from_secs(1));
        let mut changed = replay(&fixture);
        changed.sink = Some(Arc::new(ShortSink(fixture.sink.clone(), outcomes)));
        let hour = Duration::from_secs(3_600);
        let report = tokio::time::timeout(hour, run(changed)).await.expect("it ends");
        assert_eq!((report.progress.published, report.failures), published_and_failed);
        fixture.assert_all_in_order(3, 1);
    }
}

/// A feed that returns positions without events, and whose only partition has a parent.
struct SplitFeed(Arc<dyn Feed>);

const QUIET: &[u8] = b"quiet";

fn parent_partition() -> PartitionId {
    PartitionId::new("before").expect("a valid name")
}

#[async_trait::async_trait]
impl Feed for SplitFeed {
    fn identity(&self) -> String {
        self.0.identity()
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        None
    }

    async fn partitions(&self, _: &ConsumerName) -> Result<Vec<PartitionId>> {
        Ok(vec![parent_partition()])
    }

    async fn read(&self, of: &PartitionId, at: &Position, limit: BatchLimit) -> Result<FeedPage> {
        let quiet = Position::from_bytes(QUIET)?;
        if *at == Position::START {
            return Ok(FeedPage { entries: Vec::new(), position: quiet, ended: None });
        }
        let partition = self.0.partitions(&consumer("replay")).await?.remove(0);
        if *of == parent_partition() && *at != quiet {
            let ended = Some(vec![Successor { partition, from: at.clone() }]);
            return Ok(FeedPage { entries: Vec::new(), position: at.clone(), ended });
        }
        let after = if *at == quiet { &Position::START } else { at };
        let few = BatchLimit { records: 4, ..limit };
        let mut page = self.0.read(&partition, after, few).await?;
        if page.entries.is_empty() {
            page.position = at.clone();
        }
        Ok(page)
    }

    fn is_head(&self, page: &FeedPage, after: &Position) -> bool {
        page.entries.is_empty() && page.position == *after
    }

    async fn head(&self, partition: &PartitionId) -> Result<Position> {
        self.0.head(partition).await
    }

    async fn position_at(&self, partition: &PartitionId, time: Timestamp) -> Result<Position> {
        self.0.position_at(partition, time).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_place_without_events_is_no_end_and_a_successor_goes_on_where_it_begins() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(10, 2);
    let feed = Arc::new(SplitFeed(Arc::new(fixture.store.clone())));
    let mut changed = replay(&fixture);
    changed.feed = feed;
    let report = run(changed).await;
    assert_eq!(report.progress.published, 10);
    assert_eq!(fixture.count_duplicates(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_replay_finds_blocked_keys_in_other_partitions_than_the_feeds() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(10, 2);
    fixture.sink.fail_key(key("k1"), Fault::Refuse(ErrorKind::Permanent));
    let relay = fixture.start_relay("a");
    fixture.wait_for_letters(5).await;
    relay.stop().await;
    fixture.sink.heal_key(&key("k1"));
    let mut changed = replay(&fixture);
    changed.feed = Arc::new(SplitFeed(Arc::new(fixture.store.clone())));
    let partitions = vec![PartitionId::numbered(0, 1)];
    changed.hold_back_blocked_keys(Arc::new(fixture.store.clone()), consumer(SINK), partitions);
    let report = run(changed).await;
    assert_eq!((report.progress.published, report.failures), (5, 5));
    assert!(fixture.first_arrivals("k1").is_empty());
}
