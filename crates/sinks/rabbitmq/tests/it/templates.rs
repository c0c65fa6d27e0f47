//! The headers, names and body that existing consumers expect.

use postrider_conformance::samples::{key, record};
use postrider_core::{ContentType, ErrorKind, EventType, Headers, NewEvent, Record, Topic};
use postrider_settings::from_toml;
use postrider_sink_rabbitmq::RabbitMqConfig;

use crate::{Broker, confirm, fail, sink};

pub(crate) const SETTINGS: &str = r#"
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

fn parse_config(Broker { url, exchange, .. }: &Broker, more: &str) -> RabbitMqConfig {
    from_toml(&format!("servers = ['{url}']\nexchange = '{exchange}'\n{more}")).expect("valid")
}

#[tokio::test(flavor = "multi_thread")]
async fn templates_fill_the_message_and_the_topic_is_routed_as_given() {
    let broker = Broker::shared().await;
    broker.bind("a:b").await;
    let properties = "properties = { type = '{topic}.{type}', content_type = 'a/b' }";
    let config = parse_config(&broker, &[SETTINGS, properties].concat());
    confirm(&sink(&config), &build_record("a:b")).await;
    let stored = broker.read_stored().await.remove(0);
    assert_eq!([stored.event_type, stored.content_type], ["a:b.Placed", "a/b"]);
    let headers = Vec::from_iter(stored.headers.iter().map(|(name, value)| (&**name, &**value)));
    assert_eq!(headers, [("kind", "Placed"), ("postrider-type", "Placed"), ("tenant", "a")]);
    assert_eq!(stored.payload, br#"{"data":1}"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unbound_event_is_dropped_on_request_but_a_missing_exchange_still_waits() {
    let broker = Broker::create_bound().await;
    let mut config = parse_config(&broker, "unroutable = 'drop'");
    let dropping = sink(&config);
    let bound = build_record("orders");
    confirm(&dropping, &build_record("unbound")).await;
    confirm(&dropping, &bound).await;
    assert_eq!(broker.read_ids().await, [bound.event.id()]);
    config.exchange.push_str("-missing");
    assert_ne!(fail(&sink(&config), &bound).await.kind(), ErrorKind::Permanent);
}
