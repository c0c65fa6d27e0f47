//! What the sink sends.

use postrider_conformance::sink::ReceivedMessage;
use postrider_conformance::sink::reader::{
    AttributeNames, EventEncoding, SOURCE, assert_printed, reader_event,
};
use postrider_core::Record;
use postrider_servers::aws::{Message, Request};
use serde_json::{Value, json};

use crate::{
    build_record, convert, describe, list_awkward_records, list_records, open_queue, start,
};

async fn capture(queue: &str, more: &str, record: &Record) -> Value {
    let (front, requests) = start(Request::confirm);
    let outcomes = describe(&open_queue(&front, queue, more), std::slice::from_ref(record)).await;
    assert_eq!(outcomes, ["Confirmed"]);
    requests.try_recv().expect("a request").list_entries().remove(0)
}

#[tokio::test]
async fn what_aws_would_refuse_is_encoded_reversibly() {
    for record in list_awkward_records() {
        let entry = capture("q.fifo", "", &record).await;
        let decoded = convert(&Message::decode(&entry).unwrap());
        assert_eq!(decoded, ReceivedMessage::from_event(&record.event));
        let group = entry["MessageGroupId"].as_str().unwrap();
        assert!(group.len() <= 128 && group.bytes().all(|byte| byte.is_ascii_graphic()), "{group}");
        let attributes = entry["MessageAttributes"].as_object().unwrap();
        assert!(attributes.len() <= 10 && !attributes.keys().any(|name| name.contains(['.', '|'])));
        for text in
            attributes.values().map(|one| &one["StringValue"]).chain([&entry["MessageBody"]])
        {
            let text = text.as_str().unwrap();
            assert!(!text.trim().is_empty() && !text.contains(['\0', '\u{fffe}', '\u{ffff}']));
        }
    }
}

#[tokio::test]
async fn a_standard_queue_gets_no_deduplication_id_and_a_group_only_on_request() {
    let record = build_record("a/1", b"x", &[]);
    for (queue, more, expected) in [
        ("q.fifo", "", json!(["a/1", record.event.id().to_string()])),
        ("q", "", json!([null, null])),
        ("q", "fair_queue = true", json!(["a/1", null])),
    ] {
        let entry = capture(queue, more, &record).await;
        assert_eq!(json!([entry["MessageGroupId"], entry["MessageDeduplicationId"]]), expected);
    }
}

#[tokio::test]
async fn the_time_pushes_no_header_into_the_packed_attributes() {
    let headers = ["a", "b", "c", "d", "e"].map(|name| (name, "v"));
    for (count, has_time) in [(4, true), (5, false)] {
        let entry = capture("q", "", &build_record("k", b"x", &headers[..count])).await;
        let attributes = entry["MessageAttributes"].as_object().unwrap();
        assert!(headers[..count].iter().all(|(name, _)| attributes.contains_key(*name)));
        assert_eq!(attributes.contains_key("postrider-time"), has_time);
    }
}

#[tokio::test]
async fn a_first_attribute_is_not_packed() {
    let entry = capture("q", "first_attributes = ['h63']", &list_awkward_records()[0]).await;
    assert_eq!(entry["MessageAttributes"]["h63"]["StringValue"], "v");
}

#[tokio::test]
async fn every_encoding_has_the_documented_names() {
    let names = AttributeNames {
        id: "postrider-id",
        key: "postrider-key",
        topic: "postrider-topic",
        event_type: "postrider-type",
        content_type: "content-type",
        header_prefix: "",
        attribute_prefix: "ce-",
    };
    let words = ["plain", "cloudevents-binary", "cloudevents-structured"];
    for (shape, word) in EventEncoding::ALL.into_iter().zip(words) {
        let record = reader_event("orders");
        let entry =
            capture("q", &format!("encoding = '{word}'\nsource = '{SOURCE}'"), &record).await;
        let line = json!([entry["MessageBody"], Message::decode(&entry).unwrap().attributes]);
        assert_printed(&record.event, &names, shape, &line.to_string());
    }
}

#[tokio::test]
async fn a_batch_has_ten_entries_one_event_of_a_key_and_counts_encoded_bytes() {
    let (front, requests) = start(Request::confirm);
    let sink = open_queue(&front, "q.fifo", "concurrency = 1");
    let list_sizes = || Vec::from_iter(requests.try_iter().map(|one| one.list_entries().len()));
    let outcomes = describe(&sink, &[list_records(11), list_records(1)].concat()).await;
    assert_eq!(outcomes[10..], ["Confirmed", "HeldBack"]);
    assert_eq!(list_sizes(), [10, 1]);
    let binary = [("a", 100_000), ("b", 100_000), ("c", 800_000)]
        .map(|(key, bytes)| build_record(key, &vec![0; bytes], &[]));
    assert_eq!(describe(&sink, &binary).await, ["Confirmed", "Confirmed", "permanent aws.size"]);
    assert_eq!(list_sizes(), [1, 1]);
}

#[tokio::test]
async fn an_event_chooses_only_the_name_of_its_queue() {
    let (front, requests) = start(Request::confirm);
    let sink = open_queue(&front, "{topic}_{key}.fifo", "concurrency = 1");
    let records = ["a", "b", "../1/c", &"d".repeat(66)].map(|key| build_record(key, b"x", &[]));
    let refused = "permanent sink.destination";
    assert_eq!(describe(&sink, &records).await, ["Confirmed", "Confirmed", refused, refused]);
    for name in ["/orders-eu_a.fifo", "/orders-eu_b.fifo"] {
        assert!(requests.try_recv().unwrap().body.contains(name));
    }
}
