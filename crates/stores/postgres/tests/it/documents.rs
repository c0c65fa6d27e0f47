//! Documents with ETags, saved together with their events.

use std::time::Duration;

use postrider_core::*;
use postrider_servers::postgres::Version;
use uuid::Uuid;

use crate::support::*;

on_both_versions! {
    of_two_that_create_one_document_one_wins
    a_batch_that_has_one_event_twice_saves_nothing
    one_batch_may_do_several_things_to_one_document
    a_document_past_its_time_is_gone_for_readers_at_once
    documents_that_cannot_be_removed_keep_no_segment_full
    a_dropped_commit_leaves_no_transaction_open
}

fn document(id: &str, data: &str) -> Document {
    Document {
        id: id.into(),
        partition_key: "pk".into(),
        document_type: "contact".into(),
        data: data.to_owned().into(),
        ttl_seconds: -1,
        deleted: false,
        etag: ETag::new(""),
        written_at: Timestamp::default(),
    }
}

fn batch(operations: Vec<DocumentOperation>, events: Vec<NewEvent>) -> DocumentBatch {
    DocumentBatch { partition_key: "pk".into(), operations, events }
}

fn create(id: &str, data: &str) -> DocumentOperation {
    DocumentOperation::Create(document(id, data))
}

fn replace(id: &str, data: &str, if_match: Option<&ETag>) -> DocumentOperation {
    DocumentOperation::Replace { document: document(id, data), if_match: if_match.cloned() }
}

fn delete(id: &str, if_match: Option<&ETag>) -> DocumentOperation {
    DocumentOperation::Delete { id: id.into(), if_match: if_match.cloned() }
}

async fn read_document(fixture: &Fixture, id: &str) -> Option<Document> {
    match DocumentStore::read(&fixture.store, "pk", id, None).await.expect("read") {
        DocumentRead::Found(document) => Some(document),
        DocumentRead::NotFound => None,
        DocumentRead::NotModified => panic!("no version was given"),
    }
}

async fn read_payloads(fixture: &Fixture) -> Vec<String> {
    payloads(&fixture.read_records(&p(0, 1)).await)
}

async fn of_two_that_create_one_document_one_wins(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    for round in 0..10 {
        let id = round.to_string();
        let make = |data: &'static str| {
            let operations =
                vec![create(&format!("other {round} {data}"), data), create(&id, data)];
            fixture.store.commit(batch(operations, vec![event("1", data)]))
        };
        let (one, two) = tokio::join!(make("1"), make("2"));
        let (lost, data, not) = match (one, two) {
            (Ok(_), Err(lost)) => (lost, "1", "2"),
            (Err(lost), Ok(_)) => (lost, "2", "1"),
            both => panic!("exactly one must win: {both:?}"),
        };
        assert!(matches!(&lost, DocumentError::Conflict { id: named } if *named == id), "{lost:?}");
        assert_eq!(read_document(&fixture, &id).await.expect("there").data, data);
        assert_eq!(read_document(&fixture, &format!("other {round} {not}")).await, None);
    }
    assert_eq!(read_payloads(&fixture).await.len(), 10);
}

async fn a_batch_that_has_one_event_twice_saves_nothing(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let repeated = EventId::from_uuid(Uuid::from_u128(6));
    let twice = vec![builder("k").id(repeated).build().expect("valid"); 2];
    let error = fixture.store.commit(batch(vec![create("1", "{}")], twice)).await;
    match error.expect_err("the event exists") {
        DocumentError::Conflict { id } => assert_eq!(id, repeated.to_string()),
        other => panic!("{other:?}"),
    }
    assert_eq!(read_document(&fixture, "1").await, None);
    assert!(read_payloads(&fixture).await.is_empty());
}

