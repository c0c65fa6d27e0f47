//! Raises, splits, other servers, retention and restores: every event once, or an error.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use postrider_store_sqlite::rusqlite::Connection;
use postrider_store_sqlite::{SqliteConfig, SqliteStore};
use serde_json::json;

use crate::consumers::acknowledge_all;
use crate::harness::{Server, Store, assert_complete, make_reader, on_stores, open_config};

/// Each round has a new server, so nothing may depend on a server's memory.
async fn every_protocol_reads_each_event_once_while_partitions_grow(store: Store) {
    let mut cursors = HashMap::new();
    let mut of_feed_api = Vec::new();
    let mut paths = vec![(0, "/cloudevents?pagesizehint=7&lastEventId=".to_owned())];
    for n in [1, 2, 3, 8] {
        paths.extend((0..n).map(|k| (n, format!("?n={n}&pagesizehint=7&cursor{k}="))));
    }
    let mut others = vec!["_first".to_owned(); paths.len()];
    let mut seen: HashMap<u32, Vec<u64>> = HashMap::new();
    for round in 0..3 {
        let server = Server::start(&store, open_config()).await;
        let client = server.client(None);
        client.discover().await;
        let first = u64::from(round) * 40;
        store.append(first..first + 20).await;
        if round > 0 {
            store.grow(round - 1).await;
        }
        store.append(first + 20..first + 40).await;
        client.follow(&mut cursors, &mut of_feed_api).await;
        assert_complete(&of_feed_api, 0..first + 40);
        for ((n, path), cursor) in paths.iter().zip(&mut others) {
            *cursor = client.drain(path, cursor, seen.entry(*n).or_default()).await;
        }
        seen.values().for_each(|seen| assert_complete(seen, 0..first + 40));
    }
    let server = Server::start(&store, open_config()).await;
    let mut from_the_start = Vec::new();
    server.client(None).follow(&mut HashMap::new(), &mut from_the_start).await;
    assert_complete(&from_the_start, 0..120);
}
on_stores!(every_protocol_reads_each_event_once_while_partitions_grow: sqlite, postgres, cosmos);

async fn a_raise_closes_the_parents_and_changes_the_token(store: Store) {
    let server = Server::start(&store, open_config()).await;
    let client = server.client(None);
    store.append(0..10).await;
    let old = client.name_partition("1").await;
    let unfinished = client.get(&format!("{old}_first&pagesizehint=1")).await.cursor();
    store.grow(0).await;
    let mut reply = client.get(&format!("{old}_first")).await;
    while reply.status == 200 && reply.lines().last().unwrap()["end"] != true {
        reply = client.get(&format!("{old}{}", reply.cursor())).await;
    }
    assert_eq!(client.get(&format!("{old}_first")).await.problem(), "409 rediscover");
    let child = |id: &str, parent: &str| json!({ "id": id, "startsAfterPartition": parent });
    let closed = |id: &str| json!({ "id": id, "closed": true });
    let listed = [
        closed("0"),
        closed("1"),
        child("2", "0"),
        child("3", "1"),
        child("4", "0"),
        child("5", "1"),
    ];
    assert_eq!(client.discover().await["partitions"], json!(listed));

    let own = client.name_partition("3").await;
    let other = client.name_partition("2").await;
    assert_eq!(client.get(&format!("{own}{unfinished}")).await.problem(), "409 parent_unfinished");
    assert_eq!(client.get(&format!("{other}{unfinished}")).await.problem(), "400 bad_cursor");
    let end = client.drain(&client.name_partition("1").await, &unfinished, &mut Vec::new()).await;
    assert_eq!(client.get(&format!("{own}{end}")).await.status, 200);

    let numeric = Server::start(&store, open_config().numeric_parents(true)).await;
    assert_eq!(numeric.client(None).discover().await["partitions"][5]["startsAfterPartition"], 1);
}
on_stores!(a_raise_closes_the_parents_and_changes_the_token: sqlite, postgres);

