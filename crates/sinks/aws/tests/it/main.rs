//! The sink against a scripted front, ElasticMQ and moto.
//!
//! Invariant: every sink here has an endpoint on loopback and dummy keys.

mod answers;
mod hostile;
mod messages;
mod safety;
mod servers;
mod settings;
mod suite;
mod templates;

use std::sync::mpsc::{Receiver, channel};

use postrider_conformance::samples::{event, key, record};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{
    ContentType, Error, EventId, EventType, Headers, NewEvent, Outcome, PartitionId, Publish,
    Record, Sink, Topic,
};
use postrider_servers::aws::{
    Front, LOGIN, Message, Reply, Request, format_queue_url, format_topic_arn,
};
use postrider_settings::from_toml;
use postrider_sink_aws::AwsSink;

/// Opens a sink for the destination of this name, with more settings. Unless they have `accept`,
/// the sink takes every risk, and so makes no request but the batches.
type Open = fn(&Front, &str, &str) -> AwsSink;
const BOTH: [Open; 2] = [open_queue, open_topic];

fn add_accept(more: &str) -> String {
    let all = "accept = ['aws.fifo', 'aws.subscriptions']\n";
    [if more.contains("accept") { "" } else { all }, more].concat()
}

fn open_queue(front: &Front, name: &str, more: &str) -> AwsSink {
    let more = add_accept(more);
    let url = format_queue_url(front.address().port(), name);
    let config = from_toml(&format!("queue_url = '{url}'\ntimeout = '1m'\n{LOGIN}{more}"));
    AwsSink::for_queue(&config.expect("well-formed")).expect("valid")
}

fn open_topic(front: &Front, name: &str, more: &str) -> AwsSink {
    let more = add_accept(more);
    let config = from_toml(&format!(
        "topic_arn = '{}'\nendpoint = 'http://{}'\ntimeout = '1m'\n{LOGIN}{more}",
        format_topic_arn(name),
        front.address()
    ));
    AwsSink::for_topic(&config.expect("well-formed")).expect("valid")
}

/// Starts a front, and returns it with the requests that it gets.
fn start(answer: impl Fn(&Request) -> Reply + Send + Sync + 'static) -> (Front, Receiver<Request>) {
    let (sender, requests) = channel();
    let front = Front::start(move |request| {
        let _ = sender.send(request.clone());
        Some(answer(request))
    });
    (front.expect("a port"), requests)
}

async fn publish(sink: &AwsSink, records: &[Record]) -> Vec<Outcome> {
    sink.publish(Publish::new(&PartitionId::numbered(0, 1), records)).await
}

/// Publishes, and returns each outcome as a word, or as its kind and code.
async fn describe(sink: &AwsSink, records: &[Record]) -> Vec<String> {
    let describe = |outcome: &Outcome| match outcome {
        Outcome::Failed(error) => format!("{} {}", error.kind(), error.code_id().unwrap_or("-")),
        other => format!("{other:?}"),
    };
    publish(sink, records).await.iter().map(describe).collect()
}

async fn expect_failure(sink: &AwsSink) -> Error {
    match publish(sink, &list_records(1)).await.remove(0) {
        Outcome::Failed(error) => error,
        other => panic!("{other:?}"),
    }
}

fn list_records(count: u64) -> Vec<Record> {
    (0..count).map(|n| record(event(&format!("k{n}"), n), n)).collect()
}

fn build_record(name: &str, payload: &[u8], pairs: &[(&str, &str)]) -> Record {
    let build = || {
        let mut headers = Headers::new();
        pairs.iter().try_for_each(|(name, value)| headers.insert(name, value))?;
        NewEvent::builder(key(name), Topic::new("orders.eu")?, EventType::new("Placed")?)
            .headers(headers)
            .payload(ContentType::new("text/plain")?, payload.to_vec())
            .build()
    };
    record(build().expect("within the limits"), 0)
}

/// Returns events that AWS would refuse as they are.
fn list_awkward_records() -> Vec<Record> {
    let names = Vec::from_iter((0..64).map(|n| format!("h{n}")));
    let many = Vec::from_iter(names.iter().map(|name| (name.as_str(), "v")));
    let odd = ["AWS.a", "amazon.b", ".a", "a.", "a..b", "a|b", "content-type", "postrider-body"];
    vec![
        build_record(&"k".repeat(129), b"\0", &many),
        build_record("a b", b"", &many[..5]),
        build_record("ten", "\u{1f40e} <&> a+b%20\r\n".as_bytes(), &many[..5]),
        build_record(
            "\u{ffff}",
            "\u{fffe}".as_bytes(),
            &[("a", "\u{fffe}"), ("b", ""), ("c", " ")],
        ),
        build_record(&"é".repeat(512), b" \n", &odd.map(|name| (name, "empty"))),
    ]
}

fn convert(message: &Message) -> ReceivedMessage {
    ReceivedMessage {
        id: EventId::from_uuid(uuid::Uuid::parse_str(&message.get("postrider-id")).expect("an id")),
        key: message.get("postrider-key"),
        topic: message.get("postrider-topic"),
        event_type: message.get("postrider-type"),
        content_type: message.get("content-type"),
        headers: message.list_headers(),
        payload: message.body.clone(),
    }
}
