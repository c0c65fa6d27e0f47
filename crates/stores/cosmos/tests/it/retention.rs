//! Tests what retention deletes beyond the shared suite, and what it tells readers.

use std::time::Duration;

use azure_data_cosmos::feed::FeedScope;
use futures_util::TryStreamExt;
use postrider_conformance::samples::{consumer, event, number};
use postrider_core::{
    BatchLimit, Checkpoints, ErrorKind, Feed, NewEvent, PartitionId, Position, Record, Retention,
    RetentionPolicy, Tally,
};
use postrider_servers::wait;
use postrider_store_cosmos::{CosmosStore, azure_data_cosmos};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::control::acquire_lease;
use crate::feed::{read_to_the_end, whole_range};
use crate::support::{CONTAINER, DATABASE, Fixture, WHOLE, config, read_from};

const ALL: RetentionPolicy = RetentionPolicy { keep: Duration::ZERO, batch: 1_000, dry_run: false };

fn build_events(numbers: std::ops::Range<u64>) -> Vec<NewEvent> {
    numbers.map(|n| event(&format!("key-{}", n % 8), n)).collect()
}

fn build_document(key: &str, seq: u64) -> Value {
    json!({
        "id": Uuid::new_v4(), "partitionKey": key, "type": "domainEvent",
        "data": { "action": "A" }, "seq": seq, "ttl": -1,
    })
}

async fn advance(store: &CosmosStore, name: &str, partition: &PartitionId, to: &Position) {
    let lease = acquire_lease(store, partition, "one").await;
    store.advance(&lease, &consumer(name), to, Tally::default()).await.expect("advanced");
}

/// Moves a consumer of the only range past all documents, and returns the events.
async fn pass_all(store: &CosmosStore, name: &str) -> Vec<Record> {
    let mut position = Position::START;
    let mut records = Vec::new();
    loop {
        let page = store.read(&whole_range(), &position, WHOLE).await.expect("read");
        if store.is_head(&page, &position) {
            advance(store, name, &whole_range(), &position).await;
            return records;
        }
        records.extend(page.entries.into_iter().filter_map(|entry| match entry {
            postrider_core::Entry::Record(record) => Some(record),
            postrider_core::Entry::Malformed(_) => None,
        }));
        position = page.position;
    }
}

async fn prune(store: &CosmosStore) -> u64 {
    let mut events = 0;
    loop {
        let pruned = store.prune(None, &ALL).await.expect("pruned");
        events += pruned.events;
        if !pruned.more {
            return events;
        }
    }
}

async fn count_documents(store: &CosmosStore) -> usize {
    let container = store.container();
    let found = container.query_items("SELECT c.id FROM c", FeedScope::full_container(), None);
    let all: Vec<Value> = found.await.expect("a query").try_collect().await.expect("documents");
    all.len()
}

async fn is_gone(store: &CosmosStore, after: &Position) -> bool {
    store.has_pruned_after(&whole_range(), after).await.expect("asked")
}

fn count_requests(fixture: &Fixture, operation: &str) -> u64 {
    let counts = fixture.account.fetch_request_counts().expect("counters");
    let counts: Value = serde_json::from_str(&counts).expect("JSON");
    counts["byOperation"][operation].as_u64().unwrap_or(0)
}

#[tokio::test]
async fn only_readable_events_are_deleted() {
    let fixture = Fixture::new(1).await;
    let others = [
        json!({ "id": "k", "partitionKey": "k", "type": "order", "lastSeq": 1 }),
        json!({ "id": "note", "partitionKey": "k", "type": "inboxNote", "ttl": 60 }),
        json!({ "id": Uuid::new_v4(), "partitionKey": "k", "data": { "action": "A" } }),
        json!({ "id": "own", "partitionKey": "k", "type": "domainEvent", "data": {} }),
    ];
    fixture.write("k", &others).await;
    fixture.append(&build_events(0..3)).await;
    pass_all(&fixture.store, "sink").await;
    assert_eq!(prune(&fixture.store).await, 3);
    assert_eq!(count_documents(&fixture.store).await, others.len());
}

