//! Several relays, sinks, hand-overs and crashes.

use std::sync::Arc;
use std::time::Duration;

use postrider_conformance::samples::{consumer, event, group, relay as relay_id};
use postrider_core::{
    Acquired, Checkpoints, Clock, ConsumerName, Duty, DutyTurn, ErrorKind, HeldLease, LaterEvents,
    Leases, PartitionId, Position, Reader, Result, RetentionPolicy, Source, StartFrom,
};
use postrider_relay::{Relay, Retain, SinkOptions};
use postrider_sink_memory::{Fault, MemorySink};

use crate::fixture::{Fixture, start};

const TTL: Duration = Duration::from_secs(5);

/// Three relays share eight partitions evenly, and nothing is delivered twice.
#[tokio::test(start_paused = true)]
async fn three_relays_share_evenly_and_repeat_nothing() {
    let fixture = Fixture::new(8);
    let relays: Vec<_> = ["a", "b", "c"].iter().map(|name| fixture.start_relay(name)).collect();
    let held = |fixture: &Fixture| {
        let _ = fixture;
        let mut counts: Vec<usize> =
            relays.iter().map(|relay| relay.status.snapshot().partitions.len()).collect();
        counts.sort_unstable();
        counts
    };
    fixture.wait_until("the shares are even", |fixture| held(fixture) == [2, 3, 3]).await;
    fixture.append_dealt(10_000, 100);
    fixture.wait_for_delivered(10_000).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(fixture.sink.delivered(), 10_000);
    fixture.assert_all_in_order(10_000, 100);
    for relay in relays {
        relay.stop().await;
    }
}

/// A killed relay's partitions are served by another within the TTL and a second.
#[tokio::test(start_paused = true)]
async fn a_killed_relay_is_taken_over_within_ttl_plus_one_second() {
    let fixture = Fixture::new(4);
    let a = fixture.start_relay("a");
    fixture.append_dealt(100, 10);
    fixture.wait_for_delivered(100).await;
    let b = fixture.start_relay("b");
    fixture.wait_until("b has a share", |_| b.status.snapshot().partitions.len() == 2).await;
    a.kill().await;
    let killed_at = fixture.clock.elapsed();
    let more: Vec<_> = (100..200).map(|n| event(&format!("k{}", n % 10), n)).collect();
    fixture.append(&more);
    fixture
        .wait_until("all partitions are served", |_| b.status.snapshot().partitions.len() == 4)
        .await;
    fixture.wait_for_delivered(200).await;
    let gap = fixture.clock.elapsed() - killed_at;
    assert!(gap <= TTL + Duration::from_secs(1), "taken over after {gap:?}");
    b.stop().await;
    fixture.assert_all_in_order(200, 10);
}

