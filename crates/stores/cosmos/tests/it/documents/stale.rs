//! Tests a process whose reads lack what another process has written. The emulator has no lag, so
//! an injected fault answers the plain reads.

use postrider_core::{DocumentError, DocumentRead, DocumentStore, ETag, ErrorKind};
use serde_json::{Value, json};

use super::fixture::{Fixture, create, delete, event, replace};

/// A process that has seen nothing, with `c1` in two versions, which it returns. Its plain reads
/// find the first version, or nothing at all.
async fn lag_behind(has_first: bool) -> (Fixture, ETag, ETag) {
    let mut fixture = Fixture::new().await;
    let old = fixture.save(create("1"), vec![event("Created")]).await;
    let first = fixture.store.container().read_item("c1", "c1", None).await.expect("it is there");
    let first: Value = first.into_model().expect("JSON");
    let new = fixture.save(replace("2", Some(&old)), vec![event("Changed")]).await;
    fixture.store = fixture.open_another_store().await;
    let found = ("/docs/c1", json!({ "status": 200, "content": first }));
    let missing = ("", json!({ "status": 404 }));
    for (path, answer) in has_first.then_some(found).into_iter().chain([missing]) {
        let fault =
            json!({ "operation": "readItem", "path": path, "count": 1000, "answer": answer });
        fixture.account.add_fault(&fault.to_string()).expect("a fault");
    }
    let seen = fixture.read("c1").await.map(|document| document.etag);
    assert_eq!(seen.as_ref(), has_first.then_some(&old));
    (fixture, old, new)
}

#[tokio::test]
async fn a_commit_that_only_a_stale_read_speaks_against_is_saved() {
    for has_first in [true, false] {
        for demands_version in [true, false] {
            let (fixture, _, new) = lag_behind(has_first).await;
            let version = demands_version.then_some(&new);
            fixture.save(replace("3", version), vec![event("Changed")]).await;
            fixture.save(delete("c1", None), vec![event("Deleted")]).await;
            assert_eq!(fixture.read_numbers().await, [1, 2, 3, 4]);
        }
    }
}

#[tokio::test]
async fn a_refusal_names_the_latest_version() {
    for has_first in [true, false] {
        let (fixture, old, new) = lag_behind(has_first).await;
        let refused = fixture.commit(vec![replace("3", Some(&old))], vec![event("Late")]).await;
        let Err(DocumentError::PreconditionFailed { current_etag, .. }) = refused else {
            panic!("{refused:?}");
        };
        assert_eq!(current_etag, Some(new));
        assert_eq!(fixture.read_numbers().await, [1, 2]);
    }
}

#[tokio::test]
async fn a_repeated_commit_is_recognised_although_reads_lack_its_event() {
    let (fixture, _, new) = lag_behind(true).await;
    let events = vec![event("Changed")];
    let saved = fixture.save(replace("3", Some(&new)), events.clone()).await;
    assert_eq!(fixture.save(replace("3", Some(&new)), events).await, saved);
    assert_eq!(fixture.read_numbers().await, [1, 2, 3]);
}

/// The SDK sends the batch again, and the service refuses that because of the first one.
#[tokio::test]
async fn a_saved_commit_is_not_called_refused_when_the_look_for_it_fails() {
    let fixture = Fixture::new().await;
    let look = json!({
        "operation": "batch", "content": "\"Read\"", "count": 1000, "answer": { "status": 500 },
    });
    fixture.account.add_fault(&look.to_string()).expect("a fault");
    fixture.account.add_fault(r#"{"operation": "batch", "carriedOut": true}"#).expect("a fault");
    let answer = fixture.commit(vec![create("1")], vec![event("Created")]).await;
    let Err(DocumentError::Store(error)) = answer else { panic!("{answer:?}") };
    assert_eq!(error.kind(), ErrorKind::Transient, "{error:?}");
    assert_eq!(fixture.read_numbers().await, [1]);
}

#[tokio::test]
async fn latest_reads_see_what_another_process_has_saved() {
    let (fixture, old, new) = lag_behind(true).await;
    let store = fixture.store.clone().with_latest_reads();
    let read = async |id, known| store.read("c1", id, known).await.expect("readable");
    assert!(matches!(read("c1", Some(&old)).await, DocumentRead::Found(now) if now.etag == new));
    assert!(matches!(read("c1", Some(&new)).await, DocumentRead::NotModified));
    assert!(matches!(read("other", None).await, DocumentRead::NotFound));
}
