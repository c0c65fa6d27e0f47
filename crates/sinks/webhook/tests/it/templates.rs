//! The headers, names and body that existing consumers expect.

use std::sync::mpsc::channel;

use postrider_conformance::samples::{key, record};
use postrider_core::{ContentType, EventType, Headers, NewEvent, Record, Topic};
use postrider_servers::receiver::Receiver;
use postrider_settings::from_toml;

use crate::{confirm, webhook};

const SETTINGS: &str = r#"
names = "as-given"
unsigned = true
allow_private = true
headers = { literal = "{type}" }
header_templates = { kind = "{type}", absent = "{header.absent}" }
body = '{{"data":{payload}}}'
"#;

fn build_record(topic: &str) -> Record {
    let build = || {
        let mut headers = Headers::new();
        for name in ["tenant", "literal", "Authorization"] {
            headers.insert(name, "a")?;
        }
        NewEvent::builder(key("k"), Topic::new(topic)?, EventType::new("Placed")?)
            .headers(headers)
            .payload(ContentType::new("application/json")?, "1")
            .build()
    };
    record(build().expect("within the limits"), 0)
}

#[tokio::test(flavor = "multi_thread")]
async fn templates_and_names_arrive_but_set_no_literal_header_and_no_login() {
    let (sender, requests) = channel();
    let receiver = Receiver::start(move |request, client| {
        sender.send(request).unwrap();
        client.answer(204, "", b"")
    });
    let receiver = receiver.unwrap();
    let config = from_toml(&format!("url = 'http://{}/'{SETTINGS}", receiver.address())).unwrap();
    confirm(&webhook(&config), build_record("orders")).await;
    let request = requests.try_recv().unwrap();
    let names = ["literal", "kind", "tenant", "authorization", "absent"];
    let values = names.map(|name| request.find_header(name));
    assert_eq!(values, [Some("{type}"), Some("Placed"), Some("a"), None, None]);
    assert_eq!(request.body, br#"{"data":1}"#);
}
