//! The headers, names and body that existing consumers expect.

use postrider_conformance::samples::{key, record};
use postrider_core::{ContentType, EventType, Headers, NewEvent, Record, Topic};
use postrider_servers::aws::Request;

use crate::{describe, open_queue, start};

const SETTINGS: &str = r#"
names = "as-given"
headers = { kind = "{type}", absent = "{header.absent}" }
body = '{{"data":{payload}}}'
"#;

fn build_record(topic: &str) -> Record {
    let build = || {
        let mut headers = Headers::new();
        headers.insert("ce-id", "a")?;
        NewEvent::builder(key("k"), Topic::new(topic)?, EventType::new("Placed")?)
            .headers(headers)
            .payload(ContentType::new("application/json")?, "1")
            .build()
    };
    record(build().expect("within the limits"), 0)
}

#[tokio::test]
async fn templates_and_names_become_attributes() {
    let (front, requests) = start(Request::confirm);
    let sink = open_queue(&front, "q", SETTINGS);
    assert_eq!(describe(&sink, &[build_record("orders")]).await, ["Confirmed"]);
    let entry = requests.try_recv().unwrap().list_entries().remove(0);
    let read = |name: &str| entry["MessageAttributes"][name]["StringValue"].as_str();
    assert_eq!(["kind", "ce-id", "absent"].map(read), [Some("Placed"), Some("a"), None]);
    assert_eq!(entry["MessageBody"], r#"{"data":1}"#);
}
