//! What a release showed of a filled store, and the check that this build shows and sends the same.
//!
//! `NAME.txt` has a line for each thing that the release's commands showed, and for each event that
//! was not yet delivered. `NAME-sent.txt` has what the release's relay sent from the restored dump.

use serde_json::{Value, json};

use super::build::{ask, start, stop};
use super::cursors::{follow_cursor, take_cursor};
use super::folder::Folder;
use super::receiver::{Receiver, Request};
use super::scenario::initialise;
use super::source::{Event, KEYS, Source};
use crate::harness::{Home, eventually};

/// What depends on the time or the server, and not on the stored data.
const UNSTORED: [&str; 2] = ["lagSeconds", "ageSeconds"];
/// The emulator sets these itself at each write.
const UNSTORED_IN_COSMOS: [&str; 4] = ["appendedAt", "oldestPendingAt", "parkedAt", "updatedAt"];
/// The new events of a restored store have this number or a higher one.
const FIRST_NEW: usize = 100;

/// Returns what the commands show of the stored data, each value with its kind.
fn show(home: &Home, source: &dyn Source) -> Vec<(&'static str, Value)> {
    let status = ask(home, "status").remove(0);
    let mut shown = vec![("consumers", status["consumers"].clone())];
    // The identity of a container has the emulator's port.
    if source.name() != "cosmos" {
        shown.push(("identity", status["identity"].clone()));
    }
    if let Some(mirror) = status["log"]["mirrors"][0].as_object() {
        shown.push(("mirror", json!([mirror["consumers"], mirror["trouble"]])));
    }
    let controls = status["controls"].as_array().into_iter().flatten();
    shown.extend(controls.map(|control| ("control", control.clone())));
    if status["later"]["waiting"].as_u64() > Some(0) {
        shown.push(("later", status["later"].clone()));
    }
    for letter in ask(home, "dead-letters list") {
        let line = format!("dead-letters show {} --payload", letter["id"]);
        shown.push(("letter", ask(home, &line).remove(0)));
    }
    if status["log"].is_null() {
        let mut events = ask(home, "tail --from oldest --no-follow --payload");
        events.sort_by_key(|event| event["id"].to_string());
        if source.name() == "cosmos" {
            // These positions hold the time and the version of a write.
            events.iter_mut().for_each(|event| event["position"] = "".into());
        }
        shown.extend(events.into_iter().map(|event| ("event", event)));
    }
    shown.extend(source.list_documents().into_iter().map(|text| ("document", text.into())));
    shown
}

pub(super) fn write_record(home: &Home, source: &dyn Source, folder: &Folder, rest: &[Event]) {
    let mut lines = show(home, source);
    if ["sqlite", "mysql", "postgres-feed"].contains(&source.name()) {
        lines.push(("cursor", follow_cursor(home, &take_cursor(home))));
    }
    lines.extend(rest.iter().map(|event| ("undelivered", event.payload())));
    let text: Vec<_> = lines.iter().map(|(kind, value)| format!("{kind} {value}\n")).collect();
    folder.write(&format!("{}.txt", source.name()), &text.concat());
}