#[tokio::test]
async fn a_checkpoint_within_a_batch_that_pages_cut_keeps_all_later_events() {
    let fixture = Fixture::with(1, |config| config.max_items = 3).await;
    for batch in 0..3 {
        fixture.append(&Vec::from_iter((0..4).map(|n| event("k", batch * 4 + n)))).await;
    }
    let one = BatchLimit { records: 1, ..WHOLE };
    let (mut position, mut arrived) = (Position::START, Vec::new());
    while arrived.len() < 12 {
        // A new process has no page from before the deletion.
        let store = CosmosStore::open(config(&fixture.account).max_items(3)).await.expect("opened");
        let page = store.read(&whole_range(), &position, one).await.expect("read");
        assert!(!store.is_head(&page, &position), "only {arrived:?} arrived");
        arrived.extend(page.entries.iter().filter_map(|entry| entry.event()).map(number));
        position = page.position;
        advance(&fixture.store, "sink", &whole_range(), &position).await;
        prune(&fixture.store).await;
        assert!(!is_gone(&store, &position).await, "after {arrived:?}");
    }
    assert_eq!(arrived, Vec::from_iter(0..12));
    assert_eq!(count_documents(&fixture.store).await, 0);
}

#[tokio::test]
async fn a_consumer_far_behind_keeps_only_what_it_has_not_passed() {
    let fixture = Fixture::with(1, |config| config.max_items = 1).await;
    fixture.append(&build_events(0..30)).await;
    let records = pass_all(&fixture.store, "fast").await;
    advance(&fixture.store, "slow", &whole_range(), &records[3].position).await;
    assert_eq!(prune(&fixture.store).await, 4);
    advance(&fixture.store, "new", &whole_range(), &Position::START).await;
    advance(&fixture.store, "slow", &whole_range(), &records[29].position).await;
    assert_eq!(prune(&fixture.store).await, 0, "the new consumer wants the oldest event");
}

#[tokio::test]
async fn a_range_in_which_a_consumer_has_no_checkpoint_keeps_its_events() {
    let fixture = Fixture::new(2).await;
    let store = &fixture.store;
    fixture.append(&build_events(0..16)).await;
    let mut counts = Vec::new();
    for (index, range) in store.partitions(&consumer("a")).await.expect("listed").iter().enumerate()
    {
        let (records, end, _) = read_from(store, range, &Position::START, WHOLE).await;
        counts.push(records.len() as u64);
        for name in &["a", "b"][index..] {
            advance(store, name, range, &end).await;
        }
    }
    assert!(counts.iter().all(|count| *count > 0), "{counts:?}");
    assert_eq!(prune(store).await, counts[0]);
}

#[tokio::test]
async fn a_consumer_that_is_still_in_a_split_range_holds_its_successors() {
    let fixture = Fixture::new(1).await;
    let store = &fixture.store;
    fixture.append(&build_events(0..16)).await;
    let records = pass_all(store, "fast").await;
    advance(store, "slow", &whole_range(), &records[1].position).await;
    assert_eq!(prune(store).await, 2);
    advance(store, "slow", &whole_range(), &records[5].position).await;
    fixture.account.split(DATABASE, CONTAINER, 0).expect("split");
    read_to_the_end(&fixture, &whole_range(), &records[15].position).await;
    let dry = store.prune(None, &RetentionPolicy { dry_run: true, ..ALL }).await.expect("counted");
    assert_eq!((dry.events, prune(store).await), (4, 4));
    fixture.account.merge(DATABASE, CONTAINER, [1, 2]).expect("merged");
    let other = fixture.open_another_store().await;
    assert_eq!(prune(&other).await, 0);
    let (rest, end, _) = read_from(&other, &whole_range(), &records[5].position, WHOLE).await;
    assert_eq!(rest.len(), 10);
    advance(&other, "slow", &whole_range(), &end).await;
    assert_eq!(prune(&other).await, 10);
}

