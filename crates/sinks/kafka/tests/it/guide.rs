//! What the guide promises of a record, as the Python client reads it.
//!
//! `clients/kit` runs the guide's consumers.

use std::process::Command;

use postrider_conformance::sink::reader::{
    APPENDED_AT, AttributeNames, EventEncoding, SOURCE, assert_printed, reader_event,
};
use postrider_encoding::Encoding;
use postrider_servers::python;

use crate::{TOPIC, broker, config, confirm, run_blocking, sink};

/// Prints the value and, with the key among them, the headers of each record, a line for each.
const PRINT: &str = r"
import json, sys
from confluent_kafka import Consumer, TopicPartition
reader = Consumer({'bootstrap.servers': sys.argv[1], 'group.id': 'test'})
reader.assign([TopicPartition(sys.argv[2], 0, 0)])
for _ in range(int(sys.argv[3])):
    record = reader.poll(20)
    fields = {name: value.decode() for name, value in record.headers()}
    print(json.dumps([record.value().decode(), fields | {'key': record.key().decode()}]))
reader.close()
";
const NAMES: AttributeNames = AttributeNames {
    id: "postrider-id",
    key: "key",
    topic: "postrider-topic",
    event_type: "postrider-type",
    content_type: "content-type",
    header_prefix: "",
    attribute_prefix: "ce_",
};

/// In each encoding, as the guide says.
#[tokio::test(flavor = "multi_thread")]
async fn a_python_reader_gets_all_that_the_guide_promises() {
    let broker = broker().await;
    let mut sent = Vec::new();
    for shape in EventEncoding::ALL {
        let encoding = match shape {
            EventEncoding::Plain => Encoding::Plain,
            EventEncoding::Binary => Encoding::CloudEventsBinary,
            EventEncoding::Structured => Encoding::CloudEventsStructured,
        };
        let settings = config(&broker).encoding(encoding).source(SOURCE);
        let event = reader_event(TOPIC);
        confirm(&sink(&settings), &event).await;
        sent.push((shape, event.event));
    }
    let printed = run_blocking(move || {
        let python = python::find_program().expect("Python is installed");
        let count = EventEncoding::ALL.len().to_string();
        let mut command = Command::new(python);
        let brokers = broker.address.to_string();
        let topic = broker.name(TOPIC);
        command.args(["-c", PRINT, &brokers, &topic, &count]).output().expect("it is installed")
    });
    let printed = printed.await;
    assert!(printed.status.success(), "{}", String::from_utf8_lossy(&printed.stderr));
    let printed = String::from_utf8(printed.stdout).expect("text");
    assert_eq!(printed.lines().count(), sent.len(), "{printed}");
    for ((shape, event), line) in sent.iter().zip(printed.lines()) {
        let report = assert_printed(event, &NAMES, *shape, line);
        assert_eq!(report["postrider-time"], APPENDED_AT);
        assert_eq!(report.get("ce_id").is_some(), *shape == EventEncoding::Binary);
    }
}