/// Upgrades a restored store, compares it with its record, and delivers the rest with new events.
pub(super) fn check(home: &Home, source: &dyn Source, folder: &Folder) {
    let name = source.name();
    let remedy = format!(
        "What a release stored must open whole: harness/releases/{}/stores/{name}.txt. Correct \
         the upgrade, or read the stored format too",
        folder.name
    );
    eprintln!("{remedy}");
    let record = folder.read(&format!("{name}.txt"));
    let lines = record.lines().filter_map(|line| line.split_once(' '));
    let lines = lines.map(|(kind, json)| (kind, serde_json::from_str::<Value>(json).expect(json)));
    let (undelivered, recorded): (Vec<_>, Vec<_>) = lines.partition(|it| it.0 == "undelivered");

    let receiver = Receiver::start(&[]);
    initialise(home, source, &receiver);
    let mut shown = show(home, source);
    let cursors = recorded.iter().filter_map(|(_, value)| value["cursor"].as_str());
    shown.extend(cursors.map(|cursor| ("cursor", follow_cursor(home, cursor))));
    let ignored = if name == "cosmos" { &UNSTORED_IN_COSMOS[..] } else { &[] };
    for ((kind, old), (_, new)) in recorded.iter().zip(&shown) {
        assert!(is_within(old, new, ignored), "{kind} was\n{old}\nbut is now\n{new}\n{remedy}");
    }
    assert_eq!(recorded.len(), shown.len(), "the number of lines differs. {remedy}");

    let new = Event::list(FIRST_NEW, &KEYS);
    source.append(&new);
    if recorded.iter().any(|(kind, _)| *kind == "control") {
        ask(home, "resume --all");
    }
    if recorded.iter().any(|(kind, _)| *kind == "later") {
        source.make_due();
    }
    ask(home, "dead-letters requeue --state parked");
    ask(home, "dead-letters requeue --state skipped");
    let old = undelivered.iter().map(|(_, payload)| Event::parse(payload));
    let mut expected: Vec<_> = old.chain(new).collect();
    let mut arrived = deliver(home, &receiver, expected.len());
    // The sorts are stable, so each key keeps its order.
    expected.sort_by_key(|event| event.key);
    arrived.sort_by_key(|request| decode(source, request).key);
    let events: Vec<_> = arrived.iter().map(|request| decode(source, request)).collect();
    assert_eq!(events, expected, "events are lost, repeated or out of order. {remedy}");

    let sent: String = arrived.iter().map(|request| describe(source, request) + "\n").collect();
    let expected = folder.read_expected(&format!("{name}-sent.txt"), &sent);
    for (old, new) in expected.lines().zip(sent.lines()) {
        assert_eq!(old, new, "the release sent this event differently. {remedy}");
    }
    assert_eq!(expected.lines().count(), arrived.len(), "{remedy}");
}

/// Runs a relay until `count` events have arrived, and nothing is left.
fn deliver(home: &Home, receiver: &Receiver, count: usize) -> Vec<Request> {
    let relay = start(home, "run");
    eventually("the rest arrives", || (receiver.list_accepted().len() >= count).then_some(()));
    eventually("nothing is pending or parked", || {
        let totals = &ask(home, "status")[0]["consumers"][0];
        (totals["pending"].as_u64().unwrap_or(0) == 0 && totals["parked"] == 0).then_some(())
    });
    stop(relay);
    receiver.list_accepted()
}

fn read_payload(source: &dyn Source, request: &Request) -> Value {
    let mut body: Value = serde_json::from_str(&request.body).expect("JSON");
    if source.reads_changes() { body["after"].take() } else { body }
}

/// Returns a request's event, after checking that it arrived as it was appended.
fn decode(source: &dyn Source, request: &Request) -> Event {
    let event = Event::parse(&read_payload(source, request));
    if !source.reads_changes() {
        assert_eq!(request.body, event.payload().to_string());
        assert_eq!(event.headers()["tenant"], request.headers["postrider-header-tenant"]);
    }
    event
}

/// Returns a request's id, topic, key and payload as a line.
fn describe(source: &dyn Source, request: &Request) -> String {
    let [id, topic, key] =
        ["webhook-id", "postrider-topic", "postrider-key"].map(|name| &request.headers[name]);
    // These ids differ after each restore. A change's id is its place in the log, and a restored
    // table with integer ids gets a random salt, so that two copies share no id.
    let is_unique = source.reads_changes() || source.name() == "postgres-numbered";
    let id = if is_unique && decode(source, request).number >= FIRST_NEW { "-" } else { id };
    format!("{id} {topic} {key} {}", read_payload(source, request))
}

/// Returns whether `new` has every value of `old`. It may have more fields.
fn is_within(old: &Value, new: &Value, ignored: &[&str]) -> bool {
    match (old, new) {
        (Value::Object(old), Value::Object(_)) => old.iter().all(|(name, old)| {
            [&UNSTORED[..], ignored].concat().contains(&name.as_str())
                || is_within(old, &new[name], ignored)
        }),
        (Value::Array(old), Value::Array(new)) => {
            old.len() == new.len() && old.iter().zip(new).all(|(a, b)| is_within(a, b, ignored))
        }
        _ => old == new,
    }
}
