//! `/api/v1`, its OpenAPI document, and `status --url`.

use serde_json::{Value, json};

use super::fixture::{Fixture, OPERATOR, VIEWER};
use crate::harness::eventually;

/// Checks a value against the part of JSON Schema that the document uses.
fn is_valid(value: &Value, schema: &Value, document: &Value) -> bool {
    if let Some(path) = schema["$ref"].as_str() {
        return is_valid(value, document.pointer(&path[1..]).expect("defined"), document);
    }
    if let Some(choices) = schema["oneOf"].as_array() {
        return choices.iter().any(|choice| is_valid(value, choice, document));
    }
    match (value, schema["type"].as_str().unwrap_or_default()) {
        (Value::Object(fields), "object") => {
            schema["required"].as_array().is_some_and(|all| all.len() == fields.len())
                && fields
                    .iter()
                    .all(|(name, one)| is_valid(one, &schema["properties"][name], document))
        }
        (Value::Array(all), "array") => {
            all.iter().all(|one| is_valid(one, &schema["items"], document))
        }
        (Value::Number(number), "integer") => number.is_u64(),
        (Value::Number(_), "number") | (Value::String(_), "string") => true,
        (Value::Bool(_), "boolean") | (Value::Null, "null") => true,
        _ => false,
    }
}

#[test]
fn every_answer_fits_the_document_and_hides_secrets_and_a_viewers_payloads() {
    let fixture = Fixture::start();
    fixture.home.append(&[("a", "Refund"), ("a", "Next")]);
    fixture.wait_for_dead_letters("", 2);
    assert_eq!(fixture.post("pause", json!({"sink": "archive", "key": "b"})).0, 200);
    fixture.post("replays/start", json!({"sink": "archive", "from": "oldest", "dryRun": true}));
    let id = fixture.get("dead-letters")["letters"][0]["event"]["id"].clone();
    let document = fixture.get("openapi.json");
    for (path, item) in document["paths"].as_object().expect("paths") {
        if item["post"].is_object() {
            assert_eq!(fixture.call(VIEWER, &format!("POST {path}"), "{}").0, 403, "{path}");
            continue;
        }
        let (path, has_payload) = match path.trim_start_matches("/api/v1/") {
            "event" => (format!("event?id={}", id.as_str().expect("an id")), true),
            "dead-letter" => ("dead-letter?id=1".to_owned(), true),
            "sink" => ("sink?sink=billing".to_owned(), false),
            "search" => ("search?q=a".to_owned(), false),
            "tail" => ("tail?key=a".to_owned(), false),
            path => (path.to_owned(), false),
        };
        let answer = fixture.get(&path);
        let schema = &item["get"]["responses"]["200"]["content"]["application/json"]["schema"];
        assert!(is_valid(&answer, schema, &document), "{path}: {answer}");
        assert_eq!(answer["payload"]["data"] == "{\"of\":\"Refund\"}", has_payload, "{path}");
        for prefix in ["/", "/api/v1/"] {
            assert_eq!(fixture.call("", &format!("GET {prefix}{path}"), "").0, 401, "{path}");
            let (status, text) = fixture.call(VIEWER, &format!("GET {prefix}{path}"), "");
            assert_eq!(status, 200, "{path}: {text}");
            for secret in [
                "0123456789abcdef",
                "vat_id",
                "secret-path",
                "secret-behind",
                "{&quot;of",
                "{\\\"of",
            ] {
                assert!(!text.contains(secret), "{path} shows {secret}: {text}");
            }
        }
    }
}

