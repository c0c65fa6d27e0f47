//! The console's dead letters by cause across members, and the requeue of one cause in all.

use serde_json::Value;

use super::fixture::{OPERATOR, Relay, Tenants, VIEWER, list_field};
use crate::harness::send_http_with;

const REQUEUE: &str = "POST /api/v1/causes/requeue";

/// Returns a request's body for the cause `webhook.refused`, with `more` fields.
fn select_refused(more: &str) -> String {
    format!(r#"{{"sink": "webhook", "code": "webhook.refused"{more}}}"#)
}

#[test]
fn one_cause_is_requeued_in_all_members_and_nothing_else_is() {
    let fleet = Tenants::with_parked(5, &["t00", "t01", "t03"]);
    fleet.run("dead-letters skip --all --yes --member t03").expect(0);
    fleet.receiver.set_answer(413, "");
    fleet.append("t02", "Refund");
    fleet.run("run --once --member t02").expect(6);
    fleet.receiver.refuse_bodies_with(None);
    let relay = Relay::start(&fleet.home);
    relay.wait_for_state("asleep", 5);

    let page = relay.get("/api/v1/causes");
    assert_eq!([0, 1].map(|at| &page["causes"][at]["code"]), ["webhook.refused", "webhook.size"]);
    assert_eq!(list_field(&page["causes"][0], "name"), ["t00", "t01"]);
    assert_eq!(relay.get("/api/v1/causes?label=region%3Dus")["total"], 1);
    let (status, dry) = relay.call(OPERATOR, REQUEUE, &select_refused(r#", "dryRun": true"#));
    assert!(status == 200 && dry.contains("will be requeued in 2 members"), "{dry}");
    assert_eq!(relay.get("/api/v1/causes")["total"], 3);

    let (status, done) = relay.call(OPERATOR, REQUEUE, &select_refused(r#", "expected": 2"#));
    assert!(status == 200 && done.contains("t00 (1), t01 (1)"), "{done}");
    fleet.wait_for_deliveries(2);
    let left = relay.get("/api/v1/causes");
    assert!(left["total"] == 1 && left["causes"][0]["code"] == "webhook.size", "{left}");
    assert_eq!(relay.get("/members/t03/api/v1/dead-letters?state=skipped")["total"], 1);
    assert!(fleet.run("history --member t01").out.contains("code webhook.refused"));

    // No member with this label has a parked dead letter now, but the sink is configured.
    let (status, none) =
        relay.call(OPERATOR, REQUEUE, &select_refused(r#", "label": "region=us""#));
    assert!(status == 200 && none.contains("0 dead letters requeued"), "{none}");
}

#[test]
fn the_front_page_and_the_causes_say_why_their_counts_differ() {
    let fleet = Tenants::with_parked(1, &["t00"]);
    fleet.append("t00", "Refund");
    let relay = Relay::start(&fleet.home);
    relay.wait_for_sample("postrider_member_dead_letters{member=\"t00\"} 2\n");
    assert_eq!(relay.get("/api/v1/members")["deadLetters"], 2);
    assert_eq!(relay.get("/api/v1/causes")["total"], 1);
    let read = |path: &str| relay.call(VIEWER, &format!("GET {path}"), "").1;
    assert!(read("/causes").contains("also counts the dead letters that wait behind these"));
    for page in [read("/"), read("/members/t00")] {
        assert!(page.contains("those that wait behind them"), "{page}");
        assert!(page.contains("banner verdict bad"), "{page}");
    }
}

#[test]
fn the_requeue_of_a_cause_has_the_guards_of_every_change() {
    let fleet = Tenants::with_parked(2, &["t00", "t01"]);
    fleet.receiver.refuse_bodies_with(None);
    let relay = Relay::start(&fleet.home);
    relay.wait_for_state("asleep", 2);
    let body = select_refused("");
    let form = "sink=webhook&code=webhook.refused";
    for (token, request, body, status) in [
        ("", "GET /api/v1/causes", "", 401),
        ("", REQUEUE, body.as_str(), 401),
        (VIEWER, REQUEUE, body.as_str(), 403),
        (VIEWER, "GET /causes/requeue", "", 403),
        (OPERATOR, "POST /causes/requeue", form, 403),
        (OPERATOR, "GET /api/v1/causes/requeue", "", 405),
        (OPERATOR, "POST /api/v1/causes/requeue?dryRun=true", body.as_str(), 400),
        (OPERATOR, "POST /members/t00/api/v1/causes/requeue", body.as_str(), 404),
        (OPERATOR, REQUEUE, r#"{"sink": "webhook"}"#, 400),
        (OPERATOR, REQUEUE, r#"{"sink": "webhok", "code": "webhook.refused"}"#, 400),
        (OPERATOR, REQUEUE, select_refused(r#", "label": "region=asia""#).as_str(), 400),
        (OPERATOR, REQUEUE, select_refused(r#", "expected": 1"#).as_str(), 409),
    ] {
        assert_eq!(relay.call(token, request, body).0, status, "{request} {body}");
    }
    let address = relay.address;
    let foreign =
        format!("host: {address}\r\nauthorization: Bearer {OPERATOR}\r\norigin: http://other.test");
    assert_eq!(send_http_with(address, REQUEUE, &foreign, &body).0, 403);
    assert_eq!(relay.get("/api/v1/causes")["total"], 2);
    assert!(!relay.call(VIEWER, "GET /causes", "").1.contains("/causes/requeue"));
    assert!(relay.call(OPERATOR, "GET /causes", "").1.contains("/causes/requeue"));
    let paths = &relay.get("/api/v1/openapi.json")["paths"];
    assert_eq!(paths["/api/v1/causes"]["get"]["operationId"], "causes");
    assert_eq!(paths["/api/v1/causes/requeue"]["post"]["operationId"], "requeueACause");
}

#[test]
fn a_member_that_cannot_be_read_is_named_and_stops_no_other() {
    let fleet = Tenants::with_parked(1, &["t00"]);
    fleet.add_damaged("damaged");
    fleet.receiver.refuse_bodies_with(None);
    let relay = Relay::start(&fleet.home);
    relay.wait_for_state("asleep", 1);
    assert_eq!(relay.get("/api/v1/causes")["unread"][0]["name"], "damaged");
    let (status, problem) = relay.call(OPERATOR, REQUEUE, &select_refused(""));
    let problem: Value = serde_json::from_str(&problem).expect("JSON");
    let start = "1 dead letter requeued in 1 member: t00 (1). Not done in 1 member: damaged (";
    assert_eq!(status, 503, "{problem}");
    assert!(problem["detail"].as_str().is_some_and(|text| text.starts_with(start)), "{problem}");
    fleet.wait_for_deliveries(1);
}
