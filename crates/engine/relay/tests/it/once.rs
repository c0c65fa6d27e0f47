//! A relay that runs once: when it ends, and what it says is left.

use std::sync::Arc;
use std::time::Duration;

use postrider_conformance::samples::{event, group, key};
use postrider_core::{
    ContentType, DeadLetterFilter, DeadLetters, ErrorKind, EventType, Leases, NewEvent,
    RetentionPolicy, Topic,
};
use postrider_relay::{OnceReport, Relay, RelayOptions, Remaining, Retain};
use postrider_sink_memory::Fault;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::fixture::{Fixture, SharedSink};
use crate::hooked::{Call, HeartbeatMode, HookedStore};

async fn run_with(fixture: &Fixture, options: RelayOptions, stop: CancellationToken) -> OnceReport {
    let relay = Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), options)
        .clock(Arc::clone(&fixture.clock))
        .sink(Fixture::sink_options(), Arc::new(SharedSink(fixture.sink.clone())));
    relay.build().expect("valid options").run_once(stop).await.expect("it runs")
}

async fn run(fixture: &Fixture, name: &str) -> OnceReport {
    run_with(fixture, Fixture::options(name), CancellationToken::new()).await
}

#[tokio::test(start_paused = true)]
async fn it_delivers_what_is_pending_and_releases_its_leases() {
    let fixture = Fixture::new(4);
    assert_eq!(run(&fixture, "idle").await.remaining, Remaining::Nothing);
    fixture.append_dealt(3_000, 20);
    let report = run(&fixture, "a").await;
    assert_eq!((report.remaining, report.published), (Remaining::Nothing, 3_000));
    fixture.assert_all_in_order(3_000, 20);
    assert_eq!((fixture.pending().await, fixture.count_duplicates()), (0, 0));
    let leases = fixture.store.leases(&group("relays")).await.expect("listed");
    assert!(leases.iter().all(|lease| lease.remaining.is_zero()), "{leases:?}");
    assert!(fixture.clock.elapsed() < Duration::from_secs(2));
}

#[tokio::test(start_paused = true)]
async fn writers_that_are_faster_than_the_sink_do_not_prolong_it() {
    let fixture = Fixture::new(2);
    fixture.sink.set_latency(Duration::from_millis(100));
    fixture.append_dealt(40, 4);
    let write = async {
        for n in 40..20_000 {
            fixture.append(&[event(&format!("k{}", n % 4), n)]);
            sleep(Duration::from_millis(2)).await;
        }
    };
    let report = tokio::select! {
        biased;
        report = run(&fixture, "a") => report,
        () = write => panic!("the run outlasted the writer"),
    };
    assert_eq!(report.remaining, Remaining::Nothing);
    assert!((0..4).all(|k| fixture.first_arrivals(&format!("k{k}")).contains(&(36 + k))));
}

#[tokio::test(start_paused = true)]
async fn it_gives_up_on_a_sink_that_is_down_and_the_next_run_goes_on() {
    let fixture = Fixture::new(2);
    fixture.append_dealt(10, 2);
    fixture.sink.set_outage(Some(Fault::Refuse(ErrorKind::Transient)));
    let report = run(&fixture, "a").await;
    assert_eq!(report.remaining, Remaining::Events);
    assert!(report.reasons.concat().contains("\"broker\" has pending events"), "{report:?}");
    assert!(fixture.clock.elapsed() < Duration::from_secs(45));
    fixture.sink.set_outage(None);
    assert_eq!(run(&fixture, "b").await.remaining, Remaining::Nothing);
    fixture.assert_all_in_order(10, 2);
}

#[tokio::test(start_paused = true)]
async fn a_slow_sink_is_awaited_unless_the_run_is_stopped() {
    let fixture = Fixture::new(1);
    fixture.sink.set_latency(Duration::from_secs(20));
    fixture.append_dealt(5_000, 50);
    let stop = CancellationToken::new();
    let limit = async {
        sleep(Duration::from_secs(7)).await;
        stop.cancel();
    };
    let (report, ()) = tokio::join!(run_with(&fixture, Fixture::options("a"), stop.clone()), limit);
    assert_eq!(report.remaining, Remaining::Events);
    assert_eq!(run(&fixture, "b").await.remaining, Remaining::Nothing);
    fixture.assert_all_in_order(5_000, 50);
}

#[tokio::test(start_paused = true)]
async fn dead_letters_are_reported_until_a_run_has_delivered_them() {
    let fixture = Fixture::new(2);
    fixture.append_dealt(900, 3);
    fixture.sink.fail_key(key("k1"), Fault::Refuse(ErrorKind::Permanent));
    for name in ["a", "b"] {
        assert_eq!(run(&fixture, name).await.remaining, Remaining::DeadLetters);
    }
    fixture.sink.heal_key(&key("k1"));
    fixture.store.requeue(&DeadLetterFilter::default()).await.expect("requeued");
    assert_eq!(run(&fixture, "c").await.remaining, Remaining::Nothing);
    fixture.assert_all_in_order(900, 3);
}

