//! Subscriptions: a function that gets batches, and has its own checkpoints.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_conformance::samples::{consumer, number, relay as instance};
use postrider_core::Error;
use postrider_relay::{Delivery, Subscription, SubscriptionOptions};
use tokio_util::sync::CancellationToken;

use crate::fixture::Fixture;
use crate::hooked::{Call, HeartbeatMode, HookedStore};

fn subscription(fixture: &Fixture, name: &str, id: &str) -> Subscription {
    let options = SubscriptionOptions::new(consumer(name), instance(id));
    Subscription::new(fixture.source(), Arc::new(fixture.store.clone()), options)
        .clock(Arc::clone(&fixture.clock), postrider_relay::Keeper::SameRuntime)
}

#[tokio::test(start_paused = true)]
async fn two_subscribers_each_see_everything_in_order_and_resume_where_they_stopped() {
    let fixture = Fixture::new(2);
    fixture.append_dealt(6_000, 7);
    for name in ["billing", "search"] {
        let seen: Arc<Mutex<Vec<(String, u64)>>> = Arc::default();
        for life in 0..20 {
            if seen.lock().expect("no holder panics").len() == 6_000 {
                break;
            }
            let stop = CancellationToken::new();
            let log = Arc::clone(&seen);
            let enough = stop.clone();
            let goal = (1_500 * (life + 1)).min(6_000);
            let handler = move |delivery: Delivery| {
                let log = Arc::clone(&log);
                let enough = enough.clone();
                async move {
                    let mut log = log.lock().expect("no holder panics");
                    for record in &delivery.records {
                        log.push((record.event.key().to_string(), number(&record.event)));
                    }
                    if log.len() >= goal {
                        enough.cancel();
                    }
                    Ok(())
                }
            };
            let life = format!("{name}-{life}");
            subscription(&fixture, name, &life).run(handler, stop).await.expect("ends well");
        }
        let seen = seen.lock().expect("no holder panics");
        assert_eq!(seen.len(), 6_000, "{name} saw each event once");
        for k in 0..7 {
            let of_key = |(key, _): &&(String, u64)| *key == format!("k{k}");
            let numbers: Vec<u64> = seen.iter().filter(of_key).map(|(_, n)| *n).collect();
            assert_eq!(numbers, (0..6_000).filter(|n| n % 7 == k).collect::<Vec<_>>());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_fails_for_now_gets_the_same_batch_again() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(10, 1);
    let attempts = Arc::new(AtomicU32::new(0));
    let stop = CancellationToken::new();
    let count = Arc::clone(&attempts);
    let done = stop.clone();
    let handler = move |delivery: Delivery| {
        let count = Arc::clone(&count);
        let done = done.clone();
        async move {
            assert_eq!(number(&delivery.records[0].event), 0);
            if count.fetch_add(1, Ordering::Relaxed) < 20 {
                return Err(Error::transient("not yet"));
            }
            done.cancel();
            Ok(())
        }
    };
    subscription(&fixture, "s", "i").run(handler, stop).await.expect("ends well");
    assert_eq!(attempts.load(Ordering::Relaxed), 21);
    assert_eq!(fixture.pending().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_refuses_halts_its_partition_and_loses_nothing() {
    let fixture = Fixture::new(1);
    fixture.append_dealt(10, 1);
    let stop = CancellationToken::new();
    let subscriber = subscription(&fixture, "s", "i");
    let status = subscriber.status();
    let refuse = |_: Delivery| async { Err(Error::permanent("never")) };
    let run = subscriber.run(refuse, stop.clone());
    let watch = async {
        fixture
            .wait_until("halted", |_| {
                status.snapshot().reasons.iter().any(|reason| reason.contains("never"))
            })
            .await;
        tokio::time::sleep(Duration::from_secs(10)).await;
        stop.cancel();
    };
    let (ended, ()) = tokio::join!(run, watch);
    ended.expect("ends well");
    assert_eq!(fixture.pending().await, 10, "its checkpoint stands where it began");
}

/// A stop ends a subscription also while the database answers nothing but "not now".
#[tokio::test(start_paused = true)]
async fn a_stop_does_not_wait_for_a_database_in_trouble() {
    let fixture = Fixture::new(1);
    let hook = |call| {
        let error = (call == Call::Checkpoint).then(|| Error::transient("not now"));
        (Duration::ZERO, error)
    };
    let store = Arc::new(HookedStore {
        inner: fixture.store.clone(),
        hook: Arc::new(hook),
        heartbeats: HeartbeatMode::Bare,
    });
    let options = SubscriptionOptions::new(consumer("s"), instance("i"));
    let subscriber = Subscription::new(fixture.source(), store, options)
        .clock(Arc::clone(&fixture.clock), postrider_relay::Keeper::SameRuntime);
    let stop = CancellationToken::new();
    let stopping = async {
        tokio::time::sleep(Duration::from_secs(30)).await;
        stop.cancel();
    };
    let run = subscriber.run(|_: Delivery| async { Ok(()) }, stop.clone());
    let ended = async { tokio::time::timeout(Duration::from_secs(60), run).await };
    let (ended, ()) = tokio::join!(ended, stopping);
    ended.expect("it ends").expect("ends well");
}

#[tokio::test(start_paused = true)]
async fn a_subscription_alone_gets_an_event_for_later_at_its_time() -> Result<(), Error> {
    let fixture = Fixture::new(1);
    let due = fixture.clock.now().plus(Duration::from_millis(30_500));
    let builder = postrider_core::NewEvent::builder("k".parse()?, "t".parse()?, "e".parse()?);
    fixture.append(&[builder.not_before(due).build()?]);
    let stop = CancellationToken::new();
    let enough = stop.clone();
    let handler = move |delivery: Delivery| {
        assert_eq!(delivery.records[0].appended_at, due);
        enough.cancel();
        async { Ok(()) }
    };
    let run = subscription(&fixture, "billing", "a").run(handler, stop);
    tokio::time::timeout(Duration::from_secs(32), run).await.expect("it arrives")
}
