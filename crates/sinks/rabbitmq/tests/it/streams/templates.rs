//! The headers, names and body that existing consumers expect.

use postrider_conformance::samples::{foreign_event, fresh_id, record};
use postrider_core::Outcome::{Confirmed, Failed, HeldBack};
use postrider_core::{ErrorKind, Secret};
use postrider_settings::from_toml;

use super::{Broker, ids_of, publish, sink};
use crate::one;
use crate::templates::SETTINGS;

#[tokio::test(flavor = "multi_thread")]
async fn templates_fill_the_message_and_a_key_stops_at_a_payload_that_is_no_json() {
    let broker = Broker::shared().await;
    let mut config = broker.config();
    config.message = from_toml(SETTINGS).unwrap();
    config.properties.insert("content_type".into(), Secret::new("a/{topic}"));
    config.properties.insert("reply_to".into(), Secret::new("replies"));
    let text = |number| record(foreign_event(fresh_id()), number);
    let key = text(0).event.key().as_str().to_owned();
    let records = [one(&key, 1), text(2), one(&key, 3), text(4), one("other", 5)];
    let outcomes = publish(&sink(&config), &records).await;
    let [Confirmed, Failed(error), HeldBack, HeldBack, Confirmed] = &outcomes[..] else {
        panic!("{outcomes:?}")
    };
    assert_eq!(error.kind(), ErrorKind::Permanent);
    let ids = ids_of(&records);
    assert_eq!(broker.read_ids().await, [ids[0], ids[4]]);
    let stored = broker.read_stored().await.remove(0);
    assert_eq!(stored.content_type, "a/orders");
    assert_eq!(stored.headers, [("kind".to_owned(), "OrderPlaced".to_owned())]);
    assert_eq!(stored.payload, br#"{"data":1}"#);
}