#[cfg(feature = "_cosmos-tests")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs: cosmos"]
async fn a_split_lists_every_ancestor_whose_cursor_is_valid() {
    let store = Store::cosmos().await;
    let mut listed = json!(null);
    for round in 0..2 {
        store.grow(round).await;
        let server = Server::start(&store, open_config()).await;
        listed = server.client(None).discover().await["partitions"].take();
    }
    let child = |id: &str, from: &[&str]| json!({ "id": id, "cursorFromPartitions": from });
    let children = [child("3", &["0"]), child("4", &["2", "0"]), child("5", &["2", "0"])];
    assert_eq!(listed, json!([{ "id": "1" }, children[0], children[1], children[2]]));
}

async fn a_cursor_that_retention_has_passed_is_gone_and_first_works(store: Store) {
    let config = open_config().reader(make_reader("kept"));
    let server = Server::start(&store, config).await;
    let client = server.client(None);
    store.append(0..20).await;
    let paths = ["?n=2&cursor0=", "/cloudevents?lastEventId="];
    let mut cursors = Vec::new();
    for path in paths {
        cursors.push(client.drain(path, "_first", &mut Vec::new()).await);
    }
    // The readers miss only events of the successors.
    store.grow(0).await;
    store.append(20..60).await;
    acknowledge_all(&server.client(Some("kept"))).await;
    assert!(store.prune().await >= 59);
    store.append(60..80).await;

    let server = Server::start(&store, open_config()).await;
    let client = server.client(None);
    for (path, cursor) in paths.iter().zip(cursors) {
        assert_eq!(client.get(&format!("{path}{cursor}")).await.problem(), "410 cursor_gone");
    }
    // A new reader may enter a child with the cursor of a parent that has no events left.
    let end = client.drain(&client.name_partition("0").await, "_first", &mut Vec::new()).await;
    assert_eq!(client.get(&format!("{}{end}", client.name_partition("2").await)).await.status, 200);
    let mut whole = Vec::new();
    let mut halves = Vec::new();
    let mut partitions = Vec::new();
    client.drain(paths[1], "_first", &mut whole).await;
    client.drain("?n=2&cursor0=", "_first", &mut halves).await;
    client.drain("?n=2&cursor1=", "_first", &mut halves).await;
    client.follow(&mut HashMap::new(), &mut partitions).await;
    for mut seen in [whole, halves, partitions] {
        // SQLite keeps its newest event.
        seen.retain(|n| *n != 59);
        assert_complete(&seen, 60..80);
    }
}
on_stores!(a_cursor_that_retention_has_passed_is_gone_and_first_works: sqlite, postgres);

#[tokio::test]
async fn after_a_restore_no_cursor_passes_new_events() {
    let store = Store::sqlite().await;
    let Store::Sqlite(_, folder) = &store else { unreachable!() };
    store.append(0..10).await;
    let backup = tempfile::tempdir().unwrap();
    let copy = backup.path().join("app.db");
    let connection = Connection::open(folder.path().join("app.db")).unwrap();
    connection.execute("VACUUM INTO ?1", [copy.to_str()]).unwrap();
    store.grow(0).await;
    store.append(10..20).await;
    let server = Server::start(&store, open_config()).await;
    let mut cursors = HashMap::new();
    server.client(None).follow(&mut cursors, &mut Vec::new()).await;
    let whole = server.client(None).get("/cloudevents").await.cursor();

    let restored = Store::Sqlite(SqliteStore::open(SqliteConfig::new(copy)).await.unwrap(), backup);
    tokio::time::sleep(Duration::from_millis(5)).await;
    restored.append(10..40).await;
    let server = Server::start(&restored, open_config()).await;
    let client = server.client(None);
    let closed = format!("{}{}", client.name_partition("0").await, cursors["0"]);
    for path in [closed, format!("/cloudevents?lastEventId={whole}")] {
        assert_eq!(client.get(&path).await.problem(), "410 cursor_gone");
    }
}

