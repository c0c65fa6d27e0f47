//! Tests containers with a hierarchical partition key, or with another path than `/partitionKey`.
//!
//! Invariant: the tests build partition keys from their values, without the store's help.

use std::collections::HashMap;

use postrider_conformance::samples::{consumer, event, fresh_id, number};
use postrider_core::{
    Checkpoints, DeadLetterFilter, DeadLetters, Document, DocumentBatch, DocumentError,
    DocumentOperation, DocumentRead, DocumentStore, ETag, Entry, Feed, InboxOptions, PartitionId,
    Position, SavedDocument, Tally, Timestamp,
};
use postrider_servers::cosmos::Cosmos;
use postrider_store_cosmos::azure_data_cosmos::{PartitionKey, TransactionalBatch};
use postrider_store_cosmos::{
    CosmosInbox, CosmosStore, CosmosTransaction, Numbering, create_containers,
};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::control::{acquire_lease, parked};
use crate::feed::read_to_the_end;
use crate::support::{CONTAINER, DATABASE, Fixture, WHOLE, config, read_from};

const PATHS: [&str; 2] = ["/tenantId", "/userId"];

fn whole_range() -> PartitionId {
    PartitionId::new("00-FF").expect("a valid name")
}

fn create_entity(key: &str, number: u64) -> DocumentBatch {
    let document = Document {
        id: key.to_owned(),
        partition_key: key.to_owned(),
        document_type: "contact".to_owned(),
        data: "{}".into(),
        ttl_seconds: -1,
        deleted: false,
        etag: ETag::new(""),
        written_at: Timestamp::default(),
    };
    let operations = vec![DocumentOperation::Create(document)];
    DocumentBatch { partition_key: key.to_owned(), operations, events: vec![event(key, number)] }
}

async fn append(
    fixture: &Fixture,
    key: &str,
    number: u64,
) -> Result<Vec<SavedDocument>, DocumentError> {
    fixture
        .store
        .commit(DocumentBatch { operations: Vec::new(), ..create_entity(key, number) })
        .await
}

async fn execute(fixture: &Fixture, batch: TransactionalBatch) {
    let answer = fixture.store.container().execute_transactional_batch(batch, None).await;
    let answer = answer.expect("an answer").into_model().expect("an answer");
    assert!(answer.results().iter().all(|result| result.status_code() == 201));
}

