//! An event's page: its attempts, the time of its delivery, and sending it again.

use serde_json::{Value, json};

use super::fixture::{ANSWER, Fixture, OPERATOR};
use crate::harness::eventually;

/// Returns the id of the newest event of a type.
fn find_id(fixture: &Fixture, event_type: &str) -> String {
    let found = fixture.get(&format!("search?q={event_type}"));
    found["events"][0]["event"]["id"].as_str().expect("an id").to_owned()
}

/// Waits until `billing` has confirmed an event, and returns what its page says about that sink.
fn wait_for_delivery(fixture: &Fixture, id: &str) -> Value {
    eventually("the event is delivered", || {
        let delivery = fixture.get(&format!("event?id={id}"))["deliveries"][1].clone();
        delivery["confirmation"].is_object().then_some(delivery)
    })
}

#[test]
fn an_events_page_has_its_refusal_and_then_the_time_and_attempts_of_its_delivery() {
    let fixture = Fixture::start();
    fixture.home.append(&[("a", "Refund")]);
    fixture.wait_for_dead_letters("", 1);
    let id = find_id(&fixture, "Refund");
    let parked = fixture.get(&format!("event?id={id}"))["deliveries"][1].clone();
    assert!(parked["confirmation"].is_null() && parked["failures"][0]["answer"] == ANSWER);

    fixture.receiver.refuse_bodies_with(None);
    fixture.post("dead-letters/requeue", json!({"all": true}));
    let delivered = wait_for_delivery(&fixture, &id);
    assert_eq!(delivered["confirmation"]["attempts"], 2);
    assert_eq!(delivered["failures"][0]["answer"], ANSWER);
    assert!(delivered["confirmation"]["at"].as_str() > parked["failures"][0]["at"].as_str());
    let (_, page) = fixture.call(OPERATOR, &format!("GET /event?id={id}"), "");
    assert!(page.contains("Delivered in 2 attempts: <time"), "{page}");
}