#[tokio::test]
async fn a_missing_right_is_not_taken_for_a_lost_cursor() {
    let store = Store::sqlite().await;
    let server = Server::start(&store, open_config()).await;
    let client = server.client(None);
    store.append(0..1).await;
    let path = format!("/cloudevents?lastEventId={}", client.get("/cloudevents").await.cursor());
    server.feed.is_denied.store(true, Ordering::SeqCst);
    let reply = client.get(&path).await;
    assert_eq!(reply.problem(), "503 unavailable");
    assert!(!reply.text().contains("secret_table"));
    assert!(server.server.check().await.is_err());
    // Any other status would end an `EventSource` for ever.
    let reply = client.get("/sse?cursor=_last").await;
    assert!(reply.status == 200 && reply.text().starts_with("retry: "));
    assert!(!reply.text().contains("\n\n"), "an event would clear the client's last id");
}

async fn the_cursor_of_an_empty_feed_is_gone_after_retention(store: Store) {
    let config = open_config().reader(make_reader("kept"));
    let server = Server::start(&store, config).await;
    let client = server.client(None);
    let path = format!("?n=1&cursor0={}", client.get("?n=1&cursor0=_first").await.cursor());
    store.append(0..5).await;
    assert_eq!(client.get(&path).await.numbers(), [0, 1, 2, 3, 4]);
    acknowledge_all(&server.client(Some("kept"))).await;
    store.prune().await;
    let server = Server::start(&store, open_config()).await;
    assert_eq!(server.client(None).get(&path).await.problem(), "410 cursor_gone");
}
on_stores!(the_cursor_of_an_empty_feed_is_gone_after_retention: sqlite, postgres);

#[tokio::test]
async fn a_server_that_has_missed_a_raise_asks_for_a_new_discovery() {
    let store = Store::sqlite().await;
    let servers =
        [Server::start(&store, open_config()).await, Server::start(&store, open_config()).await];
    let path = servers[0].client(None).name_partition("0").await;
    servers[1].client(None).discover().await;
    store.grow(0).await;
    let end = servers[0].client(None).get(&format!("{path}_first")).await.cursor();
    assert_eq!(
        servers[1].client(None).get(&format!("{path}{end}")).await.problem(),
        "409 rediscover"
    );
}

#[cfg(feature = "_cosmos-tests")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs: cosmos"]
async fn a_busy_partition_does_not_starve_the_others_of_a_whole_feed() {
    let store = Store::cosmos().await;
    store.append(0..40).await;
    let server = Server::start(&store, open_config()).await;
    let client = server.client(None);
    let first_partition = client.get(&format!("{}_first", client.name_partition("0").await)).await;
    let first = client.get("/cloudevents?pagesizehint=1").await;
    let second =
        client.get(&format!("/cloudevents?pagesizehint=1&lastEventId={}", first.cursor())).await;
    assert!(!first_partition.numbers().contains(&second.numbers()[0]));
}

#[cfg(feature = "_cosmos-tests")]
#[tokio::test]
#[ignore = "needs: cosmos"]
async fn on_cosmos_only_a_cursor_before_a_deleted_event_is_gone() {
    let store = Store::cosmos().await;
    let config = || open_config().reader(make_reader("kept"));
    let server = Server::start(&store, config()).await;
    let path = "/cloudevents?lastEventId=";
    store.append(0..10).await;
    let early = server.client(None).drain(path, "_first", &mut Vec::new()).await;
    store.append(10..20).await;
    let late = server.client(None).drain(path, &early, &mut Vec::new()).await;
    acknowledge_all(&server.client(Some("kept"))).await;
    assert_eq!(store.prune().await, 20);
    store.append(20..30).await;

    let Store::Cosmos(_, account) = store else { unreachable!() };
    let settings =
        postrider::cosmos::CosmosConfig::new(account.connection_string(), "shop", "orders");
    let store =
        Store::Cosmos(postrider::cosmos::CosmosStore::open(settings).await.unwrap(), account);
    let server = Server::start(&store, config()).await;
    let client = server.client(None);
    assert_eq!(client.get(&format!("{path}{early}")).await.problem(), "410 cursor_gone");
    for cursor in [&late, "_first"] {
        let mut seen = Vec::new();
        client.drain(path, cursor, &mut seen).await;
        assert_complete(&seen, 20..30);
    }
    assert_complete(&acknowledge_all(&server.client(Some("kept"))).await, 20..30);
}

