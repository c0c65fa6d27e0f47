//! What a failure leaves behind: in the dead letter, the status and the log.

use std::sync::Arc;
use std::time::Duration;

use postrider_conformance::samples::{consumer, event, key};
use postrider_core::{DeadLetterFilter, DeadLetters, ErrorKind};
use postrider_relay::Relay;
use postrider_sink_memory::Fault;
use tokio::time::sleep;

use crate::destinations::Log;
use crate::fixture::{Fixture, SINK, SharedSink, start};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn a_dead_letter_keeps_its_attempts_across_a_requeue() {
    let log = Log::default();
    let _guard = log.capture();
    let fixture = Fixture::new(1);
    let throttled = ErrorKind::Throttled { retry_after: Some(SECOND * 10) };
    fixture.sink.fail_key(key("k"), Fault::Refuse(throttled));
    let id = fixture.store.append(&[event("k", 0), event("k", 1)]).expect("appends")[0];
    let relay = fixture.start_relay("a");
    sleep(SECOND * 4).await;
    let next = relay.status.snapshot().sinks[0].next_retry.expect("one waits");
    assert!((SECOND * 5..SECOND * 9).contains(&next), "{next:?}");
    fixture.sink.fail_key(key("k"), Fault::Refuse(ErrorKind::Permanent));
    let letters = fixture.wait_for_letters(2).await;
    let head = DeadLetterFilter { ids: vec![letters[0].id], ..DeadLetterFilter::default() };
    sleep(SECOND).await;
    fixture.store.requeue(&head).await.expect("requeues");
    sleep(SECOND * 5).await;

    let failures = relay.status.list_failures(&consumer(SINK));
    assert_eq!(Vec::from_iter(failures.iter().map(|one| one.event_id)), [Some(id); 3]);
    let expected: Vec<_> = failures.iter().rev().map(|one| one.error.to_attempt(one.at)).collect();
    assert_eq!(fixture.store.attempt_log(letters[0].id).await.expect("reads").as_slice(), expected);
    assert_eq!(fixture.store.attempt_log(letters[1].id).await.expect("reads").as_slice(), []);
    assert_eq!(relay.status.snapshot().sinks[0].next_retry, None);
    assert_eq!(log.count(&id.to_string()), 2);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_an_outage_is_logged_for_a_single_key_and_after_a_reload() {
    for (keys, line) in [(1, "delivery_recovered"), (5, "sink_recovered")] {
        let log = Log::default();
        let _guard = log.capture();
        let fixture = Fixture::new(1);
        fixture.sink.set_outage(Some(Fault::Refuse(ErrorKind::Transient)));
        fixture.append_dealt(keys, keys);
        let sink = || Arc::new(SharedSink(fixture.sink.clone()));
        let store = Arc::new(fixture.store.clone());
        let builder = Relay::builder(fixture.source(), store, Fixture::options("a"));
        let builder = builder.clock(Arc::clone(&fixture.clock));
        let relay = builder.sink(Fixture::sink_options(), sink()).build().expect("valid");
        let sinks = relay.sinks();
        let relay = start(relay);
        sleep(SECOND * 60).await;
        assert_eq!(relay.status.list_failures(&consumer(SINK)).len(), 20);
        assert!(relay.status.snapshot().sinks[0].next_retry.is_some_and(|next| next <= SECOND));
        if keys > 1 {
            sinks.replace(vec![(Fixture::sink_options(), sink())]).await.expect("replaces");
        }
        fixture.sink.set_outage(None);
        fixture.wait_for_delivered(keys).await;
        relay.stop().await;
        assert_eq!((log.count(line), log.count("_recovered")), (1, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn refusals_stay_recent_until_the_sink_confirms_an_event_again() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_key(key("bad"), Fault::Refuse(ErrorKind::Permanent));
    fixture.append(&[event("bad", 0)]);
    let relay = fixture.start_relay("a");
    let count = || {
        let counts = relay.status.count_attempts(&consumer(SINK));
        [counts.refusals, counts.retries, counts.recent_failures, counts.recent]
    };
    fixture.wait_for_letters(1).await;
    sleep(SECOND * 600).await;
    assert_eq!(count(), [1, 0, 1, 1]);
    fixture.append(&[event("good", 1), event("good", 2)]);
    sleep(SECOND * 20).await;
    assert_eq!(count(), [1, 0, 0, 2]);
    sleep(SECOND * 70).await;
    assert_eq!(count(), [1, 0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_delivery_is_remembered_with_its_attempts_until_8192_others_follow() {
    let fixture = Fixture::new(1);
    let throttled = ErrorKind::Throttled { retry_after: Some(SECOND * 10) };
    fixture.sink.set_outage(Some(Fault::Refuse(throttled)));
    let ids = fixture.store.append(&[event("k", 0), event("k", 1)]).expect("appends");
    let relay = fixture.start_relay("a");
    let find = |index: usize| relay.status.find_delivery(&consumer(SINK), ids[index]);
    sleep(SECOND * 4).await;
    assert_eq!(find(0), None);
    let repaired_at = fixture.clock.now();
    fixture.sink.set_outage(None);
    sleep(SECOND * 60).await;
    assert_eq!([0, 1].map(|index| find(index).map(|one| one.attempts)), [Some(2), Some(1)]);
    assert!(find(0).is_some_and(|one| one.at > repaired_at));

    fixture.append_dealt(8_191, 100);
    fixture.wait_for_delivered(8_193).await;
    sleep(SECOND).await;
    assert_eq!([0, 1].map(|index| find(index).is_some()), [false, true]);
}
