//! The headers, names and body that existing consumers expect.

use postrider_conformance::samples::{key, record};
use postrider_core::{ContentType, EventType, Headers, NewEvent, Record, Topic};
use postrider_servers::nats::Version;
use postrider_settings::from_toml;

use crate::{STREAM, config, confirm, sink, start};

const SETTINGS: &str = r#"
names = "as-given"
headers = { kind = "{type}", absent = "{header.absent}" }
body = '{{"data":{payload}}}'
"#;

fn build_record(topic: &str) -> Record {
    let build = || {
        let mut headers = Headers::new();
        headers.insert("tenant", "a")?;
        NewEvent::builder(key("k"), Topic::new(topic)?, EventType::new("Placed")?)
            .headers(headers)
            .payload(ContentType::new("application/json")?, "1")
            .build()
    };
    record(build().expect("within the limits"), 0)
}

#[tokio::test(flavor = "multi_thread")]
async fn templates_and_names_arrive_but_a_wildcard_stays_escaped() {
    let (server, context) = start(Version::New, "").await;
    let mut config = config(server.url());
    config.message = from_toml(SETTINGS).unwrap();
    let stream = context.get_stream(STREAM).await.unwrap();
    let cases = [("a:b", "events.a:b"), ("a.*", "events.a.%2A"), (">", "events.%3E")];
    for (sequence, (topic, subject)) in (1..).zip(cases) {
        confirm(&sink(&config), &build_record(topic)).await;
        let stored = stream.get_raw_message(sequence).await.unwrap();
        assert_eq!(stored.subject.as_str(), subject);
        let names = ["kind", "tenant", "postrider-header-tenant", "absent"];
        let values = names.map(|name| stored.headers.get(name).map(|value| value.as_str()));
        assert_eq!(values, [Some("Placed"), Some("a"), Some("a"), None]);
        assert_eq!(stored.payload, r#"{"data":1}"#);
    }
}