#[cfg(feature = "_cosmos-tests")]
#[tokio::test]
#[ignore = "needs: cosmos"]
async fn on_cosmos_first_has_no_event_that_another_process_has_deleted() {
    use postrider::cosmos::{CosmosConfig, CosmosStore};
    use postrider_core::{Retention, RetentionPolicy};

    let store = Store::cosmos().await;
    let Store::Cosmos(_, account) = &store else { unreachable!() };
    let server = Server::start(&store, open_config().reader(make_reader("kept"))).await;
    store.append(0..10).await;
    server.client(None).get("/cloudevents").await.lines();
    store.append(10..20).await;
    acknowledge_all(&server.client(Some("kept"))).await;
    let settings = CosmosConfig::new(account.connection_string(), "shop", "orders");
    let other = CosmosStore::open(settings).await.unwrap();
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 100, dry_run: false };
    while other.prune(None, &policy).await.unwrap().more {}
    store.append(20..30).await;
    // This server has no pages of its own, but shares the store's.
    let server = Server::start(&store, open_config()).await;
    let mut seen = Vec::new();
    server.client(None).drain("/cloudevents?lastEventId=", "_first", &mut seen).await;
    assert_complete(&seen, 20..30);
}

#[cfg(feature = "_cosmos-tests")]
async fn save_with_ttl(store: &Store, n: u64, ttl: i64) {
    use postrider::cosmos::azure_data_cosmos::TransactionalBatch;

    let Store::Cosmos(cosmos, _) = store else { unreachable!() };
    let event = json!({
        "id": uuid::Uuid::new_v4().to_string(), "partitionKey": "k", "type": "domainEvent",
        "ttl": ttl, "data": { "action": "Placed", "n": n }, "seq": n,
    });
    let batch = TransactionalBatch::new("k").create_item(event).unwrap();
    cosmos.container().execute_transactional_batch(batch, None).await.unwrap();
}

#[cfg(feature = "_cosmos-tests")]
#[tokio::test]
#[ignore = "needs: cosmos"]
async fn on_cosmos_a_cursor_that_is_older_than_its_events_live_is_gone() {
    for (ttl, status) in [(2, 410), (-1, 200)] {
        let store = Store::cosmos().await;
        let server = Server::start(&store, open_config().reader(make_reader("named"))).await;
        let path = "/cloudevents?lastEventId=";
        save_with_ttl(&store, 1, ttl).await;
        let cursor = server.client(None).get(&format!("{path}_first")).await.cursor();
        tokio::time::sleep(Duration::from_secs(3)).await;
        save_with_ttl(&store, 2, ttl).await;
        for client in [server.client(None), server.client(Some("named"))] {
            assert_eq!(client.get(&format!("{path}{cursor}")).await.status, status, "ttl {ttl}");
            assert_eq!(client.get(&format!("{path}_first")).await.status, 200);
        }
    }
}

#[cfg(feature = "_cosmos-tests")]
#[tokio::test]
#[ignore = "needs: cosmos"]
async fn on_cosmos_a_new_reader_gets_past_events_that_are_about_to_expire() {
    // The emulator deletes nothing. The time to live leaves a busy machine time for three requests.
    const TTL: u8 = 20;
    let store = Store::cosmos().await;
    let server = Server::start(&store, open_config()).await;
    save_with_ttl(&store, 1, TTL.into()).await;
    tokio::time::sleep(Duration::from_secs(TTL.into())).await;
    save_with_ttl(&store, 2, TTL.into()).await;
    let mut seen = Vec::new();
    let path = "/cloudevents?pagesizehint=1&lastEventId=";
    server.client(None).drain(path, "_first", &mut seen).await;
    assert_eq!(seen, [1, 2]);
}
