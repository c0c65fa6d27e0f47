//! A sink refuses a destination that would lose events: they wait, however the relay is set up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use postrider_conformance::samples::{consumer, event, key};
use postrider_core::codes::RELAY_READY;
use postrider_core::safety::refuse_unsafe;
use postrider_core::{
    Capabilities, Chain, DeadLetterState, OnFailure, Outcome, Publish, Result, Sink, StartFrom,
};
use postrider_relay::{Relay, Remaining, Replay};
use postrider_sink_memory::MemorySink;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::fixture::{Fixture, start};

const LEAKY: &postrider_core::Code = &postrider_core::Code {
    id: "broker.leaky",
    level: postrider_core::Level::Problem,
    step: postrider_core::Step::Safety,
    why: "events are lost",
    remedy: "repair it",
    is_remedy_general: true,
};

/// A sink whose destination for the key `k0` is unsafe until it is repaired.
struct GuardedSink {
    inner: MemorySink,
    is_repaired: AtomicBool,
}

impl GuardedSink {
    fn new(fixture: &Fixture) -> Arc<Self> {
        Arc::new(Self { inner: fixture.sink.clone(), is_repaired: AtomicBool::new(false) })
    }

    fn repair(&self) {
        self.is_repaired.store(true, Ordering::Relaxed);
    }
}

#[async_trait::async_trait]
impl Sink for GuardedSink {
    fn capabilities(&self) -> Capabilities {
        Capabilities { chain: Chain::One, max_batch_records: 1, ..self.inner.capabilities() }
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let is_guarded = *batch.records()[0].event.key() == key("k0");
        if is_guarded && !self.is_repaired.load(Ordering::Relaxed) {
            let refused = refuse_unsafe(vec![LEAKY.notice("the queue leaks")], &[]);
            return vec![Outcome::Failed(refused.expect_err("unsafe"))];
        }
        self.inner.publish(batch).await
    }

    async fn check(&self) -> Result<()> {
        Ok(())
    }

    async fn close(&self) -> Result<()> {
        Ok(())
    }
}

fn build_relay(fixture: &Fixture, sink: &Arc<GuardedSink>, on_failure: OnFailure) -> Relay {
    let mut options = Fixture::sink_options();
    options.retry = options.retry.max_attempts(1).on_failure(on_failure);
    let relay =
        Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), Fixture::options("a"))
            .clock(Arc::clone(&fixture.clock))
            .sink(options, sink.clone());
    relay.build().expect("valid options")
}

/// The first relay's stop stores the waiting events as requeued dead letters, for the second.
#[tokio::test(start_paused = true)]
async fn its_events_wait_while_others_flow_and_all_arrive_after_the_repair() {
    for on_failure in [OnFailure::Park, OnFailure::Skip, OnFailure::Halt] {
        let fixture = Fixture::new(1);
        let sink = GuardedSink::new(&fixture);
        let mut relay = start(build_relay(&fixture, &sink, on_failure));
        for n in 0..400 {
            fixture.append(&[event(&format!("k{}", n % 2), n)]);
            sleep(Duration::from_secs(1)).await;
            let faults = relay.status.list_faults();
            let [fault] = &faults[..] else { panic!("{n}: {faults:?}") };
            assert_eq!((fault.code, fault.cause), (RELAY_READY, Some(LEAKY)));
            assert!(fault.is_unready && fault.stuck.is_empty(), "{fault:?}");
            assert!(fault.text.contains("repair it"), "{fault:?}");
            if n == 201 {
                relay.stop().await;
                relay = start(build_relay(&fixture, &sink, on_failure));
            }
        }
        assert_eq!(fixture.sink.delivered(), 200);
        let states = Vec::from_iter(fixture.dead_letters().await.iter().map(|one| one.state));
        assert_eq!(states[0], DeadLetterState::Requeued);
        assert!(states[1..].iter().all(|state| *state == DeadLetterState::Waiting), "{states:?}");
        sink.repair();
        fixture.wait_for_delivered(400).await;
        sleep(Duration::from_secs(1)).await;
        assert!(relay.status.snapshot().ready);
        relay.stop().await;
        fixture.assert_all_in_order(400, 2);
        assert_eq!(fixture.count_duplicates(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_run_delivers_the_other_events_and_then_ends_with_the_remedy() {
    let fixture = Fixture::new(2);
    fixture.sink.set_latency(Duration::from_millis(100));
    fixture.append_dealt(400, 4);
    let sink = GuardedSink::new(&fixture);
    let run = build_relay(&fixture, &sink, OnFailure::Park).run_once(CancellationToken::new());
    let report = run.await.expect("it runs");
    assert_eq!((report.remaining, report.published), (Remaining::Events, 300));
    assert!(report.reasons.concat().contains("repair it"), "{report:?}");
    assert!(fixture.clock.elapsed() < Duration::from_secs(16));
}

#[tokio::test(start_paused = true)]
async fn a_replay_waits_for_the_repair() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(10, 2);
    let sink = GuardedSink::new(&fixture);
    let feed = Arc::new(fixture.store.clone());
    let mut replay = Replay::new(feed, StartFrom::Oldest, Arc::clone(&fixture.clock));
    replay.sink = Some(sink.clone());
    replay.retry.max_attempts = 1;
    let repair = async {
        sleep(Duration::from_secs(600)).await;
        sink.repair();
    };
    let name = consumer("replay");
    let (report, ()) = tokio::join!(replay.run(&name, |_| {}), repair);
    assert_eq!(report.expect("the feed can be read").progress.published, 10);
    fixture.assert_all_in_order(10, 2);
}
