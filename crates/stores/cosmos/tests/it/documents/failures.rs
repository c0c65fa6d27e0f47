//! Tests a commit that fails at each of its steps.
//!
//! Invariant: an event and its change are saved together or not at all, and a retry doubles
//! neither.

use std::time::Duration;

use postrider_core::{
    DocumentBatch, DocumentError, DocumentOperation, DocumentStore, ErrorKind, NewEvent,
};
use postrider_servers::wait;
use postrider_store_cosmos::CosmosStore;

use super::fixture::{Fixture, create, delete, event, replace};

/// What of a change of `c1` from "1" to "2" and of its event is there.
async fn is_saved(fixture: &Fixture) -> bool {
    let changed = fixture.read("c1").await.expect("it was there before").data == "2";
    let numbers = fixture.read_numbers().await;
    assert!(numbers == [1] || numbers == [1, 2], "an event twice: {numbers:?}");
    assert_eq!(changed, numbers.len() == 2, "the change and its event have one fate");
    assert_eq!(fixture.read_last_number().await, Some(numbers.len() as u64));
    changed
}

/// A fixture with `c1` in it, and a change of it that is to be saved.
async fn prepare_change() -> (Fixture, Vec<DocumentOperation>, Vec<NewEvent>) {
    let fixture = Fixture::new().await;
    let etag = fixture.save(create("1"), vec![event("Created")]).await;
    (fixture, vec![replace("2", Some(&etag))], vec![event("Changed")])
}