#[tokio::test(start_paused = true)]
async fn it_follows_raised_partitions_and_takes_the_events_that_are_due() {
    let fixture = Fixture::new(2);
    fixture.append_dealt(20, 4);
    assert_eq!(run(&fixture, "a").await.remaining, Remaining::Nothing);
    for count in [4, 8] {
        fixture.store.raise_partitions(count).expect("raised");
    }
    fixture.append(&[event("k0", 20)]);
    let build = |seconds| {
        let names = (Topic::new("t").expect("valid"), EventType::new("T").expect("valid"));
        let later = NewEvent::builder(key("later"), names.0, names.1)
            .payload(ContentType::new("application/json").expect("valid"), "{}")
            .not_before(fixture.clock.now().plus(Duration::from_secs(seconds)));
        later.build().expect("valid")
    };
    fixture.append(&Vec::from_iter([5; 450].into_iter().chain([3_600]).map(build)));
    sleep(Duration::from_secs(6)).await;
    let report = run(&fixture, "b").await;
    assert_eq!((report.remaining, report.published), (Remaining::Nothing, 451));
}

#[tokio::test(start_paused = true)]
async fn it_ends_after_a_killed_relay_and_beside_a_steady_one() {
    let fixture = Fixture::new(4);
    fixture.append_dealt(8, 8);
    let killed = fixture.start_relay("killed");
    fixture.wait_for_delivered(8).await;
    killed.kill().await;
    fixture.append(&Vec::from_iter((8..16).map(|n| event(&format!("k{}", n % 8), n))));
    assert_eq!(run(&fixture, "a").await.remaining, Remaining::Nothing);
    fixture.assert_all_in_order(16, 8);

    let steady = fixture.start_relay("steady");
    sleep(Duration::from_secs(1)).await;
    fixture.append(&Vec::from_iter((16..24).map(|n| event(&format!("k{}", n % 8), n))));
    let (one, other) = tokio::join!(run(&fixture, "b"), run(&fixture, "c"));
    assert_eq!([one.remaining, other.remaining], [Remaining::Nothing; 2]);
    fixture.assert_all_in_order(24, 8);
    steady.stop().await;
}

#[tokio::test(start_paused = true)]
async fn it_prunes_more_than_one_batch() {
    use postrider_core::Retention;

    let fixture = Fixture::new(2);
    fixture.append_dealt(100, 4);
    sleep(Duration::from_secs(120)).await;
    let policy = RetentionPolicy { keep: Duration::from_secs(60), batch: 10, dry_run: false };
    let mut options = Fixture::options("a");
    options.retention = Some(Retain { every: Duration::from_secs(60), policy });
    run_with(&fixture, options, CancellationToken::new()).await;
    fixture.assert_all_in_order(100, 4);
    assert_eq!(fixture.store.prune(None, &policy).await.expect("pruned").events, 0);
}

#[tokio::test(start_paused = true)]
async fn a_last_check_that_does_not_finish_is_given_as_a_reason() {
    let fixture = Fixture::new(1);
    let hook = |call| (Duration::from_secs(if call == Call::Checkpoint { 10 } else { 0 }), None);
    let store = HookedStore {
        inner: fixture.store.clone(),
        hook: Arc::new(hook),
        heartbeats: HeartbeatMode::Bare,
    };
    let relay = Relay::builder(fixture.source(), Arc::new(store), Fixture::options("a"))
        .clock(Arc::clone(&fixture.clock))
        .sink(Fixture::sink_options(), Arc::new(SharedSink(fixture.sink.clone())));
    let stop = CancellationToken::new();
    stop.cancel();
    let report = relay.build().expect("valid options").run_once(stop).await.expect("it runs");
    assert_eq!(report.remaining, Remaining::Events);
    assert!(report.reasons.concat().contains("the last check"), "{report:?}");
}

#[tokio::test(start_paused = true)]
async fn it_waits_for_a_call_within_the_publish_timeout() {
    let fixture = Fixture::new(1);
    fixture.sink.set_latency(Duration::from_secs(45));
    fixture.append_dealt(1, 1);
    let mut sink = Fixture::sink_options();
    sink.publish_timeout = Duration::from_secs(120);
    let store = Arc::new(fixture.store.clone());
    let relay = Relay::builder(fixture.source(), store, Fixture::options("a"))
        .clock(Arc::clone(&fixture.clock))
        .sink(sink, Arc::new(SharedSink(fixture.sink.clone())));
    let report = relay.build().expect("valid").run_once(CancellationToken::new()).await;
    assert_eq!(report.expect("it runs").remaining, Remaining::Nothing);
    assert_eq!(fixture.count_duplicates(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_run_with_a_deadline_outlasts_an_outage() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(1, 1);
    fixture.sink.set_outage(Some(Fault::Refuse(ErrorKind::Transient)));
    let store = Arc::new(fixture.store.clone());
    let mut options = Fixture::options("a");
    options.has_deadline = true;
    let relay = Relay::builder(fixture.source(), store, options)
        .clock(Arc::clone(&fixture.clock))
        .sink(Fixture::sink_options(), Arc::new(SharedSink(fixture.sink.clone())));
    let run = relay.build().expect("valid").run_once(CancellationToken::new());
    let (report, ()) = tokio::join!(run, async {
        sleep(Duration::from_secs(100)).await;
        fixture.sink.set_outage(None);
    });
    let report = report.expect("it runs");
    assert_eq!((report.remaining, report.undone.len()), (Remaining::Nothing, 0));
}
