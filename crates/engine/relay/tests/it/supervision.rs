//! A database that refuses or stays silent: the relay says so, waits, and resumes by itself.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_conformance::samples::event;
use postrider_core::{
    BatchLimit, Checkpoints, ConsumerName, Error, ErrorKind, Feed, FeedPage, FeedSource,
    LaterEvents, PartitionId, PollInterval, Position, Result, Timestamp,
};
use postrider_relay::{Relay, RelayOptions};
use postrider_store_memory::MemoryStore;

use crate::destinations::Log;
use crate::fixture::{Fixture, RunningRelay, SharedSink, start};
use crate::hooked::{Call, HeartbeatMode, HookedStore};

const READ: Call = Call::Other("read");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Absent,
    RefusesAll,
    /// Reads succeed and return nothing.
    Hides,
    Fails(Call, ErrorKind),
}

struct Database {
    store: MemoryStore,
    fault: Mutex<Fault>,
}

impl Database {
    fn set(&self, fault: Fault) {
        *self.fault.lock().expect("not poisoned") = fault;
    }

    fn get(&self) -> Fault {
        *self.fault.lock().expect("not poisoned")
    }

    fn find_error(&self, call: Call) -> Option<Error> {
        match self.get() {
            Fault::RefusesAll => Some(Error::permanent("denied")),
            Fault::Fails(failing, kind) if failing == call => Some(Error::new(kind, "denied")),
            _ => None,
        }
    }
}

#[async_trait::async_trait]
impl Feed for Database {
    fn identity(&self) -> String {
        self.store.identity()
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        None
    }

    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        Feed::partitions(&self.store, consumer).await
    }

    async fn read(
        &self,
        of: &PartitionId,
        after: &Position,
        limit: BatchLimit,
    ) -> Result<FeedPage> {
        self.find_error(READ).map_or(Ok(()), Err)?;
        if self.get() == Fault::Hides {
            return Ok(FeedPage { entries: Vec::new(), position: after.clone(), ended: None });
        }
        Feed::read(&self.store, of, after, limit).await
    }

    async fn head(&self, partition: &PartitionId) -> Result<Position> {
        Feed::head(&self.store, partition).await
    }

    async fn position_at(&self, partition: &PartitionId, time: Timestamp) -> Result<Position> {
        self.store.position_at(partition, time).await
    }
}

fn start_relay(fixture: &Fixture, options: RelayOptions) -> (Arc<Database>, RunningRelay) {
    let fault = Mutex::new(Fault::Absent);
    let database = Arc::new(Database { store: fixture.store.clone(), fault });
    let hooked = Arc::clone(&database);
    let hook = move |call: Call| (Duration::ZERO, hooked.find_error(call));
    let store = HookedStore {
        inner: fixture.store.clone(),
        hook: Arc::new(hook),
        heartbeats: HeartbeatMode::Bare,
    };
    let source =
        FeedSource::new(Arc::clone(&database), Arc::clone(&fixture.clock), PollInterval::default());
    let relay =
        fixture.start_on(Arc::new(source), Arc::new(store), options, Fixture::sink_options());
    (database, relay)
}