/// Faults that the SDK does not get over by itself, and how often a batch has to meet them.
#[tokio::test]
async fn a_refused_batch_saves_nothing_and_says_why() {
    for (answer, expected) in [
        (r#"{"status": 413}"#, None),
        (r#"{"status": 400}"#, Some(ErrorKind::Permanent)),
        (r#"{"status": 403, "subStatus": 5300}"#, Some(ErrorKind::Permanent)),
        (r#"{"status": 500}"#, Some(ErrorKind::Transient)),
    ] {
        let (fixture, operations, events) = prepare_change().await;
        let fault = format!(r#"{{"operation": "batch", "count": 1000, "answer": {answer}}}"#);
        fixture.account.add_fault(&fault).expect("a fault");
        let refused = fixture.commit(operations.clone(), events.clone()).await;
        match (expected, refused) {
            (None, Err(DocumentError::TooLarge(_))) => {}
            (Some(kind), Err(DocumentError::Store(error))) => {
                assert_eq!(error.kind(), kind, "{answer}: {error:?}");
            }
            (_, other) => panic!("{answer}: {other:?}"),
        }
        assert!(!is_saved(&fixture).await, "{answer}");
        fixture.account.clear_faults().expect("cleared");
        fixture.commit(operations, events).await.expect("saved now");
        assert!(is_saved(&fixture).await);
    }
}

/// As the batch's own answer, and as that of one of its operations.
#[tokio::test]
async fn a_throttled_batch_names_the_services_wait() {
    for status in [429, 449] {
        let operations = format!(
            r#"[{{"statusCode": 424, "requestCharge": 0}},
                {{"statusCode": {status}, "requestCharge": 0, "retryAfterMilliseconds": 70}}]"#
        );
        let (fixture, changes, events) = prepare_change().await;
        let fault = format!(
            r#"{{"operation": "batch", "count": 1000,
                "answer": {{"status": 207, "content": {operations}}}}}"#
        );
        fixture.account.add_fault(&fault).expect("a fault");
        let refused = fixture.commit(changes.clone(), events.clone()).await;
        let Err(DocumentError::Store(error)) = refused else { panic!("{status}: {refused:?}") };
        let wait = Some(Duration::from_millis(70));
        assert_eq!(error.kind(), ErrorKind::Throttled { retry_after: wait });
        assert!(!is_saved(&fixture).await);
        fixture.account.clear_faults().expect("cleared");
        fixture.commit(changes, events).await.expect("saved now");
        assert!(is_saved(&fixture).await);
    }
}

/// The SDK waits as the service asks and tries again by itself.
#[tokio::test]
async fn a_batch_that_is_throttled_for_a_moment_is_saved() {
    for answer in [
        r#"{"status": 429, "subStatus": 3200, "retryAfterMs": 20}"#,
        r#"{"status": 449, "retryAfterMs": 10}"#,
        r#"{"status": 410, "subStatus": 1002}"#,
        r#"{"status": 410, "subStatus": 1007}"#,
    ] {
        let (fixture, operations, events) = prepare_change().await;
        let fault = format!(r#"{{"operation": "batch", "count": 2, "answer": {answer}}}"#);
        fixture.account.add_fault(&fault).expect("a fault");
        let done = fixture.commit(operations.clone(), events.clone()).await;
        if let Err(error) = &done {
            let DocumentError::Store(store) = error else { panic!("{answer}: {error:?}") };
            assert!(
                matches!(store.kind(), ErrorKind::Transient | ErrorKind::Throttled { .. }),
                "{answer}: {error:?}"
            );
            assert!(!is_saved(&fixture).await, "{answer}");
            fixture.account.clear_faults().expect("cleared");
            fixture.commit(operations, events).await.expect("saved now");
        }
        assert!(is_saved(&fixture).await, "{answer}");
    }
}

/// Sends the same batch until it is saved, as a caller does that got a transient failure.
async fn persist(store: &CosmosStore, operations: &[DocumentOperation], events: &[NewEvent]) {
    for _ in 0..20 {
        let batch = DocumentBatch {
            partition_key: "c1".to_owned(),
            operations: operations.to_vec(),
            events: events.to_vec(),
        };
        match store.commit(batch).await {
            Ok(saved) => {
                assert_eq!(saved.len(), operations.len());
                return;
            }
            Err(DocumentError::Store(error)) => {
                assert_eq!(error.kind(), ErrorKind::Transient, "{error:?}");
            }
            Err(error) => panic!("the batch is nobody else's: {error:?}"),
        }
    }
    panic!("it is saved in the end");
}

/// The heart of it: the batch is carried out, and nobody hears of it.
#[tokio::test]
async fn a_batch_whose_answer_was_lost_is_saved_once() {
    for (carried_out, lost) in [(true, 1), (true, 2), (false, 1), (true, 8), (false, 8)] {
        let (fixture, operations, events) = prepare_change().await;
        let fault =
            format!(r#"{{"operation": "batch", "carriedOut": {carried_out}, "count": {lost}}}"#);
        fixture.account.add_fault(&fault).expect("a fault");
        persist(&fixture.store, &operations, &events).await;
        assert!(is_saved(&fixture).await, "carried out: {carried_out}, {lost} times");
        // Its version is known, too: the next change needs no reading.
        let current = fixture.read("c1").await.expect("there").etag;
        fixture.save(replace("3", Some(&current)), vec![event("Changed")]).await;
        assert_eq!(fixture.read_numbers().await, [1, 2, 3]);
    }
}

#[tokio::test]
async fn a_creation_and_a_deletion_whose_answers_were_lost_are_saved_once() {
    let fixture = Fixture::new().await;
    let lose = || {
        let fault = r#"{"operation": "batch", "carriedOut": true, "count": 2}"#;
        fixture.account.add_fault(fault).expect("a fault");
    };
    lose();
    persist(&fixture.store, &[create("1")], &[event("Created")]).await;
    assert_eq!(fixture.read_numbers().await, [1]);
    let etag = fixture.read("c1").await.expect("there").etag;
    fixture.account.clear_faults().expect("cleared");
    lose();
    persist(&fixture.store, &[delete("c1", Some(&etag))], &[event("Deleted")]).await;
    assert!(fixture.read("c1").await.is_none());
    assert_eq!(fixture.read_numbers().await, [1, 2]);
    fixture.account.clear_faults().expect("cleared");
    lose();
    persist(&fixture.store, &[], &[event("Alone"), event("Too")]).await;
    assert_eq!(fixture.read_numbers().await, [-2, -1, 1, 2]);
}

/// Another process that sends the same again after a crash gets the same answer.
#[tokio::test]
async fn a_commit_is_made_again_by_a_process_that_has_seen_nothing() {
    let (fixture, operations, events) = prepare_change().await;
    fixture.commit(operations.clone(), events.clone()).await.expect("saved");
    let other = fixture.open_another_store().await;
    persist(&other, &operations, &events).await;
    assert!(is_saved(&fixture).await);
}

/// The requests of a commit that demands no version, by a process that has seen nothing: it looks
/// the entity up, sends the batch, and looks for what became of it.
const STEPS: [&str; 2] = ["readItem", "batch"];

/// What a commit left, and that the same one made again is saved once.
async fn assert_saved_once(
    fixture: &Fixture,
    operations: &[DocumentOperation],
    events: &[NewEvent],
    at: &str,
) {
    fixture.account.clear_faults().expect("cleared");
    // It asserts that the change and its event are both there, or neither is.
    let before = is_saved(fixture).await;
    persist(&fixture.open_another_store().await, operations, events).await;
    assert!(is_saved(fixture).await, "{at}, saved before: {before}");
    assert_eq!(fixture.read_numbers().await, [1, 2], "{at}, saved before: {before}");
}

/// Every failure that the service has a number for, and answers that are lost, at each of a
/// commit's requests, the look for what became of it included.
#[tokio::test]
async fn a_commit_that_fails_at_any_step_has_one_fate() {
    let batched = |status: u16| {
        format!(
            r#""answer": {{"status": 207, "content": [{{"statusCode": 424, "requestCharge": 0}},
                {{"statusCode": {status}, "requestCharge": 0, "retryAfterMilliseconds": 1}}]}}"#
        )
    };
    let whole = |status: u16| format!(r#""answer": {{"status": {status}, "retryAfterMs": 1}}"#);
    for step in STEPS {
        let mut faults: Vec<String> = [409, 412, 413, 429, 449, 503].map(whole).into();
        if step == "batch" {
            faults.extend([409, 412, 413, 429, 449].map(batched));
            // The batch is saved, and its answer is another one, or none.
            faults.extend(
                [408, 503].map(|status| format!("\"carriedOut\": true, {}", whole(status))),
            );
        }
        faults.push(r#""carriedOut": true"#.to_owned());
        faults.push(r#""carriedOut": false"#.to_owned());
        for fault in &faults {
            let (fixture, _, events) = prepare_change().await;
            let operations = [replace("2", None)];
            let store = fixture.open_another_store().await;
            let skip = u32::from(step == "readItem");
            let fault =
                format!(r#"{{"operation": "{step}", "skip": {skip}, "count": 2, {fault}}}"#);
            fixture.account.add_fault(&fault).expect("a fault");
            if step == "readItem" {
                // The first look finds nothing wrong, and each answer to the batch is lost: it is
                // the look for what became of it that fails, too.
                let lost = r#"{"operation": "batch", "carriedOut": true, "count": 1000}"#;
                fixture.account.add_fault(lost).expect("a fault");
            }
            let batch = DocumentBatch {
                partition_key: "c1".to_owned(),
                operations: operations.to_vec(),
                events: events.clone(),
            };
            // Whatever it answers; a success is one.
            let done = store.commit(batch).await;
            let left = fixture.account.send_command("GET", "faults", "").expect("faults");
            assert!(!left.contains("\"count\":2"), "{fault} was never met: {left}");
            if done.is_ok() {
                assert!(is_saved(&fixture).await, "{fault}");
            }
            assert_saved_once(&fixture, &operations, &events, &fault).await;
        }
    }
}

/// The request that it is for is under way.
async fn wait_for_fault(fixture: &Fixture) {
    let read_faults = || fixture.account.send_command("GET", "faults", "").expect("faults");
    wait::until("the request is made", async || read_faults().contains("[]")).await;
}

/// A commit whose process dies at any of its requests, before and after the service has it.
#[tokio::test]
async fn a_commit_that_is_cut_off_at_any_step_has_one_fate() {
    for step in STEPS {
        for carried_out in [false, true] {
            let (fixture, _, events) = prepare_change().await;
            let operations = [replace("2", None)];
            let fault = format!(
                r#"{{"operation": "{step}", "count": 1, "delayMs": 60000,
                    "carriedOut": {carried_out}}}"#
            );
            fixture.account.add_fault(&fault).expect("a fault");
            let store = fixture.open_another_store().await;
            let batch = DocumentBatch {
                partition_key: "c1".to_owned(),
                operations: operations.to_vec(),
                events: events.clone(),
            };
            tokio::select! {
                done = store.commit(batch) => panic!("the answer is a minute away: {done:?}"),
                () = wait_for_fault(&fixture) => {}
            }
            drop(store);
            if step == "batch" && carried_out {
                wait::until("it is carried out", async || is_saved(&fixture).await).await;
            }
            assert_saved_once(&fixture, &operations, &events, &fault).await;
        }
    }
}

/// Batches while the container is split and merged under them.
#[tokio::test]
async fn batches_go_on_while_the_container_is_split_and_merged() {
    let fixture = Fixture::new().await;
    fixture.save(create("0"), vec![]).await;
    let database = super::fixture::DATABASE;
    let container = super::fixture::CONTAINER;
    for round in 0..4u32 {
        persist(&fixture.store, &[replace("1", None)], &[event("A")]).await;
        if round == 0 {
            for range in 0..4 {
                fixture.account.split(database, container, range).expect("split");
            }
        } else if round == 1 {
            fixture.account.merge(database, container, [4, 5]).expect("merged");
        }
        persist(&fixture.store, &[replace("2", None)], &[event("B")]).await;
    }
    assert_eq!(fixture.read_numbers().await, (1..=8).collect::<Vec<_>>());
}
