//! The headers, names and body that existing consumers expect.

use std::collections::HashMap;

use postrider_conformance::samples::{key, record};
use postrider_core::{ContentType, EventType, Headers, NewEvent, Record, Topic};
use postrider_settings::from_toml;

use crate::{STREAM, confirm, connect_admin, patient_config, query, sink, start_server};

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
async fn templates_and_names_become_fields_beside_the_renamed_payload() {
    let server = start_server("").await;
    let mut config = patient_config(server.url()).payload_field("data");
    config.message = from_toml(SETTINGS).unwrap();
    confirm(&sink(&config), &build_record(STREAM)).await;
    let admin = connect_admin(&server.url()).await;
    let entries: Vec<(String, HashMap<String, String>)> = query(&admin, "XRANGE orders - +").await;
    let names = ["kind", "tenant", "header-tenant", "data", "payload", "absent"];
    let values = names.map(|name| entries[0].1.get(name).map(String::as_str));
    assert_eq!(values, [Some("Placed"), Some("a"), Some("a"), Some(r#"{"data":1}"#), None, None]);
}
