//! The cursor that a named reader sends acknowledges the events before it, and no others.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::harness::{
    Client, DEADLINE, Server, Store, Stream, assert_complete, make_reader, on_stores, open_config,
};

const WHOLE: &str = "/cloudevents?lastEventId=";
const SAVE_EVERY: Duration = Duration::from_millis(100);

async fn start(store: &Store, readers: &[&str]) -> Server {
    let config = open_config().heartbeat_interval(SAVE_EVERY);
    let config = readers.iter().fold(config, |config, name| config.reader(make_reader(name)));
    Server::start(store, config).await
}

async fn count_pending(store: &Store, reader: &str) -> u64 {
    let rows = store.parts().1.checkpoints.progress().await.unwrap();
    let own = rows.iter().filter(|row| row.consumer.as_str() == format!("feed:{reader}"));
    own.map(|row| row.pending).sum()
}

async fn wait_for_pending(store: &Store, reader: &str, count: u64) {
    let waiting = async {
        while count_pending(store, reader).await != count {
            sleep(SAVE_EVERY).await;
        }
    };
    let waited = timeout(DEADLINE, waiting).await;
    assert!(waited.is_ok(), "{reader} has {}, not {count}", count_pending(store, reader).await);
}

/// Reads to the head without a token, and so returns a cursor that no named reader has sent yet.
async fn find_head(anonymous: &Client, path: &str) -> String {
    anonymous.drain(path, "_first", &mut Vec::new()).await
}

async fn a_page_that_was_only_received_outlasts_retention(store: Store) {
    let server = start(&store, &["billing"]).await;
    let client = server.client(Some("billing"));
    store.append(0..20).await;
    assert_eq!(store.prune().await, 0);
    let mut seen = Vec::new();
    let cursor = client.drain(WHOLE, "_first", &mut seen).await;
    store.append(20..40).await;
    assert_eq!(client.get(&format!("{WHOLE}{cursor}")).await.numbers().len(), 20);
    wait_for_pending(&store, "billing", 20).await;
    assert!(store.prune().await <= 20);

    // The reader has crashed, and another server has none of the first one's pages.
    let server = start(&store, &["billing"]).await;
    server.client(Some("billing")).drain(WHOLE, &cursor, &mut seen).await;
    assert_complete(&seen, 0..40);
    wait_for_pending(&store, "billing", 0).await;
    assert!(store.prune().await >= 19);
}
on_stores!(a_page_that_was_only_received_outlasts_retention: sqlite, postgres, cosmos);

async fn every_protocol_lets_retention_go_on_while_partitions_grow(store: Store) {
    let readers = ["whole", "stream", "partitions", "halves", "thirds", "filtered"];
    let filtered = "?n=1&key=key-1&cursor0=".to_owned();
    let mut paths = vec![("whole", WHOLE.to_owned()), ("filtered", filtered)];
    for (reader, n) in [("halves", 2), ("thirds", 3)] {
        paths.extend((0..n).map(|index| (reader, format!("?n={n}&cursor{index}="))));
    }
    let mut cursors = vec!["_first".to_owned(); paths.len()];
    let mut of_partitions = HashMap::new();
    for round in 0..2 {
        let server = start(&store, &readers).await;
        let first = u64::from(round) * 40;
        store.append(first..first + 20).await;
        store.grow(round).await;
        store.append(first + 20..first + 40).await;
        for ((reader, path), cursor) in paths.iter().zip(&mut cursors) {
            *cursor = server.client(Some(reader)).drain(path, cursor, &mut Vec::new()).await;
            server.client(Some(reader)).get(&format!("{path}{cursor}")).await.lines();
        }
        for _ in 0..2 {
            server.client(Some("partitions")).follow(&mut of_partitions, &mut Vec::new()).await;
        }
        let request = server.client(Some("stream")).request("GET", "/sse");
        let _stream = Stream::open(request.header("last-event-id", &cursors[0])).await;
        for reader in readers {
            wait_for_pending(&store, reader, 0).await;
        }
        // Events in successors count as pending only once the reader's checkpoints are there.
        let mut pruned = 0;
        let pruning = async {
            while pruned < 39 {
                pruned += store.prune().await;
            }
        };
        timeout(DEADLINE, pruning).await.expect("retention goes on");
    }
}
on_stores!(every_protocol_lets_retention_go_on_while_partitions_grow: sqlite, postgres, cosmos);

