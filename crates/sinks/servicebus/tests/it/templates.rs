//! The headers, names and body that existing consumers expect.

use postrider_core::Secret;
use postrider_servicebus_emulator::PropertyValue;
use postrider_settings::from_toml;

use crate::{Bus, confirm, record, sink};

const SETTINGS: &str = r#"
names = "as-given"
headers = { kind = "{type}", absent = "{header.absent}" }
body = '{{"data":{payload}}}'
"#;

#[tokio::test(flavor = "multi_thread")]
async fn templates_fill_the_properties_and_the_body() {
    let bus = Bus::start().await;
    let mut config = bus.config();
    config.message = from_toml(SETTINGS).unwrap();
    let templates = [("subject", "{topic}"), ("correlation_id", "{key}"), ("content_type", "a/b")];
    config.properties = templates.map(|(name, text)| (name.to_owned(), Secret::new(text))).into();
    confirm(&sink(&config), &[record(1, "k", b"1")]).await;
    let stored = bus.stored().remove(0);
    let properties = [stored.subject, stored.correlation_id, stored.content_type];
    assert_eq!(properties.map(Option::unwrap), ["orders", "k", "a/b"]);
    let kind = PropertyValue::Text("OrderPlaced".into());
    let read = |name: &str| stored.application_properties.get(name);
    assert_eq!(["kind", "postrider-type", "absent"].map(read), [Some(&kind), Some(&kind), None]);
    assert_eq!(stored.body, br#"{"data":1}"#);
}
