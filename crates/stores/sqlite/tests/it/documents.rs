//! Documents with ETags, saved together with their events.

use std::time::Duration;

use postrider_app::Outbox;
use postrider_core::*;

use crate::support::*;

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

async fn find_document(fixture: &Fixture, id: &str) -> Option<Document> {
    match DocumentStore::read(&fixture.store, "pk", id, None).await.expect("read") {
        DocumentRead::Found(document) => Some(document),
        DocumentRead::NotFound => None,
        DocumentRead::NotModified => panic!("no version was given"),
    }
}

#[tokio::test]
async fn pages_hold_each_live_document_once_in_the_order_of_creation() {
    let fixture = Fixture::new(1).await;
    for id in 0..7 {
        let mut new = document(&id.to_string(), "{}");
        new.deleted = id == 3;
        if id == 5 {
            new.document_type = "other".into();
        }
        let operations = vec![DocumentOperation::Create(new)];
        fixture.store.commit(batch(operations, vec![])).await.expect("commit");
    }
    let mut request = PageRequest { document_type: "contact".into(), size: 2, continuation: None };
    let mut ids = Vec::new();
    loop {
        let page = fixture.store.read_page(&request).await.expect("page");
        assert!(page.documents.len() <= 2);
        ids.extend(page.documents.into_iter().map(|document| document.id));
        match page.continuation {
            Some(next) => request.continuation = Some(next),
            None => break,
        }
    }
    assert_eq!(ids, ["0", "1", "2", "4", "6"]);
}

#[tokio::test]
async fn a_document_past_its_time_is_gone_for_readers_at_once() {
    let fixture = Fixture::new(1).await;
    let mut short = document("1", "{}");
    short.ttl_seconds = 10;
    let new = || batch(vec![DocumentOperation::Create(short.clone())], vec![]);
    let first = fixture.store.commit(new()).await.expect("create")[0].etag.clone();
    assert_eq!(first.as_str(), "\"0000000000000001\"");
    assert!(find_document(&fixture, "1").await.is_some());
    fixture.clock.advance(Duration::from_secs(10));
    assert_eq!(find_document(&fixture, "1").await, None);
    let request = PageRequest { document_type: "contact".into(), size: 9, continuation: None };
    assert!(fixture.store.read_page(&request).await.expect("page").documents.is_empty());
    let replace = DocumentOperation::Replace { document: short.clone(), if_match: Some(first) };
    let error = fixture.store.commit(batch(vec![replace], vec![])).await;
    assert!(matches!(error, Err(DocumentError::NotFound { .. })));
    fixture.store.commit(new()).await.expect("its place is free");
    fixture.clock.advance(Duration::from_secs(11));
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 10, dry_run: false };
    fixture.store.prune(None, &policy).await.expect("prune");
    let left: i64 = fixture
        .connect()
        .query_row("SELECT count(*) FROM postrider_document", [], |row| row.get(0))
        .expect("count");
    assert_eq!(left, 0);
}

#[tokio::test]
async fn pruning_asks_for_more_while_expired_documents_are_left() {
    let fixture = Fixture::new(1).await;
    let create = |id| DocumentOperation::Create(Document { ttl_seconds: 1, ..document(id, "{}") });
    fixture.store.commit(batch(["1", "2", "3"].map(create).into(), vec![])).await.expect("create");
    fixture.clock.advance(Duration::from_secs(2));
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 2, dry_run: false };
    for is_left in [true, false] {
        assert_eq!(fixture.store.prune(None, &policy).await.expect("prune").more, is_left);
    }
}

/// A dropped call that has begun is committed or rolled back, and the store works on.
#[tokio::test]
async fn a_cancelled_write_leaves_no_transaction_open() {
    let fixture = Fixture::new(1).await;
    let store = fixture.store.clone();
    let (begun, wait) = tokio::sync::oneshot::channel();
    let (go, held) = std::sync::mpsc::channel::<()>();
    let write = store.transaction(move |tx| {
        begun.send(()).expect("the test waits");
        held.recv().expect("the test lets go");
        Outbox::new().append_blocking(tx, &[event("k", "1")])
    });
    tokio::select! {
        biased;
        _ = write => panic!("it is held"),
        done = wait => done.expect("it has begun"),
    }
    go.send(()).expect("it is held");
    fixture.append(vec![event("k", "2")]).await;
    let page = fixture.read_page(&p(0, 1), &Position::START).await;
    assert_eq!(payloads(&page), ["1", "2"]);
}
