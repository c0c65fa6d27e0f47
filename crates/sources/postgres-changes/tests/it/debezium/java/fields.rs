//! Takes records apart, and pairs each field of ours with Debezium's.
//!
//! Invariant: a field that only one side has is listed too.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

/// The fields of a record by their part and name.
type Parts = BTreeMap<(String, String), Value>;

/// One column, one column's schema, one member of an envelope, a key's bytes, or the like.
pub(super) struct Field {
    pub(super) is_flat: bool,
    pub(super) topic: String,
    /// Debezium's letter, `tombstone`, or the status of a transaction.
    pub(super) op: String,
    /// `record`, `key`, `headers`, `schema`, `payload`, or an object in the payload.
    pub(super) part: String,
    pub(super) name: String,
    pub(super) ours: Option<Value>,
    pub(super) theirs: Option<Value>,
}

/// Returns the JSON of a key or a value without its schema.
fn strip_schema(text: &str) -> &str {
    let payload = text.strip_prefix("{\"schema\":").and_then(|all| all.split_once(",\"payload\":"));
    payload.map_or(text, |(_, payload)| payload.strip_suffix('}').unwrap())
}

/// Returns a record's topic, its operation and its fields.
fn split_record(record: &str, is_flat: bool) -> (String, String, Parts) {
    let [topic, key, value, headers] = record.split('\t').collect::<Vec<_>>()[..] else {
        panic!("not a record: {record}")
    };
    let mut parts = Parts::new();
    let mut add = |part: &str, name: &str, value| parts.insert((part.into(), name.into()), value);
    add("key", "", json!(if is_flat { strip_schema(key) } else { key }));
    add("headers", "", json!(headers));
    if value.is_empty() {
        return (topic.to_owned(), "tombstone".to_owned(), parts);
    }
    let value = if is_flat { strip_schema(value) } else { value };
    let mut value: Value = serde_json::from_str(value).unwrap();
    let mut payload = if is_flat { value.take() } else { value["payload"].take() };
    if let Some(Value::Array(counts)) = payload.get_mut("data_collections") {
        counts.sort_by_key(Value::to_string);
    }
    for (member, found) in payload.as_object().unwrap() {
        match found {
            _ if is_flat && !member.starts_with("__") => drop(add("after", member, found.clone())),
            Value::Object(inner) => {
                inner.iter().for_each(|(name, found)| drop(add(member, name, found.clone())));
            }
            _ => drop(add("payload", member, found.clone())),
        }
    }
    let columns = ["/schema/fields/0/fields", "/schema/fields/1/fields"]
        .map(|row| value.pointer_mut(row).map(Value::take).unwrap_or_default());
    assert_eq!(columns[0], columns[1], "the schemas of before and after");
    for column in columns[0].as_array().into_iter().flatten() {
        add("schema", column["field"].as_str().unwrap(), column.clone());
    }
    if !is_flat {
        add("schema", "", value["schema"].take());
    }
    let op = ["op", "__op", "status"].iter().find_map(|name| payload[name].as_str());
    (topic.to_owned(), op.unwrap().to_owned(), parts)
}

/// Pairs the records of each topic and operation in their order, and then their fields.
pub(super) fn pair_fields(ours: &[String], theirs: &[String], is_flat: bool) -> Vec<Field> {
    let mut topics: BTreeMap<String, [Vec<(String, Parts)>; 2]> = BTreeMap::new();
    for (side, records) in [ours, theirs].into_iter().enumerate() {
        for (topic, op, parts) in records.iter().map(|record| split_record(record, is_flat)) {
            topics.entry(topic).or_default()[side].push((op, parts));
        }
    }
    let mut fields = Vec::new();
    for (topic, [ours, mut theirs]) in topics {
        let mut add = |op: &str, (part, name): (&str, &str), [ours, theirs]: [Option<Value>; 2]| {
            let [topic, op, part, name] = [&*topic, op, part, name].map(str::to_owned);
            fields.push(Field { is_flat, topic, op, part, name, ours, theirs });
        };
        let present = || Some(json!("present"));
        for (op, mut own) in ours {
            // Records that we skip here are not paired later, so another order is a difference.
            let Some(at) = theirs.iter().position(|(other, _)| *other == op) else {
                add(&op, ("record", ""), [present(), None]);
                continue;
            };
            for (op, _) in theirs.drain(..at) {
                add(&op, ("record", ""), [None, present()]);
            }
            let (_, mut other) = theirs.remove(0);
            add(&op, ("record", "topic"), [Some(json!(topic)), Some(json!(topic))]);
            for place in own.keys().chain(other.keys()).cloned().collect::<BTreeSet<_>>() {
                add(&op, (&place.0, &place.1), [own.remove(&place), other.remove(&place)]);
            }
        }
        for (op, _) in theirs {
            add(&op, ("record", ""), [None, present()]);
        }
    }
    fields
}