/// A planned hand-over is quick and repeats nothing, with events flowing all the while.
#[tokio::test(start_paused = true)]
async fn a_planned_hand_over_takes_at_most_200_ms_and_repeats_nothing() {
    let fixture = Fixture::new(4);
    fixture.sink.set_latency(Duration::from_millis(3));
    let a = fixture.start_relay("a");
    fixture.wait_until("a holds all", |_| a.status.snapshot().partitions.len() == 4).await;
    let b = fixture.start_relay("b");
    fixture.wait_until("b has a share", |_| b.status.snapshot().partitions.len() == 2).await;
    let mut longest = Duration::ZERO;
    let mut stop_a = Some(a);
    for n in 0..2_000u64 {
        fixture.append(&[event(&format!("k{}", n % 40), n)]);
        if n == 1_000 {
            let a = stop_a.take().expect("stopped once");
            let stopping = fixture.clock.elapsed();
            let stop = a.stop();
            tokio::pin!(stop);
            stop.await;
            fixture.wait_until("b holds all", |_| b.status.snapshot().partitions.len() == 4).await;
            longest = fixture.clock.elapsed() - stopping;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    fixture.wait_for_delivered(2_000).await;
    b.stop().await;
    fixture.assert_all_in_order(2_000, 40);
    assert_eq!(fixture.count_duplicates(), 0);
    assert!(longest <= Duration::from_millis(200), "handed over in {longest:?}");
}

/// A stop with a key between attempts leaves no confirmed event beyond the checkpoint.
#[tokio::test(start_paused = true)]
async fn a_planned_stop_repeats_nothing_even_with_a_key_between_attempts() {
    let fixture = Fixture::new(1);
    fixture
        .sink
        .fail_key(postrider_conformance::samples::key("k0"), Fault::Refuse(ErrorKind::Transient));
    fixture.append_dealt(300, 3);
    let a = fixture.start_relay("a");
    fixture.wait_for_delivered(200).await;
    a.stop().await;
    fixture.sink.heal_key(&postrider_conformance::samples::key("k0"));
    let b = fixture.start_relay("b");
    fixture.wait_for_delivered(300).await;
    b.stop().await;
    fixture.assert_all_in_order(300, 3);
    assert_eq!(fixture.count_duplicates(), 0);
    assert!(fixture.dead_letters().await.is_empty());
}

/// Whenever the relay dies, all arrives, in order; only what was published after
/// the last checkpoint is repeated.
#[tokio::test(start_paused = true)]
async fn a_relay_that_dies_again_and_again_loses_and_reorders_nothing() {
    let fixture = Fixture::new(2);
    fixture.sink.set_latency(Duration::from_millis(7));
    fixture.append_dealt(20_000, 30);
    for life in 0..40 {
        let relay = fixture.start_relay(&format!("life-{life}"));
        tokio::time::sleep(Duration::from_millis(5_000 + 37 * life % 211)).await;
        relay.kill().await;
    }
    let relay = fixture.start_relay("last");
    fixture
        .wait_until("nothing is pending", |_| relay.status.snapshot().partitions.len() == 2)
        .await;
    fixture.wait_for_delivered(20_000).await;
    relay.stop().await;
    fixture.assert_all_in_order(20_000, 30);
}

/// A relay whose lease was taken over writes nothing more, and stops by itself.
#[tokio::test(start_paused = true)]
async fn a_relay_that_lost_its_lease_writes_no_checkpoint() {
    let fixture = Fixture::new(1);
    fixture.sink.hold();
    let a = fixture.start_relay("a");
    fixture.append_dealt(10, 1);
    fixture.wait_until("a call waits", |fixture| fixture.sink.waiting_calls() == 1).await;
    // The database gives the lease to another, as after a stop longer than the TTL.
    let partition = PartitionId::numbered(0, 1);
    let held = fixture.store.leases(&group("relays")).await.expect("answers");
    let ours = HeldLease::granted(
        group("relays"),
        partition.clone(),
        held[0].holder.clone(),
        held[0].epoch,
    );
    fixture.store.release(&ours).await.expect("released behind the relay's back");
    let taken = fixture.store.acquire(&group("relays"), &partition, &relay_id("thief"), TTL).await;
    assert!(matches!(taken, Ok(Acquired::Held(_))));
    fixture.sink.release();
    fixture.wait_for_delivered(10).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(a.status.snapshot().partitions.is_empty(), "the worker stepped down");
    let progress = Checkpoints::progress(&fixture.store).await.expect("answers");
    assert!(progress.iter().all(|one| one.checkpoint.published == 0), "{progress:?}");
    a.kill().await;
}

/// A sink that fails holds up no other, and readiness names it.
#[tokio::test(start_paused = true)]
async fn a_sink_that_fails_holds_up_no_other() {
    let fixture = Fixture::new(1);
    let broken = MemorySink::new(Arc::clone(&fixture.clock));
    broken.set_outage(Some(Fault::Refuse(ErrorKind::Transient)));
    let relay =
        Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), Fixture::options("a"))
            .clock(Arc::clone(&fixture.clock))
            .sink(Fixture::sink_options(), Arc::new(fixture.sink.clone()))
            .sink(SinkOptions::new(consumer("broken")), Arc::new(broken.clone()))
            .build()
            .expect("valid");
    let relay = start(relay);
    fixture.append_dealt(500, 10);
    fixture.wait_for_delivered(500).await;
    tokio::time::sleep(Duration::from_secs(31)).await;
    let snapshot = relay.status.snapshot();
    assert!(!snapshot.ready);
    assert!(snapshot.reasons.iter().all(|reason| reason.contains("broken")), "{snapshot:?}");
    broken.set_outage(None);
    fixture.wait_until("the other recovers", |_| broken.delivered() == 500).await;
    assert!(relay.status.snapshot().ready);
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retention_never_passes_an_unsent_event() {
    let fixture = Fixture::new(1);
    fixture.sink.set_outage(Some(Fault::Refuse(ErrorKind::Transient)));
    fixture.append_dealt(100, 10);
    let mut options = Fixture::options("a");
    let policy = RetentionPolicy { keep: Duration::from_secs(60), batch: 10, dry_run: false };
    options.retention = Some(Retain { every: Duration::from_secs(1), policy });
    let relay = fixture.start_with(options, Fixture::sink_options());
    tokio::time::sleep(Duration::from_secs(3_600)).await;
    fixture.sink.set_outage(None);
    fixture.wait_for_delivered(100).await;
    relay.stop().await;
    fixture.assert_all_in_order(100, 10);
}

#[test]
fn bad_options_are_refused_by_name() {
    let build_error = |change: fn(&mut SinkOptions)| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let fixture = Fixture::new(1);
            let mut options = Fixture::sink_options();
            change(&mut options);
            let sink = Arc::new(fixture.sink.clone());
            Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), Fixture::options("a"))
                .sink(Fixture::sink_options(), sink.clone())
                .sink(options, sink)
                .build()
                .map(drop)
                .expect_err("refused")
                .to_string()
        })
    };
    assert_eq!(build_error(|_| {}), "two sinks are named broker; rename one");
    let zero = build_error(|options| {
        options.name = consumer("other");
        options.retry.max_attempts = 0;
    });
    assert_eq!(zero, "max_attempts of sink other is zero; set it to at least 1");
}