#[test]
fn a_drop_never_takes_more_than_was_meant() {
    let fixture = Fixture::start();
    fixture.home.append(&[("a", "Refund"), ("b", "Refund")]);
    fixture.wait_for_dead_letters("", 2);
    for (status, body) in [
        (400, json!({})),
        (400, json!({"sink": "billing", "kye": "a"})),
        (400, json!({"sink": "billing", "key": ""})),
        (400, json!({"sink": "billing", "id": []})),
        (409, json!({"sink": "billing", "expected": 1})),
        (200, json!({"all": true, "dryRun": true})),
    ] {
        assert_eq!(fixture.post("dead-letters/drop", body.clone()).0, status, "{body}");
    }
    for (request, body) in [
        ("POST /api/v1/dead-letters/drop?dryRun=true", r#"{"all": true}"#),
        ("POST /api/v1/dead-letters/drop", r#"{"all": true, "dryRun": true, "dryRun": false}"#),
        ("GET /api/v1/dead-letters", r#"{"key": "a"}"#),
        ("GET /api/v1/dead-letters?kye=", ""),
    ] {
        assert_eq!(fixture.call(OPERATOR, request, body).0, 400, "{request}");
    }
    for path in ["/api/v1/openapi.json", "/readyz", "/metrics"] {
        let request = format!("GET {path}?verbose=1&_=123&format=prometheus");
        assert_eq!(fixture.call(OPERATOR, &request, "").0, 200, "{request}");
    }
    assert_eq!(fixture.get("dead-letters")["total"], 2);
    assert!(fixture.post("dead-letters/skip", json!({"key": "a"})).1["undo"].is_string());
    let (_, second) = fixture.post("dead-letters/skip", json!({"sink": "billing"}));
    assert_eq!((&second["count"], &second["undo"]), (&json!(1), &Value::Null));
    assert_eq!(fixture.post("dead-letters/drop", json!({"key": "a", "expected": 1})).1["count"], 1);
    assert_eq!(fixture.get("history")["entries"][0]["actor"], "API operator");
}

#[test]
fn a_pending_event_can_be_skipped_and_the_group_can_be_steered() {
    let fixture = Fixture::start();
    let relay = fixture.get("overview")["relay"].clone();
    let change = |path: &str, body: Value| fixture.post(path, body).0;
    assert_eq!(change("relays/drain", json!({"relay": relay})), 200);
    eventually("it is drained", || {
        let own = fixture.get("relays")["relays"][0].clone();
        (own["state"] == "drained" && own["partitions"] == 0).then_some(())
    });
    fixture.home.append(&[("a", "Unwanted")]);
    let found = fixture.get("tail?key=a")["events"][0].clone();
    assert_eq!(found["deliveries"][0]["state"], "pending");
    let partition = &found["event"]["partition"];
    let position = &found["event"]["position"];
    let skip =
        json!({"sink": "archive", "partition": partition, "position": position, "reason": "x"});
    assert_eq!(change("skip", skip), 200);
    assert_eq!(change("relays/resume", json!({"relay": relay})), 200);
    fixture.wait_for_dead_letters("sink=archive&state=skipped", 1);
    assert_eq!(change("partitions/move", json!({"partition": "3/8", "relay": relay})), 200);
    assert_eq!(fixture.get("partitions?partition=3")["partitions"][0]["pinnedTo"], relay);
    for status in [200, 409] {
        assert_eq!(change("partitions/unpin", json!({"partition": "3/8"})), status);
    }
    assert_eq!(change("consumers/remove", json!({"consumer": "archive"})), 409);
    assert_eq!(change("relays/reload", json!({})), 200);
    let is_reloaded = || fixture.get("history")["entries"][0]["verb"] == "reloaded";
    eventually("the relay answers", || is_reloaded().then_some(()));
}

#[test]
fn status_asks_a_relay_whose_charts_fill() {
    let fixture = Fixture::start();
    let url = format!("http://{}", fixture.address);
    let status = |url: &str, token: &str| {
        let mut command = fixture.home.command(&["status", "--check", "--url", url]);
        let done = command.env("POSTRIDER_TOKEN", token).output().expect("started");
        (done.status.code(), String::from_utf8([done.stdout, done.stderr].concat()).expect("text"))
    };
    let (code, text) = status(&url, VIEWER);
    assert!(code == Some(0) && text.starts_with("All sinks are delivering events."), "{text}");
    assert!(status(&url, "").1.contains("set POSTRIDER_TOKEN"));
    assert_eq!(status("http://192.0.2.1:9180", VIEWER).0, Some(2));
    fixture.post("pause", json!({"sink": "billing"}));
    let (code, text) = status(&url, VIEWER);
    assert!(code == Some(1) && text.contains("sink billing was paused by API operator"), "{text}");
    eventually("rate and latency have a value", || {
        fixture.home.append(&[("a", "Placed")]);
        std::thread::sleep(std::time::Duration::from_millis(500));
        let point = fixture.get("overview")["sinks"][0]["points"].as_array()?.last()?.clone();
        (point["rate"].as_f64()? > 0.0 && point["latencySeconds"].is_number()).then_some(())
    });
}

#[test]
fn a_resume_and_a_requeue_say_what_they_leave_as_it_is() {
    let fixture = Fixture::start();
    let say = |path, body| fixture.post(path, body).1["message"].as_str().expect(path).to_owned();
    say("pause", json!({"sink": "archive", "key": "b"}));
    let resumed = say("resume", json!({"sink": "archive"}));
    assert!(resumed.contains("nothing matches. Left in force: 1 pause "), "{resumed}");
    assert_eq!(say("resume", json!({"all": true})), "Resumed: sink archive, key \"b\".");

    fixture.home.append(&[("a", "Refund")]);
    fixture.wait_for_dead_letters("", 1);
    say("dead-letters/skip", json!({"all": true}));
    // The store filters by key, and the console itself by type.
    for filter in [json!({"key": "a"}), json!({"type": "Refund"})] {
        let requeued = say("dead-letters/requeue", filter);
        assert!(requeued.starts_with("0 dead letters requeued. Skipped events are"), "{requeued}");
    }
    let requeued = say("dead-letters/requeue", json!({"state": "skipped"}));
    assert_eq!(requeued, "1 dead letter requeued.");
}
