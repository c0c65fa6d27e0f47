//! Whether an event or its relay is at fault, under light traffic and beside other relays.

use std::time::Duration;

use postrider_conformance::samples::{event, key};
use postrider_core::{ErrorKind, codes, key_hash};
use postrider_sink_memory::Fault;
use tokio::time::sleep;

use crate::fixture::{Fixture, RunningRelay};

const SECOND: Duration = Duration::from_secs(1);
const AWAY: Fault = Fault::Refuse(ErrorKind::Transient);
const REFUSED: Fault = Fault::Refuse(ErrorKind::Permanent);

/// Returns keys of one of two partitions.
fn list_keys(partition: u32) -> impl Iterator<Item = String> {
    (0..).map(|n| format!("k{n}")).filter(move |it| key_hash(&key(it)) % 2 == partition)
}

/// Lets `count` keys of one partition fail, while the other gets an event every ten seconds.
async fn fail_beside_light_traffic(count: usize, check: impl Fn(&RunningRelay)) -> usize {
    let fixture = Fixture::new(2);
    let relay = fixture.start_relay("a");
    for bad in list_keys(0).take(count) {
        fixture.sink.fail_key(key(&bad), AWAY);
        fixture.append(&[event(&bad, 0)]);
    }
    let good = list_keys(1).next().expect("a key");
    for n in 0..30 {
        sleep(SECOND * 10).await;
        fixture.append(&[event(&good, n)]);
        if n == 3 {
            check(&relay);
        }
    }
    relay.stop().await;
    let letters = fixture.dead_letters().await;
    letters.iter().filter(|letter| letter.state.as_str() == "parked").count()
}

#[tokio::test(start_paused = true)]
async fn a_bad_event_alone_in_its_partition_is_named_leaves_the_relay_ready_and_is_parked() {
    let parked = fail_beside_light_traffic(1, |relay| {
        let faults = relay.status.list_faults();
        assert_eq!((faults.len(), faults[0].code), (1, codes::EVENT_STUCK));
        assert_eq!(faults[0].stuck[0].key.as_str(), list_keys(0).next().unwrap());
        assert!(relay.status.snapshot().ready);
    });
    assert_eq!(parked.await, 1);
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_one_partition_blames_and_parks_no_event() {
    let parked = fail_beside_light_traffic(5, |relay| {
        assert!(relay.status.list_faults().iter().all(|fault| fault.stuck.is_empty()));
        assert!(!relay.status.snapshot().ready);
    });
    assert_eq!(parked.await, 0);
}

/// Starts relays that compare themselves, and lets the sink refuse forty keys after a good start.
async fn refuse_everything(names: &[&str]) -> (Fixture, Vec<RunningRelay>) {
    let fixture = Fixture::new(2);
    let relays = Vec::from_iter(names.iter().map(|name| fixture.start_relay(name)));
    relays.iter().for_each(|relay| relay.status.begin_comparing());
    sleep(SECOND * 10).await;
    fixture.append_dealt(40, 40);
    fixture.wait_for_delivered(40).await;
    fixture.sink.set_outage(Some(REFUSED));
    fixture.append_dealt(40, 40);
    (fixture, relays)
}

#[tokio::test(start_paused = true)]
async fn beside_a_peer_one_refusal_is_parked_at_once_and_the_others_after_the_comparison() {
    let (fixture, _relays) = refuse_everything(&["a", "b"]).await;
    sleep(SECOND * 35).await;
    assert_eq!(fixture.dead_letters().await.len(), 2);
    sleep(SECOND * 15).await;
    assert_eq!(fixture.dead_letters().await.len(), 40);
}

#[tokio::test(start_paused = true)]
async fn a_relay_without_a_peer_parks_every_refusal_at_once() {
    let (fixture, _relays) = refuse_everything(&["a"]).await;
    sleep(SECOND).await;
    assert_eq!(fixture.dead_letters().await.len(), 40);
}
