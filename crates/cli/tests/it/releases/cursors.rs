//! The cursors that readers of the HTTP feed keep, in a file or in a database of their own.

use serde_json::{Value, json};

use super::build::{start, stop};
use crate::harness::{Home, parse_address, send_http};

/// Returns a cursor from the middle of the feed.
pub(super) fn take_cursor(home: &Home) -> String {
    let events = read_feed(home, "");
    events[events.len() / 2]["id"].as_str().expect("a cursor").to_owned()
}

/// Returns the cursor, and the ids of the events that a reader gets for it.
pub(super) fn follow_cursor(home: &Home, cursor: &str) -> Value {
    let events = read_feed(home, &format!("?lastEventId={cursor}"));
    let next = Value::from_iter(events.iter().map(|event| event["eventid"].clone()));
    json!({ "cursor": cursor, "next": next })
}

/// In this protocol, each event's `id` is the cursor that follows it.
fn read_feed(home: &Home, query: &str) -> Vec<Value> {
    let config = std::fs::read_to_string(home.path("postrider.toml")).expect("read");
    home.write("serve.toml", config + "[serve]\nlisten = '127.0.0.1:0'\nopen = true\n");
    let server = start(home, "serve --config serve.toml");
    let address = parse_address(&server.wait_for_line("/feed"));
    let (status, body) = send_http(address, &format!("GET /feed/cloudevents{query}"), "");
    stop(server);
    assert_eq!(status, 200, "{body}");
    // The length of a chunk stands between two line ends.
    let content: String =
        body.split("\r\n").filter(|part| part.contains(['[', ']', '"'])).collect();
    serde_json::from_str(&content).expect(&body)
}
