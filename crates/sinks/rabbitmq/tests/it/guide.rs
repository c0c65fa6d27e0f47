//! Runs the Python consumer of `samples/consumers/print` against the real sink and server.
//!
//! Invariant: the consumer uses the usual client library, unchanged.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use postrider_conformance::samples::{event_with_id, fresh_id, record};
use postrider_conformance::sink::reader::{
    APPENDED_AT_MS, AttributeNames, EventEncoding, PrintedAttributes, SOURCE, assert_printed,
    reader_event,
};
use postrider_core::Event;
use postrider_encoding::Encoding;
use postrider_servers::python;

use crate::{Broker, confirm, sink};

const PROGRAM: &str = include_str!("../../../../../samples/consumers/print/from_rabbitmq.py");

pub(crate) struct ChildGuard(pub(crate) Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_python_consumer_reads_what_was_sent_in_order() {
    let broker = Broker::create_bound().await;
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("consume.py");
    std::fs::write(&path, PROGRAM).expect("written");
    let mut child = Command::new(python::find_program().expect("Python is installed"))
        .arg(&path)
        .args([broker.url.as_str(), broker.queue.as_str()])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("the client's environment is installed");
    let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
    let _running = ChildGuard(child);
    let mut next = || lines.next().expect("a line").expect("text");
    assert_eq!(next(), "ready");
    let sink = sink(&broker.config());
    for n in 1..=3 {
        let id = fresh_id();
        confirm(&sink, &record(event_with_id(id, "Zoë 42", n), n)).await;
        assert_eq!(next(), format!("{id} OrderPlaced 'Zo\u{eb} 42' b'{n}'"));
    }
}

/// Prints the body, the properties and the headers of each message, a line for each, reading from
/// a queue, or from the beginning of a stream.
const PRINT: &str = r#"
import json, sys

import pika

url, queue, count, is_stream = sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4] == "stream"
channel = pika.BlockingConnection(pika.URLParameters(url)).channel()
channel.basic_qos(prefetch_count=100)
arguments = {"x-stream-offset": "first"} if is_stream else {}
for method, of, body in channel.consume(queue, arguments=arguments, inactivity_timeout=30):
    if method is None:
        break
    fields = {name: of.headers[name] for name in of.headers}
    fields |= {"message_id": of.message_id, "type": of.type, "content_type": of.content_type}
    fields |= {"timestamp": of.timestamp, "delivery_mode": of.delivery_mode}
    print(json.dumps([body.decode(), fields]))
    channel.basic_ack(method.delivery_tag)
    count -= 1
    if count == 0:
        break
"#;
const NAMES: AttributeNames = AttributeNames {
    id: "message_id",
    key: "postrider-key",
    topic: "postrider-topic",
    event_type: "type",
    content_type: "content_type",
    header_prefix: "",
    attribute_prefix: "cloudEvents:",
};

pub(crate) fn encoding(shape: EventEncoding) -> Encoding {
    match shape {
        EventEncoding::Plain => Encoding::Plain,
        EventEncoding::Binary => Encoding::CloudEventsBinary,
        EventEncoding::Structured => Encoding::CloudEventsStructured,
    }
}

/// Reads as many messages as were sent with pika, and compares; returns what else it printed for
/// each.
pub(crate) async fn read_and_compare(
    url: &str,
    from: [&str; 2],
    names: &AttributeNames,
    sent: &[(EventEncoding, Event)],
) -> Vec<PrintedAttributes> {
    let [queue, kind] = from;
    let mut command = Command::new(python::find_program().expect("Python is installed"));
    command.args(["-c", PRINT, url, queue, &sent.len().to_string(), kind]);
    let printed = tokio::task::spawn_blocking(move || command.output()).await;
    let printed = printed.expect("no panic").expect("the client is installed");
    assert!(printed.status.success(), "{}", String::from_utf8_lossy(&printed.stderr));
    let printed = String::from_utf8(printed.stdout).expect("text");
    assert_eq!(printed.lines().count(), sent.len(), "{printed}");
    let pairs = sent.iter().zip(printed.lines());
    pairs.map(|((shape, event), line)| assert_printed(event, names, *shape, line)).collect()
}

/// In each encoding, as the guide says.
#[tokio::test(flavor = "multi_thread")]
async fn a_python_reader_gets_all_that_the_guide_promises() {
    let broker = Broker::create_bound().await;
    let mut sent = Vec::new();
    for shape in EventEncoding::ALL {
        let settings = broker.config().encoding(encoding(shape)).source(SOURCE);
        let event = reader_event("orders");
        confirm(&sink(&settings), &event).await;
        sent.push((shape, event.event));
    }
    for printed in read_and_compare(&broker.url, [&broker.queue, "queue"], &NAMES, &sent).await {
        assert_eq!(printed["timestamp"], APPENDED_AT_MS / 1_000);
        assert_eq!(printed["delivery_mode"], 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_events_have_only_underscores_where_asked() {
    let broker = Broker::create_bound().await;
    let config = broker.config().encoding(Encoding::CloudEventsBinary).cloudevents_underscore(true);
    confirm(&sink(&config), &crate::one("a", 1)).await;
    let headers = broker.read_stored().await.remove(0).headers;
    assert!(headers.contains(&("cloudevents_specversion".into(), "1.0".into())), "{headers:?}");
    assert!(headers.iter().all(|(name, _)| !name.contains(':')), "{headers:?}");
}
