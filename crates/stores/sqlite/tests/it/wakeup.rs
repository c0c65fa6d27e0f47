//! Waking waiting readers, and costing nothing while idle.

use std::sync::Arc;
use std::time::{Duration, Instant};

use postrider_app::Outbox;
use postrider_core::*;

use crate::support::*;

/// How soon a waiting reader hears of what `write` does.
async fn measure_wakeup(fixture: &Fixture, write: impl AsyncFnOnce()) -> Duration {
    let store = fixture.store.clone();
    let waiting = Arc::new(tokio::sync::Notify::new());
    let begun = Arc::clone(&waiting);
    let waiter = async move {
        begun.notify_one();
        store.changed().await;
        Instant::now()
    };
    let mut waiter = std::pin::pin!(waiter);
    // Lets the look-out take its first look, so that what comes now is news to it.
    let early = tokio::time::timeout(Duration::from_millis(100), &mut waiter).await;
    assert!(early.is_err(), "nothing has happened yet");
    let written = Instant::now();
    write().await;
    let heard = tokio::time::timeout(Duration::from_secs(10), waiter).await.expect("woken");
    heard.saturating_duration_since(written)
}

#[tokio::test]
async fn a_commit_through_the_store_wakes_its_readers() {
    let fixture = Fixture::new(1).await;
    let heard = measure_wakeup(&fixture, async || {
        fixture.append(vec![event("k", "1")]).await;
    })
    .await;
    assert!(heard < Duration::from_secs(1), "{heard:?}");
}

/// A commit through a connection of the application's own arrives as fast.
#[tokio::test]
async fn a_commit_by_somebody_else_wakes_readers_too() {
    let fixture = Fixture::new(1).await;
    let heard = measure_wakeup(&fixture, async || {
        let mut connection = fixture.connect();
        let tx = connection.transaction().expect("begin");
        Outbox::new().append_blocking(&tx, &[event("k", "1")]).expect("append");
        tx.commit().expect("commit");
    })
    .await;
    assert!(heard < Duration::from_secs(1), "{heard:?}");
}

/// A large transaction writes to the log long before it commits, so no watch reports its commit.
#[tokio::test]
async fn a_commit_long_after_its_first_write_wakes_readers() {
    let fixture = Fixture::new(1).await;
    let mut connection = fixture.connect();
    let tx = connection.transaction().expect("begin");
    Outbox::new().append_blocking(&tx, &[event("k", "1")]).expect("append");
    tx.cache_flush().expect("write to the log");
    let heard = measure_wakeup(&fixture, async move || tx.commit().expect("commit")).await;
    assert!(heard < Duration::from_secs(1), "{heard:?}");
}

/// Bookkeeping and idling wake nobody.
#[tokio::test]
async fn what_appends_nothing_wakes_nobody() {
    let fixture = Fixture::new(1).await;
    fixture.append(vec![event("k", "1")]).await;
    let store = fixture.store.clone();
    let _ = tokio::time::timeout(Duration::from_millis(100), store.changed()).await;
    let lease = fixture.acquire_lease(&p(0, 1), "r").await;
    let mut waiter = std::pin::pin!(store.changed());
    for _ in 0..20 {
        fixture.store.heartbeat(lease.group(), &[&lease], TTL).await.expect("renew");
        let woken = tokio::time::timeout(Duration::from_millis(10), &mut waiter).await;
        assert!(woken.is_err(), "a renewal is no news");
    }
}
