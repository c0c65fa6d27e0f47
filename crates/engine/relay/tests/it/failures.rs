//! Refusals, outages and dead letters.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use postrider_conformance::samples::{event, key};
use postrider_core::{
    BatchLimit, Capabilities, Chain, ConsumerName, DeadLetterFilter, DeadLetterState, DeadLetters,
    Duty, DutyTurn, Error, ErrorKind, LaterEvents, OnFailure, Outcome, PartitionId, Position,
    Publish, ReadOutcome, Reader, Result, RetryPolicy, Sink, Source, StartFrom,
};
use postrider_relay::{Relay, SinkState};
use postrider_sink_memory::Fault;

use crate::fixture::{Fixture, quick_retries, start};

const REFUSED: Fault = Fault::Refuse(ErrorKind::Permanent);
const TROUBLE: Fault = Fault::Refuse(ErrorKind::Transient);

fn states(letters: &[postrider_core::DeadLetter]) -> Vec<DeadLetterState> {
    letters.iter().map(|letter| letter.state).collect()
}

/// A broker rejects one event of a batch; only its key stops, and requeue delivers in order.
#[tokio::test(start_paused = true)]
async fn one_refused_event_of_a_batch_stops_its_key_alone() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_key(key("k1"), REFUSED);
    fixture.append_dealt(30, 3);
    let relay = fixture.start_relay("a");
    let letters = fixture.wait_for_letters(10).await;
    fixture.wait_for_delivered(20).await;
    assert_eq!(states(&letters)[..2], [DeadLetterState::Parked, DeadLetterState::Waiting]);
    assert!(fixture.first_arrivals("k1").is_empty());
    assert_eq!(fixture.first_arrivals("k0"), (0..30).step_by(3).collect::<Vec<_>>());

    // Later events of the key wait as well, also in another batch.
    fixture.append(&[event("k1", 31), event("k2", 32)]);
    fixture.wait_for_letters(11).await;
    fixture.wait_for_delivered(21).await;

    fixture.sink.heal_key(&key("k1"));
    let parked = DeadLetterFilter { state: Some(DeadLetterState::Parked), ..Default::default() };
    assert_eq!(fixture.store.requeue(&parked).await.expect("requeues"), 1);
    fixture.wait_for_letters(0).await;
    fixture.append(&[event("k1", 34)]);
    fixture.wait_for_delivered(33).await;
    relay.stop().await;
    let mut expected: Vec<u64> = (1..30).step_by(3).collect();
    expected.extend([31, 34]);
    assert_eq!(fixture.first_arrivals("k1"), expected);
    assert_eq!(fixture.count_duplicates(), 0);
    assert_eq!(fixture.pending().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_requeued_event_that_is_refused_again_is_parked_again_with_its_attempts() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_key(key("k0"), REFUSED);
    fixture.append_dealt(2, 1);
    let relay = fixture.start_relay("a");
    fixture.wait_for_letters(2).await;
    let all = DeadLetterFilter::default();
    fixture.store.requeue(&all).await.expect("requeues");
    let give_up = fixture.clock.elapsed() + Duration::from_secs(60);
    loop {
        let letters = fixture.dead_letters().await;
        if letters[0].state == DeadLetterState::Parked && letters[0].attempts > 1 {
            assert_eq!(states(&letters), [DeadLetterState::Parked, DeadLetterState::Waiting]);
            break;
        }
        assert!(fixture.clock.elapsed() < give_up, "{letters:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // Skipped: it stays to be seen, and the next one goes out.
    fixture.sink.heal_key(&key("k0"));
    let parked = DeadLetterFilter { state: Some(DeadLetterState::Parked), ..Default::default() };
    assert_eq!(fixture.store.skip(&parked).await.expect("skips"), 1);
    fixture.wait_for_delivered(1).await;
    assert_eq!(fixture.first_arrivals("k0"), [1]);
    assert_eq!(states(&fixture.wait_for_letters(1).await), [DeadLetterState::Skipped]);
    relay.stop().await;
}

/// An outage never counts as an attempt, however long; nothing is parked, all arrives.
#[tokio::test(start_paused = true)]
async fn an_outage_uses_up_no_attempts() {
    let fixture = Fixture::new(2);
    fixture.sink.set_outage(Some(TROUBLE));
    fixture.append_dealt(500, 50);
    let mut options = Fixture::sink_options();
    options.retry = quick_retries(3);
    let relay = fixture.start_with(Fixture::options("a"), options);
    tokio::time::sleep(Duration::from_secs(7_200)).await;
    assert!(fixture.dead_letters().await.is_empty());
    assert!(matches!(relay.status.snapshot().sinks[0].state, SinkState::Outage { .. }));
    let calls = relay.status.snapshot().sinks[0].calls;
    // The partitions share one probe a second.
    assert!(calls < 9_000, "an open circuit calls seldom: {calls} calls in two hours");
    fixture.sink.set_outage(None);
    fixture.wait_for_delivered(500).await;
    relay.stop().await;
    fixture.assert_all_in_order(500, 50);
    assert!(fixture.dead_letters().await.is_empty());
    assert_eq!(fixture.count_duplicates(), 0);
}

/// One key that always fails uses up its attempts and is parked, while the others flow.
#[tokio::test(start_paused = true)]
async fn a_key_that_fails_among_healthy_ones_is_parked_after_its_attempts() {
    let mut fixture = Fixture::new(1);
    let one = Capabilities {
        chain: Chain::One,
        max_batch_records: 1,
        max_in_flight: 16,
        ..fixture.sink.capabilities()
    };
    fixture.sink = fixture.sink.with_capabilities(one);
    fixture.sink.fail_key(key("poison"), TROUBLE);
    let mut options = Fixture::sink_options();
    options.retry = quick_retries(4);
    let relay = fixture.start_with(Fixture::options("a"), options);
    fixture.append(&[event("poison", 0), event("poison", 1)]);
    for n in 0..200 {
        fixture.append(&[event(&format!("k{n}"), n)]);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    fixture.wait_for_delivered(200).await;
    let letters = fixture.wait_for_letters(2).await;
    assert_eq!(states(&letters), [DeadLetterState::Parked, DeadLetterState::Waiting]);
    assert!(letters[0].attempts >= 4, "{}", letters[0].attempts);
    relay.stop().await;
}

/// Throttling uses up no attempts, however long it lasts.
#[tokio::test(start_paused = true)]
async fn patience_uses_up_no_attempts() {
    let mut fixture = Fixture::new(1);
    let one = Capabilities {
        chain: Chain::One,
        max_batch_records: 1,
        max_in_flight: 16,
        ..fixture.sink.capabilities()
    };
    fixture.sink = fixture.sink.with_capabilities(one);
    let busy = Fault::Refuse(ErrorKind::Throttled { retry_after: None });
    fixture.sink.fail_key(key("slow"), busy);
    let mut options = Fixture::sink_options();
    options.retry = quick_retries(4);
    let relay = fixture.start_with(Fixture::options("a"), options);
    fixture.append(&[event("slow", 0)]);
    for n in 0..200 {
        if n == 150 {
            fixture.sink.fail_key(key("slow"), TROUBLE);
        }
        fixture.append(&[event(&format!("k{n}"), n)]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        if n == 150 {
            // One attempt comes at least every 30 s.
            tokio::time::sleep(Duration::from_secs(31)).await;
            fixture.sink.heal_key(&key("slow"));
        }
    }
    fixture.wait_for_delivered(201).await;
    assert!(fixture.dead_letters().await.is_empty());
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn on_failure_skip_goes_on_with_the_key() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(3, 1);
    let first = {
        let relay = fixture.start_relay("a");
        fixture.wait_for_delivered(3).await;
        relay.stop().await;
        fixture.sink.deliveries()[0].event.id()
    };
    assert_ne!(first.as_uuid(), &uuid::Uuid::nil());
    fixture.sink.fail_next(1, REFUSED);
    let mut options = Fixture::sink_options();
    options.retry.on_failure = OnFailure::Skip;
    let relay = fixture.start_with(Fixture::options("b"), options);
    fixture.append(&[event("k0", 10), event("k0", 11)]);
    fixture.wait_for_delivered(4).await;
    assert_eq!(fixture.first_arrivals("k0"), [0, 1, 2, 11]);
    assert_eq!(states(&fixture.wait_for_letters(1).await), [DeadLetterState::Skipped]);
    relay.stop().await;
    assert_eq!(fixture.pending().await, 0);
}

#[tokio::test(start_paused = true)]
async fn on_failure_halt_stops_the_sink_and_says_so() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_next(1, REFUSED);
    let mut options = Fixture::sink_options();
    options.retry.on_failure = OnFailure::Halt;
    let relay = fixture.start_with(Fixture::options("a"), options.clone());
    fixture.append_dealt(3, 1);
    let status = relay.status.clone();
    fixture
        .wait_until("halted", |_| {
            matches!(status.snapshot().sinks[0].state, SinkState::Halted { .. })
        })
        .await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let snapshot = relay.status.snapshot();
    assert!(!snapshot.ready && snapshot.reasons[0].contains("halted"), "{:?}", snapshot.reasons);
    assert_eq!(fixture.sink.delivered(), 0);
    relay.stop().await;
    // A restart begins at the same event.
    let relay = fixture.start_with(Fixture::options("b"), options);
    fixture.wait_for_delivered(3).await;
    relay.stop().await;
    fixture.assert_all_in_order(3, 1);
}

/// A database that was replaced by another copy: the reader says so once, and the relay begins
/// again under a lease of its own.
#[tokio::test(start_paused = true)]
async fn a_source_that_fences_its_reader_is_read_again_from_the_checkpoint() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(20, 4);
    let fences = Arc::new(AtomicBool::new(false));
    let source = FencedSource { inner: fixture.source(), fences: Arc::clone(&fences) };
    let relay =
        Relay::builder(Arc::new(source), Arc::new(fixture.store.clone()), Fixture::options("a"))
            .clock(Arc::clone(&fixture.clock))
            .sink(Fixture::sink_options(), Arc::new(fixture.sink.clone()))
            .build()
            .expect("valid");
    let relay = start(relay);
    fixture.wait_for_delivered(20).await;
    fences.store(true, Ordering::SeqCst);
    fixture.append_dealt(20, 4);
    fixture.wait_for_delivered(40).await;
    assert!(!fences.load(Ordering::SeqCst), "the reader was fenced");
    assert!(relay.status.snapshot().ready, "{:?}", relay.status.snapshot().reasons);
    relay.stop().await;
    let deliveries = fixture.sink.deliveries();
    let ids: std::collections::HashSet<_> = deliveries.iter().map(|one| one.event.id()).collect();
    assert_eq!(ids.len(), 40, "every appended event arrived");
}

/// Its readers answer `Fenced` once when the flag is set.
struct FencedSource<S> {
    inner: Arc<S>,
    fences: Arc<AtomicBool>,
}

struct FencedReader {
    inner: Box<dyn Reader>,
    fences: Arc<AtomicBool>,
}

#[async_trait::async_trait]
impl<S: Source> Source for FencedSource<S> {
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
        let inner = self.inner.open(consumer, partition, from).await?;
        Ok(Box::new(FencedReader { inner, fences: Arc::clone(&self.fences) }))
    }
}

#[async_trait::async_trait]
impl Reader for FencedReader {
    async fn next(&mut self, limit: BatchLimit) -> Result<ReadOutcome> {
        let outcome = self.inner.next(limit).await?;
        if self.fences.swap(false, Ordering::SeqCst) {
            return Err(Error::fenced("the database was replaced by another copy"));
        }
        Ok(outcome)
    }

    fn confirmed(&mut self, position: &Position) {
        self.inner.confirmed(position);
    }
}

/// After any kind of failure, everything is sent again under the same id.
#[tokio::test(start_paused = true)]
async fn trouble_of_every_kind_ends_in_delivery_under_the_same_id() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(40, 4);
    for fault in [
        TROUBLE,
        Fault::LoseConfirm,
        Fault::Refuse(ErrorKind::Throttled { retry_after: Some(Duration::from_secs(2)) }),
    ] {
        fixture.sink.fail_next(5, fault);
        let relay = fixture.start_relay("a");
        fixture.append_dealt(40, 4);
        tokio::time::sleep(Duration::from_secs(30)).await;
        relay.stop().await;
    }
    let deliveries = fixture.sink.deliveries();
    let ids: std::collections::HashSet<_> = deliveries.iter().map(|one| one.event.id()).collect();
    assert_eq!(ids.len(), 160, "every appended event arrived");
    assert!(fixture.dead_letters().await.is_empty());
}

