//! Events that are enums, and events with an id and headers.

use postrider_app::{DomainEvent, NewEvent, Received};

use crate::event;

fn receive(new: NewEvent) -> Received {
    Received::from(&new.identified(|| event(1).id))
}

#[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize, DomainEvent)]
#[event(topic = "orders", name = "OrderChanged", version = 2)]
enum Order {
    #[event(name = "OrderPlaced")]
    Placed {
        total: u8,
        #[event(key)]
        order: u8,
    },
    Renamed(String, #[event(key)] u8),
}

#[test]
fn each_variant_of_an_enum_has_its_own_key_and_may_have_its_own_name() {
    for (sent, name, key) in [
        (Order::Placed { total: 1, order: 7 }, "OrderPlaced", "7"),
        (Order::Renamed("x".into(), 8), "OrderChanged", "8"),
    ] {
        let received = receive(sent.to_event().unwrap());
        assert_eq!((&*received.event_type, &*received.key), (name, key));
        assert_eq!(Order::read(&received).unwrap(), sent);
    }
}

#[test]
fn a_payload_is_never_read_as_a_variant_of_another_name() {
    #[derive(Debug, serde::Serialize, serde::Deserialize, DomainEvent)]
    #[event(topic = "payments", version = 1)]
    #[serde(untagged)]
    enum Payment {
        #[event(name = "Paid")]
        Paid(#[event(key)] u8),
        #[event(name = "Refunded")]
        Refunded(#[event(key)] u8),
    }
    assert!(Payment::read(&receive(Payment::Paid(1).to_event().unwrap())).is_ok());
    let error = Payment::read(&receive(Payment::Refunded(1).to_event().unwrap())).unwrap_err();
    assert_eq!(error.code_id(), Some("message.invalid"));
}

#[test]
fn a_derived_event_takes_an_id_and_headers_and_keeps_its_version() {
    let new = Order::Renamed("x".into(), 8).to_event().unwrap().with_id(event(9).id);
    assert!(new.clone().with_header("a b", "c").is_err());
    let Received { id, headers, .. } = receive(new.with_header("tenant", "a").unwrap());
    assert_eq!((id, &*headers["tenant"], &*headers["event-version"]), (event(9).id, "a", "2"));
}