#[tokio::test]
async fn a_document_and_its_event_share_the_logical_partition_that_their_key_names() {
    const KEY: &str = "acme:eu:ann";
    for (paths, partition) in [
        (&["/customerId"][..], PartitionKey::from(KEY)),
        (&PATHS, ("acme", "eu:ann").into()),
        (&["/tenantId", "/region", "/partitionKey"], ("acme", "eu", KEY).into()),
    ] {
        let fixture = Fixture::with_paths(paths).await;
        // The store finds the event again in its logical partition, or the commit fails.
        fixture
            .account
            .add_fault(r#"{"operation": "batch", "carriedOut": true}"#)
            .expect("a fault");
        fixture.store.commit(create_entity(KEY, 7)).await.expect("saved");
        let read = DocumentStore::read(&fixture.store, KEY, KEY, None).await.expect("readable");
        assert!(matches!(read, DocumentRead::Found(found) if found.partition_key == KEY));
        let (records, _, _) =
            read_from(&fixture.store, &whole_range(), &Position::START, WHOLE).await;
        let [record] = &records[..] else { panic!("{records:?}") };
        assert_eq!((record.event.key().as_str(), number(&record.event)), (KEY, 7));
        for id in [KEY.to_owned(), record.event.id().to_string()] {
            let found = fixture.store.container().read_item(partition.clone(), &id, None).await;
            let found: Value = found.expect("it is there").into_model().expect("JSON");
            assert_eq!(found["partitionKey"], KEY);
        }
    }
}

#[tokio::test]
async fn a_batch_of_the_callers_own_takes_events_and_inbox_notes() {
    let fixture = Fixture::with_paths(&PATHS).await;
    let inbox = CosmosInbox::new(fixture.store.clone(), InboxOptions::default()).expect("valid");
    let mailer = consumer("mailer");
    let id = fresh_id();
    let batch = inbox.note(TransactionalBatch::new(("acme", "ann")), "acme:ann", &mailer, id);
    let mut tx = CosmosTransaction::new(batch.expect("valid"), Numbering::WithoutEntity);
    fixture.store.outbox().append(&mut tx, &[event("acme:bob", 1)]).expect_err("another partition");
    fixture.store.outbox().append(&mut tx, &[event("acme:ann", 1)]).expect("the same partition");
    execute(&fixture, tx.into_batch().expect("valid")).await;
    assert!(inbox.handled("acme:ann", &mailer, id).await.expect("readable"));
    assert!(!inbox.handled("acme:bob", &mailer, id).await.expect("readable"));
}

#[tokio::test]
async fn a_key_that_does_not_name_its_logical_partition_is_refused_or_malformed() {
    let fixture = Fixture::with_paths(&PATHS).await;
    let refused = append(&fixture, "ann", 1).await.expect_err("one part");
    assert!(format!("{refused:?}").contains("join the values with ':'"), "{refused:?}");
    let mut batch = TransactionalBatch::new(("acme", "ann"));
    for (seq, key) in [(1, "ann"), (2, "other:ann")] {
        let foreign = json!({
            "id": Uuid::new_v4(), "tenantId": "acme", "userId": "ann", "partitionKey": key,
            "type": "domainEvent", "data": { "action": "Renamed" }, "seq": seq,
        });
        batch = batch.create_item(foreign).expect("JSON");
    }
    execute(&fixture, batch).await;
    let page = Feed::read(&fixture.store, &whole_range(), &Position::START, WHOLE)
        .await
        .expect("readable");
    let reasons: Vec<_> = page
        .entries
        .iter()
        .map(|entry| match entry {
            Entry::Malformed(malformed) => malformed.reason.as_str(),
            Entry::Record(record) => panic!("{record:?}"),
        })
        .collect();
    for reason in ["key path (/tenantId, /userId)", "tenantId does not match"] {
        assert!(reasons.iter().any(|found| found.contains(reason)), "{reasons:?}");
    }
}

#[tokio::test]
async fn after_a_split_a_keys_events_and_dead_letters_are_in_one_successor() {
    const KEYS: u64 = 16;
    let fixture = Fixture::with_paths(&PATHS).await;
    let store = &fixture.store;
    let sink = consumer("sink");
    let key = |n: u64| format!("tenant-{}:user-{}", n % 8, n % KEYS);
    assert_eq!(store.partitions(&sink).await.expect("listed"), [whole_range()]);
    for n in 0..KEYS {
        append(&fixture, &key(n), n).await.expect("saved");
    }
    let (first, at, _) = read_from(store, &whole_range(), &Position::START, WHOLE).await;
    let lease = acquire_lease(store, &whole_range(), "one").await;
    let letters: Vec<_> = first.into_iter().map(|record| parked(Entry::Record(record))).collect();
    store.park(&lease, &sink, &letters).await.expect("parked");
    store.advance(&lease, &sink, &at, Tally::default()).await.expect("advanced");
    fixture.account.split(DATABASE, CONTAINER, 0).expect("split");
    let (none, _, successors) = read_to_the_end(&fixture, &whole_range(), &at).await;
    assert_eq!(none.len(), 0);
    store.finish(&lease, &sink, &successors).await.expect("finished");

    for n in KEYS..KEYS * 3 {
        append(&fixture, &key(n), n).await.expect("saved");
    }
    let mut by_key: HashMap<String, Vec<(PartitionId, u64)>> = HashMap::new();
    for next in &successors {
        let (records, _, _) = read_from(store, &next.partition, &next.from, WHOLE).await;
        assert!(!records.is_empty(), "each successor has keys");
        for record in records {
            let seen = by_key.entry(record.event.key().to_string()).or_default();
            seen.push((next.partition.clone(), number(&record.event)));
        }
    }
    let letters = store.list(&DeadLetterFilter::default(), None, 100).await.expect("listed");
    assert_eq!(letters.len() as u64, KEYS);
    for letter in letters {
        let Entry::Record(record) = letter.entry else { panic!("an event") };
        let n = number(&record.event);
        assert_eq!(
            by_key[&key(n)],
            [n + KEYS, n + KEYS * 2].map(|n| (letter.partition.clone(), n))
        );
    }
}

#[tokio::test]
async fn a_container_is_made_with_the_paths_and_opens_only_with_them() {
    let account = Cosmos::start().expect("the emulator starts");
    let mut hierarchical = config(&account);
    hierarchical.partition_key_paths = PATHS.map(str::to_owned).into();
    create_containers(&hierarchical).await.expect("made");
    let store = CosmosStore::open(hierarchical).await.expect("it opens");
    store.commit(create_entity("acme:ann", 1)).await.expect("saved");
    let refused = CosmosStore::open(config(&account)).await.expect_err("other paths").to_string();
    assert!(refused.contains("/tenantId, /userId instead of /partitionKey"), "{refused}");
}

#[tokio::test]
async fn events_with_only_their_partitions_values_keep_their_dead_letters_across_a_split() {
    const KEYS: u32 = 12;
    let fixture = Fixture::with_paths(&["/customer/id", "/_region"]).await;
    let store = &fixture.store;
    let save_round = async || {
        for n in 0..KEYS {
            let (id, partition): (_, PartitionKey) = match n % 3 {
                0 => (json!(n.to_string()), (n.to_string(), "eu").into()),
                _ => (json!(n), (n, "eu").into()),
            };
            let event = json!({
                "id": Uuid::new_v4(), "customer": { "id": id }, "_region": "eu",
                "type": "domainEvent", "data": { "action": "Renamed" },
            });
            execute(&fixture, TransactionalBatch::new(partition).create_item(event).expect("JSON"))
                .await;
        }
    };
    save_round().await;
    let (first, at, _) = read_from(store, &whole_range(), &Position::START, WHOLE).await;
    let keys = first.iter().map(|record| record.event.key().to_string());
    assert_eq!(Vec::from_iter(keys), Vec::from_iter((0..KEYS).map(|n| format!("{n}:eu"))));
    let sink = consumer("sink");
    let lease = acquire_lease(store, &whole_range(), "one").await;
    let letters: Vec<_> = first.into_iter().map(|record| parked(Entry::Record(record))).collect();
    store.park(&lease, &sink, &letters).await.expect("parked");
    fixture.account.split(DATABASE, CONTAINER, 0).expect("split");
    let (_, _, successors) = read_to_the_end(&fixture, &whole_range(), &at).await;
    store.finish(&lease, &sink, &successors).await.expect("finished");
    save_round().await;
    for next in &successors {
        let (records, _, _) = read_from(store, &next.partition, &next.from, WHOLE).await;
        let keys = Vec::from_iter(records.iter().map(|record| record.event.key().clone()));
        let blocked = store.blocked_keys(&sink, &next.partition, &keys).await.expect("read");
        assert!(!keys.is_empty() && blocked.len() == keys.len(), "{blocked:?} of {keys:?}");
    }
}
