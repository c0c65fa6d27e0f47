//! The consumer of the guide, run in a group of its own, and what the guide promises of a record.
//!
//! What lives here: the guide's Python program, and another one that prints all of a
//! record, against the real sink and broker. What does not: other guides.
//! Invariant: the programs use the client that people use, unchanged.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use postrider_conformance::samples::{event_with_id, fresh_id, record};
use postrider_conformance::sink::reader::{
    APPENDED_AT, AttributeNames, EventEncoding, SOURCE, assert_printed, reader_event,
};
use postrider_encoding::Encoding;
use postrider_servers::kafka::Tenant;
use postrider_servers::python;

use crate::{TOPIC, broker, config, confirm, run_blocking, sink};

const GUIDE: &str = include_str!("../../../../../docs/sinks/kafka.md");

struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl ChildGuard {
    fn start(
        program: &std::path::Path,
        broker: &Tenant,
    ) -> (Self, impl Iterator<Item = String> + use<>) {
        let mut child = Command::new(python::find_program().expect("Python is installed"))
            .arg(program)
            .args([broker.address.to_string(), broker.name(TOPIC)])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("the client's environment is installed");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        (Self(child), lines.map(|line| line.expect("text")))
    }

    /// As by Ctrl-C.
    fn interrupt(mut self) {
        let pid = self.0.id().to_string();
        let sent = Command::new("kill").args(["-INT", &pid]).status().expect("kill is there");
        assert!(sent.success() && self.0.wait().expect("it ends").success());
    }
}

fn python_program() -> &'static str {
    let (_, rest) = GUIDE.split_once("```python\n").expect("the guide has a Python program");
    rest.split_once("```").expect("its end").0
}

#[tokio::test(flavor = "multi_thread")]
async fn the_python_consumer_reads_what_was_sent_in_order_and_goes_on_after_its_end() {
    let broker = broker().await;
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("consume.py");
    let program = python_program().replace("printer", &broker.name("printer"));
    std::fs::write(&path, program).expect("written");
    let sink = sink(&config(&broker));
    for round in 0..2 {
        let (running, mut lines) = ChildGuard::start(&path, &broker);
        assert_eq!(lines.next().expect("a line"), "ready");
        for n in 1..=3 {
            let id = fresh_id();
            confirm(&sink, &record(event_with_id(id, "Zoë 42", n), n)).await;
            let expected = format!("{id} OrderPlaced 'Zo\u{eb} 42' b'{n}'");
            assert_eq!(lines.next().expect("a line"), expected, "round {round}");
        }
        running.interrupt();
    }
}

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