async fn retention_waits_for_the_slowest_worker_and_filter_of_a_token(store: Store) {
    let cases = [
        ("workers", vec!["?n=3&cursor0=", "?n=3&cursor1=", "?n=3&cursor2="]),
        ("filters", vec!["/cloudevents?key=key-1&lastEventId=", WHOLE]),
    ];
    let server = start(&store, &["workers", "filters"]).await;
    store.append(0..20).await;
    let mut behind = Vec::new();
    for (reader, paths) in &cases {
        server.client(Some(reader)).get(&format!("{}_first", paths[0])).await.lines();
        behind.push(find_head(&server.client(None), paths[0]).await);
    }
    // Cosmos DB orders the positions of two readers by the second.
    sleep(Duration::from_millis(1_100)).await;
    store.append(20..40).await;
    for ((reader, paths), cursor) in cases.iter().zip(behind) {
        let client = server.client(Some(reader));
        for path in &paths[1..] {
            let head = find_head(&server.client(None), path).await;
            client.get(&format!("{path}{head}")).await.lines();
        }
        client.get(&format!("{}{cursor}", paths[0])).await.lines();
        wait_for_pending(&store, reader, 20).await;
        let head = client.drain(paths[0], &cursor, &mut Vec::new()).await;
        client.get(&format!("{}{head}", paths[0])).await.lines();
        wait_for_pending(&store, reader, 0).await;
    }
}
on_stores!(retention_waits_for_the_slowest_worker_and_filter_of_a_token: sqlite, postgres, cosmos);

async fn a_reader_that_starts_again_at_the_head_acknowledges_from_there(store: Store) {
    let server = start(&store, &["billing"]).await;
    let client = server.client(Some("billing"));
    store.append(0..20).await;
    client.drain(WHOLE, "_first", &mut Vec::new()).await;
    wait_for_pending(&store, "billing", 0).await;
    let cursor = client.get(&format!("{WHOLE}_last")).await.cursor();
    sleep(Duration::from_millis(1_100)).await;
    store.append(20..30).await;
    client.drain(WHOLE, &cursor, &mut Vec::new()).await;
    wait_for_pending(&store, "billing", 0).await;
}
on_stores!(a_reader_that_starts_again_at_the_head_acknowledges_from_there: sqlite, cosmos);

#[tokio::test]
async fn a_look_at_the_head_and_a_reader_that_acknowledges_by_itself_move_nothing() {
    let store = Store::sqlite().await;
    let server = start(&store, &["look", "kept", "explicit", "plain"]).await;
    store.append(0..10).await;
    let early = find_head(&server.client(None), WHOLE).await;
    store.append(10..20).await;
    server.client(Some("look")).get(&format!("{WHOLE}_last")).await.lines();
    let kept = server.client(Some("kept"));
    for id in ["0", "1"] {
        kept.drain(&kept.name_partition(id).await, "_ack", &mut Vec::new()).await;
    }
    let explicit = server.client(Some("explicit"));
    assert_eq!(explicit.ack(&early).await.status, 204);
    explicit.drain(WHOLE, &early, &mut Vec::new()).await;

    // Two saves of another reader take longer than one of these would.
    let plain = server.client(Some("plain"));
    plain.get(&format!("{WHOLE}{early}")).await.lines();
    wait_for_pending(&store, "plain", 10).await;
    plain.drain(WHOLE, &early, &mut Vec::new()).await;
    wait_for_pending(&store, "plain", 0).await;
    for (reader, pending) in [("look", 20), ("kept", 20), ("explicit", 10)] {
        assert_eq!(count_pending(&store, reader).await, pending, "{reader}");
    }
}

#[tokio::test]
async fn requests_cause_no_write_of_their_own() {
    let store = Store::sqlite().await;
    let config = open_config().heartbeat_interval(Duration::from_secs(300));
    let server = Server::start(&store, config.reader(make_reader("billing"))).await;
    store.append(0..20).await;
    let before = store.parts().1.checkpoints.progress().await.unwrap();
    let path = "/cloudevents?pagesizehint=1&lastEventId=";
    server.client(Some("billing")).drain(path, "_first", &mut Vec::new()).await;
    assert_eq!(store.parts().1.checkpoints.progress().await.unwrap(), before);
}