#[tokio::test]
async fn an_event_that_is_written_again_during_a_round_stays_until_it_is_delivered_again() {
    let fixture = Fixture::new(1).await;
    let document = [build_document("k", 1)];
    fixture.write("k", &document).await;
    pass_all(&fixture.store, "sink").await;
    // The first delete only checks the right. The fault holds it until the event has changed.
    let slow = r#"{"operation": "deleteItem", "delayMs": 4000, "carriedOut": true}"#;
    fixture.account.add_fault(slow).expect("a fault");
    let change = async {
        let list_faults = || fixture.account.send_command("GET", "faults", "").expect("listed");
        wait::until("the round has read", async || !list_faults().contains("deleteItem")).await;
        fixture.upsert("k", &document).await;
    };
    assert_eq!(tokio::join!(prune(&fixture.store), change).0, 0);
    assert_eq!(prune(&fixture.store).await, 0);
    pass_all(&fixture.open_another_store().await, "sink").await;
    assert_eq!(prune(&fixture.store).await, 1);
}

#[tokio::test]
async fn events_under_a_hierarchical_key_with_a_number_are_deleted() {
    let fixture = Fixture::with_paths(&["/tenant", "/owner/id"]).await;
    let container = fixture.store.container();
    let mut document = build_document("7:a", 1);
    (document["tenant"], document["owner"]) = (json!(7), json!({ "id": "a" }));
    let key = azure_data_cosmos::PartitionKey::from((7, "a"));
    let batch = azure_data_cosmos::TransactionalBatch::new(key).create_item(document);
    container.execute_transactional_batch(batch.expect("JSON"), None).await.expect("saved");
    assert_eq!(pass_all(&fixture.store, "sink").await.len(), 1);
    assert_eq!(prune(&fixture.store).await, 1);
    assert_eq!(count_documents(&fixture.store).await, 0);
}

#[tokio::test]
async fn two_processes_that_prune_at_once_delete_each_event_once() {
    let fixture = Fixture::new(1).await;
    fixture.append(&build_events(0..20)).await;
    let records = read_from(&fixture.store, &whole_range(), &Position::START, WHOLE).await.0;
    advance(&fixture.store, "sink", &whole_range(), &records[14].position).await;
    let other = fixture.open_another_store().await;
    let (one, two) = tokio::join!(prune(&fixture.store), prune(&other));
    assert_eq!((one + two, count_documents(&other).await), (15, 5));
}

#[tokio::test]
async fn a_position_is_gone_exactly_if_a_deleted_event_follows_it() {
    let fixture = Fixture::new(1).await;
    let store = &fixture.store;
    let (_, empty, _) = read_from(store, &whole_range(), &Position::START, WHOLE).await;
    fixture.append(&build_events(0..8)).await;
    let records = read_from(store, &whole_range(), &empty, WHOLE).await.0;
    assert!(!is_gone(store, &empty).await);
    advance(store, "sink", &whole_range(), &records[4].position).await;
    assert_eq!(prune(store).await, 5);
    assert!(is_gone(store, &empty).await && !is_gone(store, &Position::START).await);
    for (index, record) in records.iter().enumerate() {
        assert_eq!(is_gone(store, &record.position).await, index < 4, "after {index}");
    }
    let refused = store.position_at(&whole_range(), records[4].appended_at).await;
    assert_eq!(refused.map_err(|error| error.kind()), Err(ErrorKind::Permanent));
    let later = records[4].appended_at.plus(Duration::from_secs(1));
    store.position_at(&whole_range(), later).await.expect("no deleted event is that new");
}

#[tokio::test]
async fn a_refused_delete_keeps_the_events_and_turns_no_reader_away() {
    let fixture = Fixture::new(1).await;
    fixture.append(&build_events(0..3)).await;
    let records = pass_all(&fixture.store, "sink").await;
    let refusal = r#"{"operation": "deleteItem", "count": 99, "answer": {"status": 403}}"#;
    fixture.account.add_fault(refusal).expect("a fault");
    let error = fixture.store.prune(None, &ALL).await.expect_err("it may not delete");
    assert!(error.chain().contains("the right to delete items"), "{error}");
    assert!(!is_gone(&fixture.store, &records[0].position).await);
    assert_eq!(count_documents(&fixture.store).await, 3);
    fixture.account.clear_faults().expect("cleared");
    assert_eq!(prune(&fixture.store).await, 3);
}