/// A key between attempts does not hold the checkpoint of all others back for ever.
#[tokio::test(start_paused = true)]
async fn a_failing_key_is_set_aside_before_the_window_is_full() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_key(key("slow"), TROUBLE);
    fixture.append(&[event("slow", 0), event("slow", 1)]);
    let mut options = Fixture::sink_options();
    options.retry = RetryPolicy::default().max_attempts(1_000);
    let relay = fixture.start_with(Fixture::options("a"), options);
    fixture.append_dealt(120_000, 1_000);
    fixture.wait_for_delivered(120_000).await;
    fixture.wait_for_letters(2).await;
    fixture.sink.heal_key(&key("slow"));
    fixture.wait_for_delivered(120_002).await;
    fixture.wait_for_letters(0).await;
    relay.stop().await;
    assert_eq!(fixture.first_arrivals("slow"), [0, 1]);
    assert_eq!(fixture.pending().await, 0);
}

/// published + parked + dropped + pending = appended, whatever happens to the events.
#[tokio::test(start_paused = true)]
async fn the_counts_add_up() {
    use postrider_core::Checkpoints;
    let fixture = Fixture::new(4);
    fixture.sink.fail_key(key("k3"), REFUSED);
    fixture.append_dealt(1_000, 10);
    let relay = fixture.start_relay("a");
    fixture.wait_for_delivered(900).await;
    fixture.wait_for_letters(100).await;
    let first = fixture.dead_letters().await[0].id;
    let one = DeadLetterFilter { ids: vec![first], ..Default::default() };
    assert_eq!(fixture.store.discard(&one).await.expect("discards"), 1);
    fixture.sink.heal_key(&key("k3"));
    fixture.wait_for_delivered(999).await;
    relay.stop().await;
    fixture.append_dealt(7, 7);
    let progress = fixture.store.progress().await.expect("answers");
    let sum =
        |of: fn(&postrider_core::ConsumerProgress) -> u64| -> u64 { progress.iter().map(of).sum() };
    let published = sum(|one| one.checkpoint.published);
    let parked = sum(|one| one.parked);
    let dropped = sum(|one| one.dropped);
    let pending = sum(|one| one.pending);
    assert_eq!((published, parked, dropped, pending), (999, 0, 1, 7));
}

