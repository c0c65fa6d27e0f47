//! The console's API, `/readyz`, `/metrics` and the log of a fleet.

use serde_json::Value;

use super::fixture::{CONTROL, OPERATOR, Relay, Tenants, VIEWER, list_field};
use crate::harness::eventually;

#[test]
fn a_bad_member_is_named_first_and_leaves_the_relay_ready() {
    let fleet = Tenants::new(4, "metric_members = 2");
    fleet.add_damaged("zeta");
    let relay = fleet.start();
    relay.wait_for_state("asleep", 4);
    let metrics = relay.wait_for_sample("postrider_member_failing{member=\"zeta\"} 1\n");
    assert_eq!(metrics.matches("postrider_member_failing{").count(), 2);
    assert!(!metrics.contains("t03"), "{metrics}");
    for (token, request, status) in [
        ("", "GET /readyz", 200),
        (VIEWER, "GET /readyz?member=t00", 200),
        (VIEWER, "GET /readyz?member=zeta", 503),
        (VIEWER, "GET /readyz?member=nobody", 404),
        (VIEWER, "GET /readyz?member=", 404),
        (VIEWER, "GET /readyz?membr=zeta", 400),
        (VIEWER, "GET /readyz?verbose=1&member=t00&_=1", 200),
        (VIEWER, "GET /readyz?format=json&route=", 404),
        (VIEWER, "GET /members/zeta", 200),
        (VIEWER, "GET /members/nobody", 404),
        (VIEWER, "GET /api/v1/members?limit=-1", 400),
        (VIEWER, "POST /members/t00/api/v1/pause", 403),
        (OPERATOR, "POST /api/v1/pause", 404),
        ("", "GET /readyz?member=nobody", 401),
        ("", "GET /members/nobody", 401),
        ("", "GET /members/t00/api/v1/overview", 401),
        ("", "GET /api/v1/members", 401),
    ] {
        let body = if request.starts_with("POST") { "{}" } else { "" };
        assert_eq!(relay.call(token, request, body).0, status, "{request}");
    }
    let list = |query: &str| list_field(&relay.get(&format!("/api/v1/members?{query}")), "name");
    assert_eq!(list("limit=2"), ["zeta", "t00"]);
    assert_eq!(list("search=region%3DUS&offset=1"), ["t03"]);
    assert_eq!(relay.get("/members/zeta/api/v1/overview")["needsAttention"], true);

    std::fs::remove_file(fleet.home.path("members/zeta.toml")).expect("removed");
    relay.wait_for_state("failing", 0);
    assert!(!relay.wait_for_sample("postrider_ready 1\n").contains("zeta"));
    assert_eq!(relay.get("/api/v1/members")["needsAttention"], false);
}

#[test]
fn a_sleeping_member_has_its_pages_and_obeys_its_controls() {
    let fleet = Tenants::new(2, "");
    let relay = fleet.start();
    fleet.append("t01", "Refund");
    let line = relay.process.wait_for_line("dead_letter_created");
    assert_eq!(serde_json::from_str::<Value>(&line).expect("JSON")["member"], "t01");
    relay.wait_for_state("asleep", 2);
    let overview = relay.get("/members/t00/api/v1/overview");
    assert!(overview["needsAttention"] == false, "{overview}");
    assert_eq!(overview["sinks"][0]["state"], "asleep");
    for page in
        ["attention", "consumers", "tail", "dead-letter?id=1", "partitions", "configuration"]
    {
        let (status, html) = relay.call(VIEWER, &format!("GET /members/t01/{page}"), "");
        assert!(status == 200 && html.contains("href=\"/members/t01/history\""), "{html}");
    }
    assert_eq!(relay.get("/members/t01/api/v1/relays")["relays"][0], Value::Null);

    relay.change("t00", "pause", "{}");
    fleet.append("t00", "Held");
    fleet.receiver.refuse_bodies_with(None);
    relay.change("t01", "dead-letters/requeue", r#"{"all": true}"#);
    fleet.wait_for_deliveries(1);
    relay.wait_for_state("asleep", 2);
    let paused = relay.get("/members/t00/api/v1/overview");
    assert_eq!(paused["summary"], "1 pause in force.", "{paused}");
    assert_eq!(paused["sinks"][0]["pending"], 1);
    relay.change("t00", "resume", "{}");
    fleet.wait_for_deliveries(2);
    relay.change("t01", "replays/start", r#"{"sink": "webhook", "from": "oldest"}"#);
    fleet.wait_for_deliveries(3);
    relay.wait_for_sample("postrider_fleet_members{state=\"asleep\"} 2\n");
}

#[test]
fn a_members_pages_give_its_relay_the_name_version_and_readiness_of_the_fleets_pages() {
    let fleet = Tenants::new(1, CONTROL);
    fleet.edit("sleep_after = '2s'", "sleep_after = 'off'");
    fleet.add_damaged("zeta");
    let relay = fleet.start();
    relay.wait_for_state("failing", 1);
    relay.wait_for_sample("postrider_ready 1\n");
    let own = eventually("the member runs", || {
        relay.get("/members/t00/api/v1/overview")["relay"].as_str().map(str::to_owned)
    });
    let listed = relay.get("/api/v1/relays")["relays"][0].clone();
    let [name, version] = ["relay", "version"].map(|field| listed[field].as_str().expect(field));
    let read = |path: &str| relay.call(VIEWER, &format!("GET /members/{path}"), "").1;
    let shown = format!("<code><bdi>{name}</bdi></code>");
    let row = format!("This relay</dt><dd>{shown} <span class=\"badge good\">ready<");
    for page in [read("t00"), read("zeta")] {
        assert!(page.contains(&row) && !page.contains(&own), "{page}");
    }
    let page = read("t00/relays");
    assert!(page.contains(&format!("{shown}<small>its id in this database: <bdi>{own}")), "{page}");
    assert!(page.contains(&format!("<td><bdi>{version}</bdi></td>")), "{page}");
}

#[test]
fn a_drained_relay_still_operates_the_members_of_another() {
    let fleet = Tenants::new(2, CONTROL);
    let first = fleet.start();
    first.wait_for_state("asleep", 2);
    let status = eventually("it holds the slots", || {
        Some(fleet.run("status --json").json()).filter(|all| all["relays"][0]["slots"] == 16)
    });
    let id = status["relays"][0]["relay"].as_str().expect("a relay");
    let second = Relay::start(&fleet.home);
    fleet.run(&format!("drain {id}")).expect(0);
    first.wait_for_state("elsewhere", 2);
    fleet.append("t00", "Refund");
    second.wait_for_sample("postrider_member_dead_letters{member=\"t00\"} 1\n");
    assert_eq!(first.get("/members/t00/api/v1/dead-letters")["total"], 1);
    assert_eq!(first.get("/members/t01/api/v1/overview")["needsAttention"], false);
    fleet.receiver.refuse_bodies_with(None);
    first.change("t00", "dead-letters/requeue", r#"{"all": true}"#);
    fleet.wait_for_deliveries(1);
    fleet.run(&format!("resume --relay {id}")).expect(0);
    first.wait_for_sample("postrider_fleet_slots_held 8\n");
}
