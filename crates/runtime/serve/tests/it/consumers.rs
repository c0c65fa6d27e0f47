//! Cursors that the server keeps.

use std::collections::HashMap;

use postrider_core::{BatchLimit, ConsumerName, Position};
use postrider_store_sqlite::rusqlite::Connection;

use crate::harness::{Client, Server, Store, assert_complete, make_reader, on_stores, open_config};

/// Reads each partition from its acknowledged cursor, and acknowledges each page.
pub(crate) async fn acknowledge_all(client: &Client) -> Vec<u64> {
    // Reading makes the server notice new partitions.
    client.follow(&mut HashMap::new(), &mut Vec::new()).await;
    let mut seen = Vec::new();
    for partition in client.discover().await["partitions"].as_array().unwrap() {
        let path = client.name_partition(partition["id"].as_str().unwrap()).await;
        loop {
            let reply = client.get(&format!("{path}_ack&pagesizehint=7")).await;
            seen.extend(reply.numbers());
            let acknowledged = client.ack(&reply.cursor()).await;
            assert_eq!(acknowledged.status, 204, "{}", acknowledged.text());
            if reply.numbers().is_empty() {
                break;
            }
        }
    }
    seen
}

async fn start(store: &Store) -> Server {
    let config = open_config().reader(make_reader("billing"));
    Server::start(store, config.reader(make_reader("plain").keep_cursor(false))).await
}

async fn a_kept_cursor_outlives_servers_and_new_partitions(store: Store) {
    let mut seen = Vec::new();
    for round in 0..3 {
        let server = start(&store).await;
        let first = u64::from(round) * 20;
        store.append(first..first + 10).await;
        if round > 0 {
            store.grow(round - 1).await;
        }
        store.append(first + 10..first + 20).await;
        seen.extend(acknowledge_all(&server.client(Some("billing"))).await);
    }
    assert_complete(&seen, 0..60);
    let progress = store.parts().1.checkpoints.progress().await.unwrap();
    assert!(progress.iter().all(|one| one.consumer.as_str() == "feed:billing" && one.pending == 0));
}
on_stores!(a_kept_cursor_outlives_servers_and_new_partitions: sqlite, postgres, cosmos);

#[tokio::test]
async fn a_database_that_refuses_the_lease_does_not_send_the_reader_back() {
    let store = Store::sqlite().await;
    let server = start(&store).await;
    let client = server.client(Some("billing"));
    store.append(0..20).await;
    let cursor = client.get(&format!("{}_ack", client.name_partition("0").await)).await.cursor();
    let Store::Sqlite(_, folder) = &store else { unreachable!() };
    let database = Connection::open(folder.path().join("app.db")).unwrap();
    let refuse = "CREATE TRIGGER refuse BEFORE INSERT ON postrider_lease
        BEGIN SELECT RAISE(ABORT, 'no'); END";
    database.execute_batch(refuse).unwrap();
    assert_eq!(client.ack(&cursor).await.problem(), "503 unavailable");
    database.execute_batch("DROP TRIGGER refuse").unwrap();
    assert_eq!(client.ack(&cursor).await.status, 204);
}

async fn retention_waits_for_a_reader_that_has_never_come(store: Store) {
    let config = open_config().reader(make_reader("fast"));
    let server = Server::start(&store, config.reader(make_reader("late"))).await;
    store.append(0..20).await;
    acknowledge_all(&server.client(Some("fast"))).await;
    assert_eq!(store.prune().await, 0);
    assert_complete(&acknowledge_all(&server.client(Some("late"))).await, 0..20);
    assert!(store.prune().await >= 19);
}
on_stores!(retention_waits_for_a_reader_that_has_never_come: sqlite, postgres, cosmos);