/// Confirms up to three of a key's events in a call and gives the rest back.
struct PartialSink {
    inner: Arc<dyn Sink>,
    longest: std::sync::Mutex<Duration>,
}

#[async_trait::async_trait]
impl Sink for PartialSink {
    fn capabilities(&self) -> Capabilities {
        Capabilities { chain: Chain::Many, ..self.inner.capabilities() }
    }
    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        *self.longest.lock().expect("not poisoned") = batch.sending_time();
        let records = batch.records();
        let sent = records.len().min(3);
        let part = Publish::new(batch.partition(), &records[..sent]);
        let mut outcomes = self.inner.publish(part).await;
        outcomes.extend(records[sent..].iter().map(|_| Outcome::HeldBack));
        outcomes
    }
    async fn check(&self) -> Result<()> {
        self.inner.check().await
    }
    async fn close(&self) -> Result<()> {
        self.inner.close().await
    }
}

/// What a slow sink gives back unsent behind what it confirmed is no failure: it goes at once, in
/// order, without an attempt.
#[tokio::test(start_paused = true)]
async fn a_hot_key_gets_through_a_sink_that_gives_back_what_it_had_no_time_for() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(100, 1);
    let sink = Arc::new(PartialSink {
        inner: Arc::new(fixture.sink.clone()),
        longest: std::sync::Mutex::default(),
    });
    let began = fixture.clock.elapsed();
    let relay =
        Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), Fixture::options("a"))
            .clock(Arc::clone(&fixture.clock))
            .sink(Fixture::sink_options(), sink.clone())
            .build()
            .expect("valid options");
    let relay = start(relay);
    fixture.wait_for_delivered(100).await;
    assert!(fixture.clock.elapsed() - began < Duration::from_secs(1), "it waited between calls");
    assert_eq!(relay.status.snapshot().sinks[0].failures, 0);
    relay.stop().await;
    assert_eq!(fixture.first_arrivals("k0"), (0..100).collect::<Vec<_>>());
    assert_eq!(fixture.count_duplicates(), 0);
    assert_eq!(*sink.longest.lock().expect("not poisoned"), Duration::from_secs(10));
}