/// A sink that has not begun yet is not known to the database: nothing is pruned before it has.
#[tokio::test(start_paused = true)]
async fn retention_waits_until_every_sink_has_begun() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(50, 5);
    let late = MemorySink::new(Arc::clone(&fixture.clock));
    let mut options = Fixture::options("a");
    let policy = RetentionPolicy { keep: Duration::from_millis(1), batch: 10, dry_run: false };
    options.retention = Some(Retain { every: Duration::from_millis(100), policy });
    let source =
        Arc::new(LateSource { inner: fixture.source(), clock: Arc::clone(&fixture.clock) });
    let relay = Relay::builder(source, Arc::new(fixture.store.clone()), options)
        .clock(Arc::clone(&fixture.clock))
        .sink(Fixture::sink_options(), Arc::new(fixture.sink.clone()))
        .sink(SinkOptions::new(consumer("late")), Arc::new(late.clone()))
        .build()
        .expect("valid");
    let relay = start(relay);
    fixture.wait_for_delivered(50).await;
    fixture.wait_until("the late sink has all", |_| late.delivered() == 50).await;
    relay.stop().await;
}

/// Opens the reader of the sink `late` only after a minute.
struct LateSource<S> {
    inner: Arc<S>,
    clock: Arc<dyn Clock>,
}

#[async_trait::async_trait]
impl<S: Source> Source for LateSource<S> {
    fn identity(&self) -> String {
        self.inner.identity()
    }

    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        self.inner.partitions(consumer).await
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        self.inner.later_events()
    }

    async fn mark(&self, partition: &PartitionId) -> Result<Position> {
        self.inner.mark(partition).await
    }

    async fn has_passed(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        checkpoint: &Position,
        mark: &Position,
    ) -> Result<bool> {
        self.inner.has_passed(consumer, partition, checkpoint, mark).await
    }

    async fn work_on(&self, duty: Duty) -> Result<DutyTurn> {
        self.inner.work_on(duty).await
    }

    async fn open(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        from: StartFrom,
    ) -> Result<Box<dyn Reader>> {
        if consumer.as_str() == "late" {
            self.clock.sleep(Duration::from_secs(60)).await;
        }
        self.inner.open(consumer, partition, from).await
    }
}