#[tokio::test]
async fn an_acknowledgement_never_moves_back_or_past_a_parent() {
    let store = Store::sqlite().await;
    store.append(0..20).await;
    store.grow(0).await;
    store.append(20..40).await;
    let server = start(&store).await;
    let client = server.client(Some("billing"));
    let parent = client.name_partition("0").await;
    let child = client.name_partition("2").await;
    let of_child = client.get(&format!("{child}_first")).await.cursor();
    assert_eq!(client.ack(&of_child).await.problem(), "409 parent_unfinished");
    assert_eq!(client.get(&format!("{child}_ack")).await.problem(), "409 parent_unfinished");

    let first = client.get(&format!("{parent}_ack&pagesizehint=1")).await.cursor();
    let second = client.get(&format!("{parent}{first}&pagesizehint=1")).await.cursor();
    for cursor in [&second, &second, &first] {
        assert_eq!(client.ack(cursor).await.status, 204);
    }
    let rest = client.get(&format!("{parent}{second}")).await.numbers();
    assert_eq!(client.get(&format!("{parent}_ack")).await.numbers(), rest);

    for other in [server.client(None), server.client(Some("plain"))] {
        assert_eq!(other.ack(&second).await.problem(), "403 no_consumer");
        assert_eq!(other.get(&format!("{parent}_ack")).await.problem(), "403 no_consumer");
    }
    let half = client.get("?n=2&cursor0=_first").await.cursor();
    assert_eq!(client.ack(&half).await.problem(), "400 bad_cursor");
}

/// Counts the events after the checkpoints of `billing`, including those in successors.
async fn count_unacknowledged(store: &Store) -> usize {
    let (feed, parts) = store.parts();
    let name = ConsumerName::new("feed:billing").unwrap();
    let mut count = 0;
    for listed in feed.list_partitions().await.unwrap() {
        let checkpoint = parts.checkpoints.checkpoint(&name, &listed.id).await.unwrap();
        let mut after = checkpoint.map_or(Position::START, |checkpoint| checkpoint.position);
        loop {
            let limit = BatchLimit { records: 100, bytes: 1 << 20 };
            let page = feed.read(&listed.id, &after, limit).await.unwrap();
            if page.entries.is_empty() {
                break;
            }
            (count, after) = (count + page.entries.len(), page.position);
        }
    }
    count
}

async fn a_cursor_of_the_whole_feed_acknowledges_exactly_what_it_has_passed(store: Store) {
    let server = start(&store).await;
    let client = server.client(Some("billing"));
    store.append(0..20).await;
    store.grow(0).await;
    store.append(20..40).await;
    let mut cursors = vec!["_first".to_owned()];
    let mut seen = Vec::new();
    while seen.len() < 40 {
        let last = cursors.last().unwrap();
        let reply = client.get(&format!("/cloudevents?pagesizehint=7&lastEventId={last}")).await;
        seen.extend(reply.numbers());
        cursors.push(reply.cursor());
        for cursor in [&reply.cursor(), &cursors[1]] {
            let answer = client.ack(cursor).await;
            assert_eq!(answer.status, 204, "{}", answer.text());
        }
        assert_eq!(count_unacknowledged(&store).await, 40 - seen.len());
    }
    store.append(40..50).await;
    assert_eq!(client.ack(cursors.last().unwrap()).await.status, 204);
    assert_complete(&acknowledge_all(&client).await, 40..50);
}
on_stores!(a_cursor_of_the_whole_feed_acknowledges_exactly_what_it_has_passed: sqlite, postgres);

#[cfg(feature = "_cosmos-tests")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs: cosmos"]
async fn a_page_that_is_acknowledged_after_a_split_does_not_come_again() {
    for is_finished_first in [false, true] {
        let store = Store::cosmos().await;
        store.append(0..20).await;
        let server = start(&store).await;
        let client = server.client(Some("billing"));
        let page = client.get(&format!("{}_ack", client.name_partition("0").await)).await;
        let mut seen = page.numbers();
        assert!(!seen.is_empty());
        store.grow(0).await;
        let server = start(&store).await;
        let client = server.client(Some("billing"));
        if is_finished_first {
            // Any request for a kept cursor finishes the partition that was split.
            client.get(&format!("{}_ack", client.name_partition("1").await)).await.lines();
        }
        assert_eq!(client.ack(&page.cursor()).await.status, 204);
        seen.extend(acknowledge_all(&client).await);
        assert_complete(&seen, 0..20);
    }
}
