//! Dead letters by key and by cause, and changes of those that a filter selects.

use postrider_store_sqlite::rusqlite::Connection;
use serde_json::{Value, json};

use super::fixture::{Fixture, OPERATOR, count_archived, seed_dead_letters};
use crate::harness::{DEADLINE, eventually};

/// Parks key `a` with 16 events behind it, then `seeded` other keys, then one more event of `a`.
fn start(seeded: u32) -> Fixture {
    let fixture = Fixture::start();
    fixture.home.append(&[("a", "Refund")]);
    fixture.home.append(&[("a", "Next"); 16]);
    fixture.wait_for_dead_letters("", 17);
    seed_dead_letters(&fixture.home, seeded);
    fixture.home.append(&[("a", "Next")]);
    fixture.wait_for_dead_letters("sink=billing", 18);
    fixture
}

#[test]
fn a_stuck_key_is_one_row_on_one_page() {
    let fixture = start(30);
    let first = fixture.get("dead-letters?by=key");
    assert_eq!(
        [&first["total"], &first["totalGroups"], &first["groups"][0]["count"]],
        [48, 31, 18]
    );
    let second = fixture.get(&format!("dead-letters?by=key&after={}", first["next"]));
    assert_eq!(second["groups"].as_array().map(Vec::len), Some(6));
    assert!(second["next"].is_null() && second["groups"][0]["key"] == "invoice-25", "{second}");
    let (_, page) = fixture.call(OPERATOR, "GET /dead-letters?sink=billing&state=parked", "");
    assert!(page.matches("No. ").count() == 1 && page.contains("+17 waiting"), "{page}");
    let causes = &fixture.get("dead-letters?by=cause")["groups"];
    assert_eq!([0, 1, 2].map(|at| &causes[at]["count"]), [30, 1, 17]);
    for (query, total) in [
        ("cause=DISK", 30),
        ("cause=webhook.refused", 1),
        ("type=Next&from=1h", 17),
        ("type=Nex", 0),
        ("to=1h", 0),
    ] {
        let list = fixture.get(&format!("dead-letters?{query}"));
        assert_eq!(list["total"], total, "{query}");
        assert_eq!(
            list["letters"].as_array().map(Vec::len),
            Some(usize::min(total, 25)),
            "{query}"
        );
    }
}

#[test]
fn a_change_takes_only_what_cause_type_and_time_select() {
    let fixture = start(1_100);
    let drop = |body| fixture.post("dead-letters/drop", body);
    for body in [json!({"cause": "other"}), json!({"type": "Other"}), json!({"to": "1h"})] {
        assert_eq!(drop(body).1["count"], 0);
    }
    assert_eq!(drop(json!({"from": "oldest"})).0, 400);
    assert_eq!(drop(json!({"cause": "disk", "expected": 1_099})).0, 409);
    assert_eq!(drop(json!({"cause": "disk"})).1["count"], 1_100);
    assert_eq!(fixture.get("dead-letters")["total"], 18);
    assert_eq!(fixture.get("history")["entries"][0]["detail"], "1100 dead letters, cause disk");
}

#[test]
fn a_replay_and_its_dry_run_name_the_blocked_keys() {
    let fixture = Fixture::start();
    fixture.home.append(&[("free", "Placed"), ("order-7", "Refund"), ("order-7", "Next")]);
    fixture.wait_for_dead_letters("", 2);
    let replay = ["replay", "--from=oldest", "--sink=billing"];
    for (flags, code) in [(&["--dry-run"][..], 0), (&[], 1)] {
        let out = fixture.home.postrider(&[&replay[..], flags].concat()).expect(code).out;
        assert!(out.contains("leaves out 2 of") && out.contains("order-7"), "{out}");
    }
    fixture.post("replays/start", json!({"sink": "billing", "from": "oldest", "dryRun": true}));
    let read_job = || fixture.get("replays")["replays"][0].clone();
    let job = eventually("it ends", || Some(read_job()).filter(|job| job["state"] == "done"));
    assert_eq!(job["blocked"], json!([{"key": "order-7", "events": 2}]));
    let (_, page) = fixture.call(OPERATOR, "GET /replays", "");
    assert!(page.contains("order-7") && page.contains("Publish 1 event<"), "{page}");
}

#[test]
fn a_dry_run_counts_all_committed_events_and_publish_ends_where_it_did() {
    let fixture = Fixture::start();
    fixture.home.append(&[("a", "Placed")]);
    let connection = Connection::open(fixture.home.path("app.db")).expect("opened");
    connection.busy_timeout(DEADLINE).expect("set");
    // This is what a writer appends whose clock is an hour ahead.
    let append = "INSERT INTO postrider_outbox
            (partition, at_ms, id, key, topic, type, content_type, payload)
        SELECT partition, at_ms + 3600000, randomblob(16), key, topic, type, content_type, payload
        FROM postrider_outbox ORDER BY seq DESC LIMIT 1";
    let replay = |request: Value| {
        assert_eq!(fixture.post("replays/start", request).0, 200);
        let read_job = || fixture.get("replays")["replays"][0].clone();
        eventually("it ends", || Some(read_job()).filter(|job| job["state"] == "done"))
    };
    connection.execute_batch(append).expect("appended");
    let counted = replay(json!({"sink": "billing", "from": "oldest", "dryRun": true}));
    assert_eq!(counted["matching"], 2);
    connection.execute_batch(append).expect("appended");
    let sent = replay(json!({"sink": "billing", "from": "oldest", "to": counted["to"]}));
    assert_eq!(sent["published"], 2);
}

#[test]
fn a_cancelled_replay_is_in_the_history() {
    // At this rate, the replay would take a minute.
    let fixture = Fixture::start_with("max_rate = 1");
    fixture.home.append(&[("a", "Placed"); 60]);
    eventually("they are in the feed", || (count_archived(&fixture.home) == 60).then_some(()));
    assert_eq!(fixture.post("replays/start", json!({"sink": "billing", "from": "oldest"})).0, 200);
    assert_eq!(fixture.post("replays/cancel", json!({})).0, 200);
    let history = fixture.get("history");
    let mut entries = history["entries"].as_array().expect("entries").iter();
    let cancelled = entries.find(|entry| entry["verb"] == "cancel replay").expect("recorded");
    assert_eq!(cancelled["actor"], "API operator");
}