/// The operations see each other's effects, in their order.
async fn one_batch_may_do_several_things_to_one_document(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let saved = fixture.store.commit(batch(vec![create("1", "a"), create("2", "b")], vec![])).await;
    let saved = saved.expect("saved");
    let again = vec![
        replace("1", "c", Some(&saved[0].etag)),
        delete("1", None),
        create("1", "d"),
        replace("1", "e", None),
        create("3", "f"),
        delete("3", None),
        delete("2", Some(&saved[1].etag)),
    ];
    let answers = fixture.store.commit(batch(again, vec![])).await.expect("saved");
    let ids: Vec<&str> = answers.iter().map(|one| one.id.as_str()).collect();
    assert_eq!(ids, ["1", "1", "1", "1", "3", "3", "2"]);
    assert_eq!(answers[1].etag, answers[0].etag, "a deleted one tells its last version");
    let first = read_document(&fixture, "1").await.expect("there");
    assert_eq!((first.data.as_ref(), &first.etag), (&b"e"[..], &answers[3].etag));
    assert_eq!(
        (read_document(&fixture, "2").await, read_document(&fixture, "3").await),
        (None, None)
    );
    let twice = vec![create("4", "a"), create("4", "b")];
    let error = fixture.store.commit(batch(twice, vec![])).await.expect_err("twice");
    assert!(matches!(error, DocumentError::Conflict { id } if id == "4"));
    let stale = vec![replace("1", "g", None), replace("1", "h", Some(&first.etag))];
    let error =
        fixture.store.commit(batch(stale, vec![])).await.expect_err("it was changed before");
    assert!(matches!(error, DocumentError::PreconditionFailed { .. }));
    assert_eq!(read_document(&fixture, "1").await.expect("there"), first);
}

async fn a_document_past_its_time_is_gone_for_readers_at_once(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let client = fixture.connect().await;
    let age = "UPDATE postrider.document SET written_at = written_at - interval '10 seconds'";
    let mut short = document("1", "{}");
    short.ttl_seconds = 10;
    let new = || batch(vec![DocumentOperation::Create(short.clone())], vec![]);
    let first = fixture.store.commit(new()).await.expect("create")[0].etag.clone();
    assert_eq!(first.as_str(), "\"0000000000000001\"");
    assert!(read_document(&fixture, "1").await.is_some());
    client.batch_execute(age).await.expect("aged");
    assert_eq!(read_document(&fixture, "1").await, None);
    let request = PageRequest { document_type: "contact".into(), size: 9, continuation: None };
    assert!(fixture.store.read_page(&request).await.expect("page").documents.is_empty());
    let error = fixture.store.commit(batch(vec![replace("1", "", Some(&first))], vec![])).await;
    assert!(matches!(error, Err(DocumentError::NotFound { .. })));
    fixture.store.commit(new()).await.expect("its place is free");
    fixture.store.commit(batch(vec![create("2", "{}")], vec![])).await.expect("lives for ever");
    client.batch_execute(age).await.expect("aged");
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 10, dry_run: false };
    fixture.store.prune(None, &policy).await.expect("prune");
    assert_eq!(query_value::<i64>(&client, "SELECT count(*) FROM postrider.document").await, 1);
}

/// Removing them can run into its time-out where there are many.
async fn documents_that_cannot_be_removed_keep_no_segment_full(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let client = fixture.connect().await;
    fixture.append(vec![event("a", "1"), event("b", "2")]).await;
    let head = Feed::head(&fixture.store, &p(0, 1)).await.expect("the head");
    let lease = fixture.acquire(&p(0, 1), "one").await;
    let sink = crate::support::consumer("sink");
    fixture.store.advance(&lease, &sink, &head, Tally::default()).await.expect("moved");
    let away = "ALTER TABLE postrider.document RENAME TO elsewhere";
    client.batch_execute(away).await.expect("renamed");
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 10, dry_run: false };
    while let Ok(pruned) = fixture.store.prune(None, &policy).await {
        assert!(pruned.more, "it reports that some remain");
    }
    assert_eq!(query_value::<i64>(&client, "SELECT count(*) FROM postrider.outbox").await, 0);
}

/// A dropped call is rolled back, and the store works on.
async fn a_dropped_commit_leaves_no_transaction_open(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    fixture.store.commit(batch(vec![create("1", "{}")], vec![])).await.expect("commit");
    let holder = fixture.connect().await;
    holder.batch_execute("BEGIN; SELECT FROM postrider.document FOR UPDATE").await.expect("held");
    let watcher = fixture.connect().await;
    let waiting = fixture.store.commit(batch(vec![delete("1", None)], vec![event("1", "1")]));
    tokio::select! {
        biased;
        _ = waiting => panic!("it is held"),
        () = wait_for_lock_waiter(&watcher) => {}
    }
    holder.batch_execute("COMMIT").await.expect("let go");
    let saved =
        fixture.store.commit(batch(vec![replace("1", "2", None)], vec![event("1", "2")])).await;
    saved.expect("the document is there and free");
    assert_eq!(read_payloads(&fixture).await, ["2"]);
}
