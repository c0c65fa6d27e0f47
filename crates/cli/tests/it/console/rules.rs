//! Filtered events and events for later, as `verify`, `status` and an event's page show them.

use postrider_core::{NewEvent, Timestamp};

use super::fixture::{Fixture, VIEWER};
use crate::harness::{eventually, save};

#[test]
fn a_filtered_event_balances_and_is_never_called_confirmed() {
    let fixture = Fixture::start_with("exclude_types = ['Internal*']");
    fixture.home.append(&[("a", "Placed"), ("a", "InternalNote")]);
    eventually("both have passed", || {
        let sinks = &fixture.get("overview")["sinks"];
        (sinks[0]["published"] == 2 && sinks[1]["filtered"] == 1).then_some(())
    });
    let run = |command| fixture.home.postrider(&[command, "--json"]).expect(0).json();
    let verified = &run("verify")["consumers"][1];
    assert!(verified["result"] == "balanced" && verified["filtered"] == 1, "{verified}");
    let status = &run("status")["consumers"][1];
    assert_eq!(["published", "filtered", "appended"].map(|name| &status[name]), [1, 1, 2]);
    let newest = &fixture.get("tail?key=a")["events"][0];
    assert_eq!([0, 1].map(|at| &newest["deliveries"][at]["state"]), ["confirmed", "filtered"]);
    let id = newest["event"]["id"].as_str().expect("an id");
    let (_, page) = fixture.call(VIEWER, &format!("GET /event?id={id}"), "");
    assert!(page.contains("filter leaves this event out"), "{page}");
    assert_eq!(page.matches("Delivered in").count(), 1, "only the archive has it: {page}");
}

#[test]
fn an_event_for_later_is_found_and_counted_apart() {
    const DUE: &str = "2100-01-01T00:00:00.000Z";
    let fixture = Fixture::start();
    let event = NewEvent::builder(
        "a".parse().expect("a key"),
        "orders".parse().expect("a topic"),
        "Reminder".parse().expect("a type"),
    );
    let event = event.not_before(Timestamp::from_millis(4_102_444_800_000)).build().expect("valid");
    let ids = save(&fixture.home.path("app.db"), &[event]);

    assert_eq!(fixture.get(&format!("event?id={}", ids[0]))["later"]["notBefore"], DUE);
    eventually("it is counted", || (fixture.get("overview")["laterEvents"] == 1).then_some(()));
    let status = fixture.home.postrider(&["status"]).expect(0).out;
    assert!(status.contains(&format!("for later: 1; the first is due at {DUE}")), "{status}");
    let verified = fixture.home.postrider(&["verify", "--json"]).expect(0).json();
    assert_eq!([&verified["laterEvents"], &verified["feedEvents"]], [1, 0]);
}
