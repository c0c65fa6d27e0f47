//! The sink waits for a destination that would lose or reorder events.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::Receiver;

use postrider_core::Sink;
use postrider_servers::aws::{Reply, Request};

use crate::{
    BOTH, build_record, describe, expect_failure, list_records, open_queue, open_topic, start,
};

const STRICT: &str = "accept = []";

/// Returns how many of the requests since the last call were batches, and how many were not.
fn count_requests(requests: &Receiver<Request>) -> (usize, usize) {
    let (batches, others): (Vec<_>, Vec<_>) = requests.try_iter().partition(Request::is_batch);
    (batches.len(), others.len())
}

#[tokio::test]
async fn a_standard_queue_or_topic_gets_events_only_if_that_is_accepted() {
    let (front, requests) = start(|request| request.answer(1));
    for (open, name) in BOTH.into_iter().flat_map(|open| [(open, "q"), (open, "{topic}")]) {
        let sink = open(&front, name, "accept = ['aws.subscriptions']");
        assert_eq!(describe(&sink, &list_records(2)).await, ["transient aws.fifo"; 2]);
        assert!(sink.check().await.unwrap_err().is_unsafe_destination());
        assert_eq!(sink.examine().await.unwrap()[0].code_id(), Some("aws.fifo"));
        assert_eq!(count_requests(&requests).0, 0);
        for sink in [
            open(&front, name, "accept = ['aws.fifo']"),
            open(&front, &format!("{name}.fifo"), STRICT),
        ] {
            sink.check().await.unwrap();
            assert_eq!(describe(&sink, &list_records(1)).await, ["Confirmed"]);
        }
        assert_eq!(count_requests(&requests).0, 2);
    }
}

#[tokio::test]
async fn a_topic_gets_events_as_soon_as_it_has_a_subscription() {
    for name in ["t.fifo", "{topic}.fifo"] {
        let count = Arc::new(AtomicU32::new(0));
        let seen = Arc::clone(&count);
        let (front, requests) = start(move |request| request.answer(seen.load(Ordering::SeqCst)));
        let sink = open_topic(&front, name, STRICT);
        assert_eq!(describe(&sink, &list_records(1)).await, ["transient aws.subscriptions"]);
        assert_eq!(sink.check().await.is_ok(), name.contains('{'));
        assert_eq!(count_requests(&requests).0, 0);
        count.store(1, Ordering::SeqCst);
        assert_eq!(describe(&sink, &list_records(25)).await, ["Confirmed"; 25]);
        assert_eq!(count_requests(&requests), (3, 1));
    }
}

#[tokio::test]
async fn a_topic_that_loses_its_last_subscription_is_noticed() {
    let count = Arc::new(AtomicU32::new(1));
    let seen = Arc::clone(&count);
    let (front, _requests) = start(move |request| request.answer(seen.load(Ordering::SeqCst)));
    let sink = open_topic(&front, "t.fifo", STRICT);
    assert_eq!(describe(&sink, &list_records(1)).await, ["Confirmed"]);
    count.store(0, Ordering::SeqCst);
    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_secs(10)).await;
    tokio::time::resume();
    assert_eq!(describe(&sink, &list_records(1)).await, ["transient aws.subscriptions"]);
}

#[tokio::test]
async fn a_topic_without_subscriptions_holds_only_its_own_events() {
    let (front, _requests) = start(|request| request.answer(request.body.contains("t-a").into()));
    let sink = open_topic(&front, "t-{key}.fifo", STRICT);
    let records = ["a", "b"].map(|key| build_record(key, b"x", &[]));
    assert_eq!(describe(&sink, &records).await, ["Confirmed", "transient aws.subscriptions"]);
}

#[tokio::test]
async fn one_error_names_both_findings() {
    let (front, _requests) = start(|request| request.answer(0));
    let text = expect_failure(&open_topic(&front, "t", STRICT)).await.to_string();
    for part in ["t is not FIFO", "t has no confirmed", r#"["aws.fifo", "aws.subscriptions"]"#] {
        assert!(text.contains(part), "{text}");
    }
}

#[tokio::test]
async fn a_forbidden_or_unknown_check_stops_nothing_but_a_failed_one_is_no_pass() {
    for (status, code, expected) in [
        (403, "AuthorizationError", "Confirmed"),
        (400, "InvalidAction", "Confirmed"),
        (500, "InternalError", "transient -"),
        (400, "Throttling", "throttled aws.throttled"),
    ] {
        let (front, requests) = start(move |request| {
            if request.is_batch() { request.answer(0) } else { request.refuse(status, code, "") }
        });
        let sink = open_topic(&front, "t.fifo", STRICT);
        assert_eq!(describe(&sink, &list_records(1)).await, [expected], "{code}");
        assert_eq!(count_requests(&requests).0, usize::from(expected == "Confirmed"), "{code}");
    }
}

#[tokio::test]
async fn an_archive_or_a_listed_subscription_keeps_the_events() {
    let archive = "<entry><key>BeginningArchiveTime</key><value>1</value></entry></Attributes>";
    let list = |arn: &str| {
        format!("<Subscriptions><member><SubscriptionArn>{arn}</SubscriptionArn></member>")
    };
    for (old, new, expected) in [
        ("</Attributes>", archive.to_owned(), "Confirmed"),
        ("<Subscriptions>", list("arn:aws:sns:eu-west-1:1:t.fifo:1"), "Confirmed"),
        ("<Subscriptions>", list("PendingConfirmation"), "transient aws.subscriptions"),
    ] {
        let (front, _requests) =
            start(move |request| Reply::new(200, request.answer(0).body.replace(old, &new)));
        let sink = open_topic(&front, "t.fifo", STRICT);
        assert_eq!(describe(&sink, &list_records(1)).await, [expected]);
    }
}

#[tokio::test]
async fn a_fifo_queue_costs_no_further_request() {
    let (front, requests) = start(Request::confirm);
    let sink = open_queue(&front, "q.fifo", STRICT);
    assert_eq!(describe(&sink, &list_records(1)).await, ["Confirmed"]);
    assert_eq!(count_requests(&requests), (1, 0));
}