#[tokio::test]
async fn a_throttled_delete_is_not_repeated_at_once_and_leaves_no_event_behind() {
    let fixture = Fixture::new(1).await;
    fixture.append(&build_events(0..9)).await;
    pass_all(&fixture.store, "sink").await;
    let answer = r#""answer": {"status": 429, "retryAfterMs": 1}"#;
    let fault = format!(r#"{{"operation": "deleteItem", "skip": 1, {answer}}}"#);
    fixture.account.add_fault(&fault).expect("a fault");
    let pruned = fixture.store.prune(None, &ALL).await.expect("it only waits");
    assert_eq!((pruned.events, pruned.more), (0, true));
    assert_eq!(count_requests(&fixture, "deleteItem"), 2);
    assert_eq!(prune(&fixture.store).await, 9);
}

#[tokio::test]
async fn the_consumers_of_another_lease_container_stop_retention() {
    let fixture = Fixture::new(1).await;
    fixture.account.create_container(DATABASE, "other", 1).expect("a container");
    let other = CosmosStore::open(config(&fixture.account).lease_container("other")).await;
    let other = other.expect("the store opens");
    fixture.append(&build_events(0..3)).await;
    pass_all(&fixture.store, "sink").await;
    let lease = acquire_lease(&other, &whole_range(), "one").await;
    let theirs = consumer("theirs");
    other.advance(&lease, &theirs, &Position::START, Tally::default()).await.expect("begun");
    let error = fixture.store.prune(None, &ALL).await.expect_err("another relay needs them");
    assert!(error.chain().contains("lease container \"other\""), "{error}");
    assert_eq!(count_documents(&fixture.store).await, 3);
    postrider_core::Leases::release(&other, &lease).await.expect("released");
    assert!(other.remove_consumer(&theirs, None).await.expect("removed"));
    assert_eq!(prune(&fixture.store).await, 3);
}

#[tokio::test]
async fn a_pass_that_finds_nothing_reads_one_page_and_writes_nothing() {
    let fixture = Fixture::with(1, |config| config.max_items = 2).await;
    let products = (0..50).map(|n| json!({ "id": n.to_string(), "partitionKey": "p" }));
    fixture.write("p", &products.collect::<Vec<_>>()).await;
    fixture.append(&build_events(0..6)).await;
    pass_all(&fixture.store, "sink").await;
    let week = RetentionPolicy { keep: Duration::from_secs(604_800), ..ALL };
    // The first call stores the container's ranges.
    fixture.store.prune(None, &week).await.expect("pruned");
    for policy in [week, ALL] {
        if policy == ALL {
            assert_eq!(prune(&fixture.store).await, 6);
        }
        fixture.account.send_command("DELETE", "requests", "").expect("reset");
        assert_eq!(fixture.store.prune(None, &policy).await.expect("pruned").events, 0);
        let counts = ["changeFeed", "batch"].map(|operation| count_requests(&fixture, operation));
        assert_eq!(counts, [1, 0]);
    }
    assert_eq!(count_documents(&fixture.store).await, 50);
}

#[tokio::test]
async fn what_retention_has_deleted_from_an_unfinished_page_is_no_gap() {
    let fixture = Fixture::new(1).await;
    let store = &fixture.store;
    let save = async |seq: u64| {
        let entity = json!({ "id": "k", "partitionKey": "k", "lastSeq": seq });
        fixture.upsert("k", &[entity, build_document("k", seq)]).await;
    };
    save(1).await;
    let (_, first, _) = read_from(store, &whole_range(), &Position::START, WHOLE).await;
    save(2).await;
    save(3).await;
    let page = store.read(&whole_range(), &first, BatchLimit { records: 1, ..WHOLE }).await;
    let within = page.expect("read").position;
    advance(store, "sink", &whole_range(), &within).await;
    assert_eq!(prune(store).await, 2);
    assert_eq!(read_from(store, &whole_range(), &within, WHOLE).await.0.len(), 1);
    assert!(store.advice().await.expect("advice").is_empty());
}
