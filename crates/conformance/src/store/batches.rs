//! What a store promises of batches of documents: conflicts, versions and limits.

use std::collections::HashSet;

use postrider_core::{
    Document, DocumentError, DocumentOperation, DocumentStore, ETag, ErrorKind, PageRequest,
};

use super::documents::{
    commit, contact, page_request, read_document, read_event_numbers, save, supports_documents,
};
use super::{StoreHarness, append};
use crate::samples::{event, event_with_id, fresh_id};
use DocumentOperation::{Create, Delete, Replace};

async fn start<H: StoreHarness>() -> Option<H> {
    let harness = H::fresh(1).await;
    supports_documents(&harness).await.then_some(harness)
}

/// Two commits change one document from the same version. One wins, the other learns the current
/// version, and the loser's event does not exist.
pub async fn of_two_concurrent_changes_one_wins_with_its_event<H: StoreHarness>() {
    let Some(harness) = start::<H>().await else { return };
    let mut etag = save(&harness, Create(contact("c1", "{}"))).await;
    let mut winners = Vec::new();
    for _ in 0..20 {
        let change = |number: u64| {
            let document = contact("c1", &number.to_string());
            let replace = Replace { document, if_match: Some(etag.clone()) };
            commit(&harness, vec![replace], vec![event("p", number)])
        };
        let (won, lost, winner) = match tokio::join!(change(1), change(2)) {
            (Ok(won), Err(lost)) => (won, lost, 1),
            (Err(lost), Ok(won)) => (won, lost, 2),
            both => panic!("exactly one must win: {both:?}"),
        };
        etag = won[0].etag.clone();
        let DocumentError::PreconditionFailed { id, current_etag } = lost else {
            panic!("a stale version is refused, not {lost:?}");
        };
        assert_eq!((id.as_str(), current_etag.as_ref()), ("c1", Some(&etag)));
        assert_eq!(read_document(&harness, "c1").await.expect("there").data, winner.to_string());
        winners.push(winner);
    }
    assert_eq!(read_event_numbers(&harness).await, winners);
}

/// Every kind of refusal undoes the operations before it. A repeated event is named by its id.
pub async fn a_refused_batch_names_its_cause_and_saves_nothing<H: StoreHarness>() {
    let Some(harness) = start::<H>().await else { return };
    save(&harness, Create(contact("c1", "1"))).await;
    let first = || Create(contact("c2", "1"));
    for (operation, cause) in [
        (Create(contact("c1", "2")), "Conflict"),
        (Replace { document: contact("c9", "1"), if_match: None }, "NotFound"),
        (Delete { id: "c9".to_owned(), if_match: None }, "NotFound"),
        (Delete { id: "c1".to_owned(), if_match: Some(ETag::new("\"x\"")) }, "PreconditionFailed"),
    ] {
        let refused = commit(&harness, vec![first(), operation], vec![event("p", 2)]).await;
        let error = refused.expect_err(cause);
        assert!(format!("{error:?}").starts_with(cause), "{error:?}");
    }
    let id = fresh_id();
    let known = event_with_id(id, "p", 1);
    append(&harness, std::slice::from_ref(&known)).await;
    for events in [vec![event("p", 3), known], vec![event_with_id(id, "p", 4)]] {
        let refused = commit(&harness, vec![first()], events).await;
        let Err(DocumentError::Conflict { id: named }) = refused else {
            panic!("a repeated event is a conflict, not {refused:?}");
        };
        assert_eq!(named, id.to_string());
    }
    assert_eq!(read_document(&harness, "c2").await, None);
    assert_eq!(read_event_numbers(&harness).await, [1]);
}

/// No version returns, however often a document is deleted and created again.
pub async fn an_etag_never_returns<H: StoreHarness>() {
    let Some(harness) = start::<H>().await else { return };
    let mut seen = HashSet::new();
    for _ in 0..3 {
        let etag = save(&harness, Create(contact("c1", "{}"))).await;
        assert!(seen.insert(etag.clone()), "{etag}");
        save(&harness, Delete { id: "c1".to_owned(), if_match: Some(etag) }).await;
    }
}

/// Operations and events count together, up to 100, and a document's names count as its bytes. A
/// document needs its batch's partition key and a valid time to live.
pub async fn limits_are_those_of_a_cosmos_batch<H: StoreHarness>() {
    let Some(harness) = start::<H>().await else { return };
    let commit_many = |events: usize| {
        let operations = (0..60).map(|n| Create(contact(&format!("c{n}"), "{}"))).collect();
        commit(&harness, operations, vec![event("p", 1); events])
    };
    let error = commit_many(41).await.expect_err("101 parts");
    assert!(matches!(error, DocumentError::TooLarge(_)), "{error:?}");
    commit_many(40).await.expect("100 parts");
    let large = contact("large", &"x".repeat(2 * 1024 * 1024));
    let refused = commit(&harness, vec![Create(large)], vec![]).await;
    assert!(matches!(refused, Err(DocumentError::TooLarge(_))), "{refused:?}");
    for (wrong, case) in [
        (Document { partition_key: "q".to_owned(), ..contact("new", "{}") }, "partition key"),
        (Document { ttl_seconds: 0, ..contact("new", "{}") }, "time to live"),
    ] {
        let refused = commit(&harness, vec![Create(wrong)], vec![]).await;
        let Err(DocumentError::Store(error)) = refused else { panic!("{case}: {refused:?}") };
        assert_eq!(error.kind(), ErrorKind::Permanent, "{case}: {error}");
    }
}

/// A continuation works only unchanged, for its own type and store. The last page has none.
pub async fn a_continuation_of_another_type_or_store_is_refused<H: StoreHarness>() {
    let Some(harness) = start::<H>().await else { return };
    let operations = ["c1", "c2", "c3"].map(|id| Create(contact(id, "{}")));
    commit(&harness, operations.into(), vec![]).await.expect("saved");
    let first = harness.store().read_page(&page_request(2, None)).await.expect("readable");
    let good = first.continuation.expect("there is more");
    let after = |continuation: &str| page_request(2, Some(continuation.to_owned()));
    let last = harness.store().read_page(&after(&good)).await.expect("readable");
    assert_eq!((last.documents.len(), last.continuation), (1, None));
    let other = H::fresh(1).await;
    let mut altered: Vec<char> = good.chars().collect();
    altered[0] = if altered[0] == 'f' { 'e' } else { 'f' };
    for (asked, request) in [
        (&harness, PageRequest { document_type: "order".to_owned(), ..after(&good) }),
        (&other, after(&good)),
        (&harness, after(&"é".repeat(16))),
        (&harness, after(&String::from_iter(altered))),
    ] {
        let answer = asked.store().read_page(&request).await.map_err(|error| error.kind());
        assert_eq!(answer, Err(ErrorKind::Permanent), "{request:?}");
    }
}
