//! Several relays in one process: their names, and what they share.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use metrics_exporter_prometheus::PrometheusBuilder;
use postrider_conformance::samples::{key, sized_event};
use postrider_core::ErrorKind;
use postrider_relay::{Keeper, Relay, Shared};
use postrider_sink_memory::Fault;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::destinations::Log;
use crate::fixture::Fixture;
use crate::hooked::{Call, HeartbeatMode, HookedStore};

#[tokio::test(start_paused = true)]
async fn every_metric_and_log_line_names_the_route_if_there_is_one() {
    for route in [None, Some("shop")] {
        let log = Log::default();
        let _taken = log.capture();
        let recorder = PrometheusBuilder::new().build_recorder();
        let _recording = metrics::set_default_local_recorder(&recorder);
        let fixture = Fixture::new(2);
        fixture.sink.fail_key(key("k0"), Fault::Refuse(ErrorKind::Permanent));
        fixture.append_dealt(4, 4);
        let mut options = Fixture::options("a");
        options.route = route.map(str::to_owned);
        let relay = Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), options)
            .clock(Arc::clone(&fixture.clock))
            .sink(Fixture::sink_options(), Arc::new(fixture.sink.clone()));
        let run = relay.build().unwrap().run(CancellationToken::new());
        let run = run.instrument(tracing::error_span!("route", route));
        timeout(Duration::from_secs(3), run).await.unwrap_err();
        let text = recorder.handle().render();
        assert!(text.contains("postrider_ready"), "{text}");
        for line in text.lines().filter(|line| line.starts_with("postrider_")) {
            assert_eq!(line.contains("route="), route.is_some(), "{line}");
        }
        assert_eq!(log.count("dead_letter_created"), 1);
        assert_eq!(log.count("route=\"shop\""), route.map_or(0, |_| log.count("event=")));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stuck_sink_holds_only_its_part_of_a_shared_budget() {
    let mut options = Fixture::options("a");
    options.shared = Some(Shared::new(8 << 20));
    let fixtures = [Fixture::new(1), Fixture::new(1)];
    let [stuck, flowing] =
        fixtures.each_ref().map(|one| one.start_with(options.clone(), Fixture::sink_options()));
    fixtures[0].sink.hold();
    sleep(Duration::from_secs(1)).await;
    for number in 0..200 {
        fixtures.iter().for_each(|one| one.append(&[sized_event("k", number, 64 << 10)]));
    }
    fixtures[1].wait_for_delivered(200).await;
    sleep(Duration::from_secs(5)).await;
    let count_mib = || stuck.status.snapshot().sinks[0].in_flight_bytes >> 20;
    assert_eq!(count_mib(), 4);
    flowing.kill().await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(count_mib(), 8);
    stuck.kill().await;
}

/// In real time, because the thread has its own timer.
#[tokio::test]
async fn one_thread_renews_all_leases_though_a_database_hangs() {
    let mut options = Fixture::options("a");
    options.shared = Some(Shared::new(8 << 20));
    options.keeper = Keeper::OwnThread;
    options.lease_ttl = Duration::from_millis(500);
    let (sender, mut renewals) = tokio::sync::mpsc::unbounded_channel();
    let mut threads = HashSet::new();
    let mut relays = Vec::new();
    for (wait, count) in [(Duration::from_secs(600), 1), (Duration::ZERO, 3)] {
        let fixture = Fixture::new(1);
        let sender = sender.clone();
        let hook = move |call| {
            let is_renewal =
                call == Call::Heartbeat && sender.send(std::thread::current().id()).is_ok();
            (if is_renewal { wait } else { Duration::ZERO }, None)
        };
        let store = Arc::new(HookedStore {
            inner: fixture.store.clone(),
            hook: Arc::new(hook),
            heartbeats: HeartbeatMode::WithNews,
        });
        let sink = Fixture::sink_options();
        relays.push(fixture.start_on(fixture.source(), store, options.clone(), sink));
        for _ in 0..count {
            threads.extend(timeout(Duration::from_secs(60), renewals.recv()).await.unwrap());
        }
    }
    assert!(threads.len() == 1 && !threads.contains(&std::thread::current().id()));
    relays.remove(1).stop().await;
    relays.remove(0).kill().await;
}
