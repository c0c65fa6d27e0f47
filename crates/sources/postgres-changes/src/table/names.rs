//! Builds the topics, event types and JSON member names for a table and its columns.
//!
//! Invariant: a table's owner chooses its names, so no name makes a function here fail.

use postrider_core::limits::MAX_NAME_BYTES;
use postrider_postgres_replication::pgoutput::Relation;

use crate::config::Envelope;
use crate::edition::Edition;

/// Kafka's limit, at which Debezium cuts a topic.
const MAX_TOPIC_BYTES: usize = 249;
/// The JSON members that the flat envelope adds to a row.
const FLAT_MEMBERS: [&str; 6] =
    ["__deleted", "__op", "__table", "__lsn", "__source_ts_ms", "__unchanged"];

fn fill_names(template: &str, [schema, table]: [&str; 2], max_bytes: usize) -> String {
    let text = template.replace("{schema}", schema).replace("{table}", table);
    let mut text = text.replace(char::is_control, "_");
    text.truncate(text.floor_char_boundary(max_bytes));
    text
}

/// Fills in the template of an event type. The names are not adapted to Kafka's rules.
pub(crate) fn fill(template: &str, relation: &Relation, op: &str) -> String {
    fill_names(&template.replace("{op}", op), [&relation.namespace, &relation.name], MAX_NAME_BYTES)
}

/// Fills in the template of a topic. Only the names are adapted to Kafka's rules, because the
/// template's own text may be meant for another broker.
pub(crate) fn fill_topic(
    template: &str,
    names: [&str; 2],
    envelope: Envelope,
    edition: &Edition,
) -> String {
    if envelope == Envelope::Native || edition.is_first() {
        return fill_names(template, names, MAX_NAME_BYTES);
    }
    let [schema, table] = names.map(to_topic_part);
    fill_names(template, [&schema, &table], MAX_TOPIC_BYTES)
}

/// Replaces each character that Kafka refuses in a topic by `_`. Like Debezium, it counts in UTF-16
/// units.
pub(crate) fn to_topic_part(name: &str) -> String {
    let replace = |unit: u16| match u8::try_from(unit) {
        Ok(byte) if byte.is_ascii_alphanumeric() || b".-".contains(&byte) => char::from(byte),
        _ => '_',
    };
    name.encode_utf16().map(replace).collect()
}

/// Returns a column's name in a row's JSON. If the flat envelope uses that name itself, underscores
/// are appended until no column has the name.
pub(crate) fn name_member(column: &str, relation: &Relation, envelope: Envelope) -> String {
    let mut name = column.to_owned();
    if envelope.is_flat() && FLAT_MEMBERS.contains(&column) {
        while relation.columns.iter().any(|other| other.name == name) {
            name.push('_');
        }
    }
    name
}
