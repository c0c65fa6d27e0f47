//! Faults, log lines and dead letters name their cause by a code.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use postrider_conformance::samples::{event, sized_event};
use postrider_core::codes::{
    LETTERS_OVERSIZE, NET_CONNECT, NET_LOGIN, RELAY_HALTED, RELAY_READY, RELAY_RETRY_AFTER,
    SINK_RIGHTS,
};
use postrider_core::{
    Capabilities, Code, Error, ErrorKind, OnFailure, Outcome, Publish, Result, Sink,
};
use postrider_relay::Relay;
use tokio::time::sleep;

use crate::destinations::Log;
use crate::fixture::{Fixture, RunningRelay, start};
use crate::hooked::{Call, HeartbeatMode, HookedStore};

struct RefusingSink(Capabilities, Error);

#[async_trait::async_trait]
impl Sink for RefusingSink {
    fn capabilities(&self) -> Capabilities {
        Capabilities { max_event_bytes: Some(1_000), ..self.0 }
    }

    fn size_code(&self) -> Option<&'static Code> {
        Some(LETTERS_OVERSIZE)
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        batch.records().iter().map(|_| Outcome::Failed(self.1.clone())).collect()
    }

    async fn check(&self) -> Result<()> {
        Ok(())
    }

    async fn close(&self) -> Result<()> {
        Ok(())
    }
}

fn start_refusing(fixture: &Fixture, error: Error, on_failure: OnFailure) -> RunningRelay {
    let mut options = Fixture::sink_options();
    options.retry.on_failure = on_failure;
    let relay =
        Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), Fixture::options("a"))
            .clock(Arc::clone(&fixture.clock))
            .sink(options, Arc::new(RefusingSink(fixture.sink.capabilities(), error)));
    start(relay.build().expect("valid options"))
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_listed_before_it_makes_the_relay_unready() {
    let fixture = Fixture::new(4);
    fixture.append_dealt(80, 80);
    let relay = start_refusing(&fixture, Error::transient("away"), OnFailure::Park);
    sleep(Duration::from_secs(18)).await;
    let faults = relay.status.list_faults();
    assert!(matches!(&faults[..], [fault] if !fault.is_unready), "{faults:?}");
    assert!(relay.status.snapshot().ready);
    relay.kill().await;
}

#[tokio::test(start_paused = true)]
async fn a_sink_that_fails_in_all_partitions_is_one_fault() {
    let pause = ErrorKind::Throttled { retry_after: Some(Duration::from_secs(600)) };
    for (kind, code) in [
        (ErrorKind::Transient, RELAY_READY),
        (pause, RELAY_RETRY_AFTER),
        (ErrorKind::Permanent, RELAY_HALTED),
    ] {
        let fixture = Fixture::new(4);
        fixture.append_dealt(80, 80);
        let error = Error::new(kind, "no").with_code(NET_CONNECT);
        let relay = start_refusing(&fixture, error, OnFailure::Halt);
        sleep(Duration::from_secs(40)).await;
        let faults = relay.status.list_faults();
        let [fault] = &faults[..] else { panic!("{faults:?}") };
        assert_eq!((fault.code, fault.cause), (code, Some(NET_CONNECT)));
        assert!(fault.is_of_sink && fault.lasted.as_secs() >= 20, "{fault:?}");
        assert_eq!(relay.status.snapshot().reasons, [fault.text.as_str()]);
        relay.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_login_stays_the_cause_when_the_leases_expire() {
    let fixture = Fixture::new(4);
    let refuses = Arc::new(AtomicBool::new(false));
    let is_refusing = Arc::clone(&refuses);
    let hook = move |_: Call| {
        let refuse = || Error::permanent("no login").with_code(NET_LOGIN);
        (Duration::from_millis(20), is_refusing.load(Ordering::Relaxed).then(refuse))
    };
    let relay = fixture.start_on_store(HookedStore {
        inner: fixture.store.clone(),
        hook: Arc::new(hook),
        heartbeats: HeartbeatMode::Bare,
    });
    sleep(Duration::from_secs(5)).await;
    refuses.store(true, Ordering::Relaxed);
    sleep(Duration::from_secs(2)).await;
    for _ in 0..1_000 {
        sleep(Duration::from_millis(10)).await;
        let faults = relay.status.list_faults();
        let [fault] = &faults[..] else { panic!("{faults:?}") };
        assert_eq!((fault.cause, fault.is_of_sink), (Some(NET_LOGIN), false));
    }
    relay.kill().await;
}

#[tokio::test(start_paused = true)]
async fn dead_letters_and_their_log_lines_carry_the_code() {
    let log = Log::default();
    let _taken = log.capture();
    let fixture = Fixture::new(1);
    fixture.append(&[sized_event("a", 1, 2_000), event("b", 2)]);
    let error = Error::permanent("no").with_code(SINK_RIGHTS);
    let relay = start_refusing(&fixture, error, OnFailure::Park);
    let letters = fixture.wait_for_letters(2).await;
    assert_eq!(letters[0].code_id(), Some(LETTERS_OVERSIZE.id));
    assert_eq!(letters[1].reason, "[sink.rights] no (parked by relay a)");
    assert_eq!((letters[1].reason_text(), letters[1].relay()), ("no", Some("a")));
    assert_eq!(log.count("error=no code=\"sink.rights\""), 1);
    relay.stop().await;
}
