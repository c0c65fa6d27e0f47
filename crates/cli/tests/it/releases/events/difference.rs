//! What differs between two lists of events, as lines that are the same in every run.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

const NAMES: [&str; 3] = ["topic", "key", "type"];
/// Debezium's `source` names the version that sent the event.
const VERSION: &str = "\"version\":\"postrider-";

/// A line of the sink `jsonl`.
#[derive(Clone)]
pub(super) struct Delivered {
    /// All but the payload's JSON, and the event's place and time.
    fields: Value,
    /// The text of `data`, with its spacing and its digits.
    data: String,
}

impl Delivered {
    pub(super) fn parse(line: &str) -> Self {
        // `data` is the last member. A header may have that name too.
        let split = line.match_indices(",\"data\":").find_map(|(at, name)| {
            let fields = serde_json::from_str(&format!("{}}}", &line[..at])).ok()?;
            Some((fields, &line[at + name.len()..line.len() - 1]))
        });
        let (mut fields, data): (Map<_, _>, _) =
            split.unwrap_or_else(|| (serde_json::from_str(line).expect(line), ""));
        fields.retain(|name, _| !["position", "partition", "appendedAt"].contains(&name.as_str()));
        let data = match data.split_once(VERSION) {
            Some((head, rest)) => [head, VERSION, &rest[rest.find('"').unwrap_or(0)..]].concat(),
            None => data.to_owned(),
        };
        Self { fields: fields.into(), data }
    }

    pub(super) fn topic(&self) -> &str {
        self.fields["topic"].as_str().expect("a topic")
    }

    pub(super) fn without_id(&self) -> Self {
        let mut event = self.clone();
        event.fields["id"] = Value::Null;
        event
    }

    /// Returns an event with only the topic, key and type of this one.
    pub(super) fn names(&self) -> Self {
        let fields = NAMES.map(|name| (name, self.fields[name].clone()));
        Self { fields: Value::from_iter(fields), data: String::new() }
    }

    fn describe(&self) -> String {
        NAMES.map(|name| self.fields[name].to_string()).join(" ")
    }
}

/// Pairs the events by their ids. The others are paired by their names, in the order of delivery.
pub(super) fn list_differences(old: &[Delivered], new: &[Delivered]) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let mut missing = Vec::from_iter(old);
    let mut extra = Vec::from_iter(new);
    for names in [&["id"][..], &NAMES] {
        missing.retain(|old| {
            let is_partner = |new: &&Delivered| {
                let is_same = |name: &&str| old.fields[name] == new.fields[name];
                names.iter().all(|name| !old.fields[name].is_null() && is_same(name))
            };
            let partner = extra.iter().position(is_partner).map(|at| extra.remove(at));
            partner.inspect(|new| compare_pair(&mut lines, old, new)).is_none()
        });
    }
    lines.extend(missing.iter().map(|event| format!("{} is missing", event.describe())));
    lines.extend(extra.iter().map(|event| format!("{} is extra", event.describe())));
    lines
}

fn compare_pair(lines: &mut BTreeSet<String>, old: &Delivered, new: &Delivered) {
    let topic = old.topic();
    compare_values(lines, &format!("{topic} "), Some(&old.fields), Some(&new.fields));
    if old.data == new.data {
        return;
    }
    let [before, after] = [old, new].map(|event| serde_json::from_str::<Value>(&event.data).ok());
    if before == after {
        lines.insert(format!("{topic} .data is written in another way"));
    }
    compare_values(lines, &format!("{topic} .data"), before.as_ref(), after.as_ref());
}

/// Adds a line for each of the smallest parts that differ.
fn compare_values(
    lines: &mut BTreeSet<String>,
    path: &str,
    old: Option<&Value>,
    new: Option<&Value>,
) {
    match (old, new) {
        _ if old == new => {}
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            for name in BTreeSet::from_iter(old.keys().chain(new.keys())) {
                compare_values(lines, &format!("{path}.{name}"), old.get(name), new.get(name));
            }
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) if old.len() == new.len() => {
            for (at, (old, new)) in old.iter().zip(new).enumerate() {
                // The parts of Debezium's schemas have names.
                let name = old["field"].as_str().map_or(at.to_string(), str::to_owned);
                compare_values(lines, &format!("{path}[{name}]"), Some(old), Some(new));
            }
        }
        _ => {
            let [old, new] = [old, new].map(|it| it.map_or("absent".to_owned(), Value::to_string));
            lines.insert(format!("{path} was {old}, is {new}"));
        }
    }
}

#[test]
#[ignore = "needs: releases"]
fn every_change_of_an_event_is_a_difference_but_its_place_and_the_version() {
    let line = concat!(
        r#"{"id":"1","position":"2","topic":"t","key":"k","type":"T","#,
        r#""headers":{"a":"b","data":"c"},"data":{"n":1.0,"version":"postrider-0.1.0"}}"#
    );
    let old = [Delivered::parse(line)];
    for (from, to, expected) in [
        ("\"2\"", "\"3\"", None),
        ("0.1.0", "0.1.1", None),
        ("\"1\"", "\"9\"", Some(r#"t .id was "1", is "9""#)),
        ("\"t\"", "\"u\"", Some(r#"t .topic was "t", is "u""#)),
        ("\"a\":\"b\",", "", Some(r#"t .headers.a was "b", is absent"#)),
        (":1.0", ":1", Some("t .data.n was 1.0, is 1")),
        (":1.0", ": 1.0", Some("t .data is written in another way")),
    ] {
        let new = [Delivered::parse(&line.replace(from, to))];
        assert_eq!(Vec::from_iter(list_differences(&old, &new)), Vec::from_iter(expected));
    }
    let twice = [old.clone(), old.clone()].concat();
    assert_eq!(Vec::from_iter(list_differences(&old, &twice)), [r#""t" "k" "T" is extra"#]);
    assert_eq!(Vec::from_iter(list_differences(&old, &[])), [r#""t" "k" "T" is missing"#]);
}