async fn wait(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

#[track_caller]
fn assert_not_ready(relay: &RunningRelay, reason: &str) {
    let snapshot = relay.status.snapshot();
    assert!(!snapshot.ready && snapshot.reasons.concat().contains(reason), "{snapshot:?}");
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_reported_and_delivery_resumes_within_five_seconds_of_its_end() {
    let refuse = |call| Fault::Fails(call, ErrorKind::Permanent);
    for (fault, reported_after) in [
        (Fault::RefusesAll, 3),
        (refuse(READ), 3),
        (refuse(Call::Other("advance")), 23),
        (refuse(Call::Checkpoint), 13),
    ] {
        let fixture = Fixture::new(1);
        let (database, relay) = start_relay(&fixture, Fixture::options("a"));
        fixture.append(&[event("k0", 0)]);
        // The checkpoint is read only at the start.
        if fault != refuse(Call::Checkpoint) {
            wait(3).await;
        }
        database.set(fault);
        fixture.append(&[event("k0", 1)]);
        wait(reported_after).await;
        for _ in 0..60 {
            assert_not_ready(&relay, "denied");
            wait(1).await;
        }
        database.set(Fault::Absent);
        fixture.append(&[event("k0", 2)]);
        wait(5).await;
        fixture.assert_all_in_order(3, 1);
        assert_eq!((fixture.pending().await, fixture.count_duplicates()), (0, 0), "{fault:?}");
        assert!(relay.status.snapshot().ready, "{fault:?}");
        relay.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_data_halts_the_sink_even_if_the_error_goes_away() {
    let fixture = Fixture::new(1);
    let (database, relay) = start_relay(&fixture, Fixture::options("a"));
    database.set(Fault::Fails(READ, ErrorKind::Corrupt));
    wait(3).await;
    database.set(Fault::Absent);
    fixture.append(&[event("k0", 0)]);
    wait(30).await;
    assert_not_ready(&relay, "halted");
    assert_eq!(fixture.sink.delivered(), 0);
    relay.stop().await;
}

/// Gives the relay the store's counts, as the binary does.
async fn count_pending(fixture: &Fixture, relay: &RunningRelay) {
    for progress in fixture.store.progress().await.expect("the memory store answers") {
        relay.status.record_progress(&progress);
    }
}

#[tokio::test(start_paused = true)]
async fn pending_events_that_never_arrive_make_their_holder_not_ready() {
    let fixture = Fixture::new(1);
    let (database, relay) = start_relay(&fixture, Fixture::options("a"));
    fixture.append(&[event("k0", 0)]);
    wait(3).await;
    let standby = fixture.start_relay("b");
    database.set(Fault::Hides);
    fixture.append(&[event("k0", 1)]);
    for seconds in [0, 10, 20, 30] {
        wait(10).await;
        count_pending(&fixture, &relay).await;
        count_pending(&fixture, &standby).await;
        let snapshot = relay.status.snapshot();
        assert_eq!(snapshot.ready, seconds < 20, "{snapshot:?}");
        assert_eq!(snapshot.sinks[0].is_source_stalled, seconds >= 20);
        assert!(snapshot.sinks[0].since_progress.as_secs().abs_diff(seconds) <= 1);
        assert!(standby.status.snapshot().ready);
    }
    assert_not_ready(&relay, "reading the source returns none");
    database.set(Fault::Absent);
    wait(3).await;
    assert!(relay.status.snapshot().ready);
    standby.stop().await;
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn fresh_events_and_rare_checkpoints_are_no_stall() {
    for (checkpoint_seconds, append_every) in [(1, 1), (60, 7)] {
        let fixture = Fixture::new(1);
        let mut options = Fixture::options("a");
        options.checkpoint_every = Duration::from_secs(checkpoint_seconds);
        let (_, relay) = start_relay(&fixture, options);
        for round in 0..20 {
            wait(10).await;
            if round % append_every == 0 {
                fixture.append(&[event("k0", round)]);
            }
            count_pending(&fixture, &relay).await;
            assert!(relay.status.snapshot().ready, "{:?}", relay.status.snapshot());
        }
        relay.stop().await;
    }
}

/// A relay of the feed and one of the log each leave half of their partitions to the other.
#[tokio::test(start_paused = true)]
async fn relays_of_different_sources_in_one_group_are_not_ready() {
    let fixture = Fixture::new(4);
    let other = Relay::builder(
        Fixture::new(1).source(),
        Arc::new(fixture.store.clone()),
        Fixture::options("b"),
    )
    .clock(Arc::clone(&fixture.clock))
    .sink(Fixture::sink_options(), Arc::new(SharedSink(fixture.sink.clone())))
    .build()
    .expect("valid options");
    let relay = fixture.start_relay("a");
    wait(1).await;
    let other = start(other);
    wait(20).await;
    assert!(relay.status.snapshot().ready);
    wait(15).await;
    assert_not_ready(&relay, "the same kind of source");
    assert_not_ready(&other, "the same kind of source");
    other.stop().await;
    wait(5).await;
    assert!(relay.status.snapshot().ready);
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retaking_a_lease_does_not_hide_a_stall() {
    let fixture = Fixture::new(1);
    let (database, relay) = start_relay(&fixture, Fixture::options("a"));
    fixture.sink.hold();
    fixture.append(&[event("k0", 0)]);
    wait(10).await;
    database.set(Fault::Fails(Call::Heartbeat, ErrorKind::Fenced));
    fixture
        .wait_until("the lease is lost", |_| relay.status.snapshot().partitions.is_empty())
        .await;
    database.set(Fault::Absent);
    wait(12).await;
    assert_not_ready(&relay, "no progress");
    fixture.sink.release();
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_database_too_slow_for_the_lease_is_named_once() {
    for (slow_call, delay_ms, warnings) in [
        (Call::Heartbeat, 1_000, 0),
        (Call::Heartbeat, 1_500, 1),
        (Call::Other("acquire"), 1_500, 1),
    ] {
        let log = Log::default();
        let _guard = log.capture();
        let fixture = Fixture::new(1);
        let delay = Duration::from_millis(delay_ms);
        let hook =
            Arc::new(move |call| (if call == slow_call { delay } else { Duration::ZERO }, None));
        let store =
            HookedStore { inner: fixture.store.clone(), hook, heartbeats: HeartbeatMode::Bare };
        let options = Fixture::options("a");
        let relay =
            fixture.start_on(fixture.source(), Arc::new(store), options, Fixture::sink_options());
        tokio::time::sleep(Duration::from_secs(10)).await;
        relay.stop().await;
        assert_eq!(log.count("too slowly to keep a lease"), warnings, "{slow_call:?} {delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_lasts_while_each_renewal_takes_a_third_of_its_time() {
    let log = Log::default();
    let _guard = log.capture();
    let fixture = Fixture::new(1);
    let options = Fixture::options("a");
    let delay = options.lease_ttl / 3;
    let hook =
        Arc::new(move |call| (if call == Call::Heartbeat { delay } else { Duration::ZERO }, None));
    let store = HookedStore { inner: fixture.store.clone(), hook, heartbeats: HeartbeatMode::Bare };
    let relay =
        fixture.start_on(fixture.source(), Arc::new(store), options, Fixture::sink_options());
    wait(60).await;
    relay.stop().await;
    assert_eq!(log.count("not renewed in time"), 0);
}
