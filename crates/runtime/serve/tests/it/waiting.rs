//! Long polls and streams.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::harness::{
    Server, Store, Stream, assert_complete, build_event, on_stores, open_config, with_json,
};

/// Longer than a test's deadline, so that only an event can end a wait.
const SILENT: Duration = Duration::from_secs(300);

async fn waiting_readers_get_each_new_event_while_partitions_grow(store: Store) {
    let server = Server::start(&store, open_config().heartbeat_interval(SILENT)).await;
    let client = server.client(None);
    store.append(0..10).await;
    let mut stream = Stream::open(client.request("GET", "/sse?cursor=_last")).await;
    let mut cursor = client.get("/cloudevents?lastEventId=_last").await.cursor();
    let mut streamed = Vec::new();
    let mut polled = Vec::new();
    for n in 10..30 {
        if n == 20 {
            store.grow(0).await;
        }
        let path = format!("/cloudevents?timeout=300000&lastEventId={cursor}");
        let (reply, ()) = tokio::join!(client.get(&path), async {
            // The event comes before, during or after the reader's first look.
            sleep(Duration::from_millis(n % 5 * 4)).await;
            store.append(n..n + 1).await;
        });
        polled.extend(reply.numbers());
        cursor = reply.cursor();
        streamed.push(stream.next_number().await);
    }
    assert_complete(&streamed, 10..30);
    assert_complete(&polled, 10..30);
}
on_stores!(waiting_readers_get_each_new_event_while_partitions_grow: sqlite, postgres, cosmos);

async fn one_read_serves_all_who_wait(store: Store) {
    const READERS: usize = 200;
    let server = Server::start(&store, open_config().heartbeat_interval(SILENT)).await;
    let client = server.client(None);
    store.append(0..1).await;
    let cursor = client.get("/cloudevents").await.cursor();
    let open = |_| Stream::open(client.request("GET", "/sse").header("last-event-id", &cursor));
    let began = Instant::now();
    let mut streams = join_all((0..READERS).map(open)).await;
    for n in 1..4 {
        store.append(n..n + 1).await;
        let numbers = join_all(streams.iter_mut().map(Stream::next_number)).await;
        assert_eq!(numbers, [n; READERS]);
    }
    // Each event starts the fast polls again. Without sharing, there would be 1,400 reads or more.
    let allowed = 100 + 5 * began.elapsed().as_secs();
    let reads = server.feed.reads.load(Ordering::SeqCst) as u64;
    assert!(reads <= allowed, "{reads} reads");
}
on_stores!(one_read_serves_all_who_wait: sqlite, postgres);

#[tokio::test]
#[ignore = "needs: postgres"]
async fn a_reader_that_does_not_wait_sees_what_was_committed_before_it_asked() {
    let store = Store::postgres().await;
    let server = Server::start(&store, open_config()).await;
    let client = server.client(None);
    let mut cursor = "_first".to_owned();
    for n in 0..10 {
        let mut seen = Vec::new();
        store.append(n..n + 1).await;
        cursor = client.drain("?n=1&cursor0=", &cursor, &mut seen).await;
        assert_eq!(seen, [n]);
    }
}

#[tokio::test]
async fn a_quiet_stream_sends_heartbeats_and_a_long_poll_ends() {
    let store = Store::sqlite().await;
    let config = open_config().heartbeat_interval(Duration::from_millis(100));
    let server = Server::start(&store, config).await;
    let client = server.client(None);
    let path = format!("{}_first", client.name_partition("0").await);
    let mut lines = Stream::open(client.request("GET", &format!("{path}&stream=y"))).await;
    let mut events = Stream::open(client.request("GET", "/sse")).await;
    for _ in 0..3 {
        assert!(lines.next_line().await.unwrap().starts_with("{\"cursor\":"));
        for start in ["event: cursor", "id: ", "data: "] {
            assert!(events.next_line().await.unwrap().starts_with(start));
        }
    }
    assert_eq!(client.get("/cloudevents?timeout=999999999999").await.text(), "[]\n");
    assert_eq!(client.get(&format!("{path}&wait=18446744073709551615")).await.lines().len(), 1);
    assert!(client.get(&format!("{path}&stream=300")).await.lines().len() >= 2);
}

#[tokio::test]
async fn a_stream_ends_with_its_partition_and_at_a_stop() {
    let store = Store::sqlite().await;
    let server = Server::start(&store, open_config().heartbeat_interval(SILENT)).await;
    let client = server.client(None);
    let path = format!("{}_first&stream=y", client.name_partition("0").await);
    let mut partition = Stream::open(client.request("GET", &path)).await;
    let mut whole = Stream::open(client.request("GET", "/sse")).await;
    store.grow(0).await;
    let mut last = String::new();
    while let Some(line) = partition.next_line().await {
        last = line;
    }
    assert!(last.ends_with("\"end\":true}"), "{last}");
    server.server.stop();
    while whole.next_line().await.is_some() {}
    assert!(client.get("/cloudevents?timeout=300000").await.lines().is_empty());
}

#[tokio::test]
async fn a_server_without_a_relay_serves_an_event_that_has_become_due() {
    let store = Store::sqlite().await;
    let due = build_event("t", "e", "k").not_before(std::time::UNIX_EPOCH);
    store.append_events(vec![with_json(due, "{}")]).await;
    let server = Server::start(&store, open_config().heartbeat_interval(SILENT)).await;
    assert_eq!(server.client(None).get("/cloudevents?timeout=300000").await.lines().len(), 1);
}
