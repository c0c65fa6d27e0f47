//! The client against Postrider's server on SQLite.
//!
//! An event's key is its number modulo 10, and its topic is `even` or `odd`.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use postrider_app::Outbox;
use postrider_core::{
    ContentType, ErrorKind, EventType, Key, NewEvent, PollInterval, Retention, RetentionPolicy,
    Topic,
};
use postrider_relay::SystemClock;
use postrider_serve::{FeedServer, ReaderConfig, ServeConfig};
use postrider_store_sqlite::{SqliteConfig, SqliteStore};
use tempfile::TempDir;

use crate::harness::{Feed, TOKEN};

async fn start(keep_cursor: bool) -> (Feed, SqliteStore, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let config = SqliteConfig::new(folder.path().join("app.db")).partitions(2_u32);
    let store = SqliteStore::open(config).await.unwrap();
    let config = ServeConfig::new().reader(ReaderConfig::new("a", TOKEN).keep_cursor(keep_cursor));
    let shared = Arc::new(store.clone());
    let clock = Arc::new(SystemClock);
    let poll = PollInterval::default();
    let server = FeedServer::open(shared.clone(), shared.into(), clock, poll, config);
    let mut feed = Feed::start(Router::new().nest("/feed", server.await.unwrap().router())).await;
    feed.config = feed.config.parameter("pagesizehint", "7");
    (feed, store, folder)
}

async fn append(store: &SqliteStore, numbers: Range<u64>) {
    let build = |n: u64| {
        let topic = Topic::new(if n.is_multiple_of(2) { "even" } else { "odd" }).unwrap();
        let key = Key::new(format!("key-{}", n % 10)).unwrap();
        let event = NewEvent::builder(key, topic, EventType::new("Counted").unwrap());
        event.payload(ContentType::new("application/json").unwrap(), n.to_string()).build().unwrap()
    };
    let events: Vec<_> = numbers.map(build).collect();
    store.transaction(move |tx| Outbox::new().append_blocking(tx, &events)).await.unwrap();
}

async fn prune(store: &SqliteStore) {
    tokio::time::sleep(Duration::from_millis(30)).await;
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 100_000, dry_run: false };
    assert!(store.prune(None, &policy).await.unwrap().events > 0);
    // The server keeps the pages that it has read for 2 s.
    tokio::time::sleep(Duration::from_millis(2_100)).await;
}

#[track_caller]
fn assert_complete(mut seen: Vec<u64>, numbers: impl Iterator<Item = u64>) {
    let mut expected: Vec<u64> = numbers.collect();
    // These sorts are stable, so they keep the order within a key.
    seen.sort_by_key(|n| n % 10);
    expected.sort_by_key(|n| n % 10);
    assert_eq!(seen, expected);
}

#[tokio::test]
async fn a_reader_continues_in_order_over_raises_with_either_kind_of_cursor() {
    for keep_cursor in [false, true] {
        let (feed, store, _folder) = start(keep_cursor).await;
        let read = async |count| {
            if !keep_cursor {
                return feed.read(count).await.unwrap();
            }
            feed.read_with_server_cursors(count).await
        };
        append(&store, 0..100).await;
        let mut seen = read(20).await;
        let (rest, ()) = tokio::join!(read(300 - seen.len()), async {
            for (partitions, numbers) in [(4, 100..200), (8, 200..300)] {
                store.raise_partitions(partitions).await.unwrap();
                append(&store, numbers).await;
            }
        });
        seen.extend(rest);
        append(&store, 300..320).await;
        seen.extend(read(20).await);
        assert_complete(seen, 0..320);
    }
}

#[tokio::test]
async fn a_filter_reaches_the_server() {
    let (mut feed, store, _folder) = start(false).await;
    feed.config = feed.config.parameter("topic", "odd");
    append(&store, 0..40).await;
    assert_complete(feed.read(20).await.unwrap(), (1..40).step_by(2));
}

#[tokio::test]
async fn deleted_events_are_an_error_unless_the_reader_wants_to_start_again() {
    let (mut feed, store, _folder) = start(true).await;
    append(&store, 0..20).await;
    feed.read(20).await.unwrap();
    // Only the children lose unread events, and only their parents have cursors.
    store.raise_partitions(4).await.unwrap();
    tokio::time::sleep(Duration::from_millis(5)).await;
    append(&store, 20..61).await;
    // Retention deletes only what a consumer has passed.
    feed.read_with_server_cursors(61).await;
    prune(&store).await;
    assert_eq!(feed.read(usize::MAX).await.unwrap_err().kind(), ErrorKind::Corrupt);

    feed.config = feed.config.restart_when_gone(true);
    append(&store, 61..80).await;
    // Retention keeps the newest row.
    assert_complete(feed.read(20).await.unwrap(), 60..80);
}
