//! Derives an Avro schema from the Kafka Connect schema that a table's change carries.
//!
//! Invariant: the result has the `connect.*` properties of Confluent's converter, from which a
//! Connect worker restores the types. Equal inputs give equal texts, and so the same id.

use std::collections::HashSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

const START: &[u8] = br#"{"schema":"#;
const MIDDLE: &[u8] = br#","payload":"#;
/// The members that come first in a schema's text. A registry may tell schemas apart by their
/// texts, so the order follows Avro's Java library and Confluent's converter.
const ORDER: &str = "type name namespace fields items values default scale precision connect.doc \
    connect.version connect.parameters connect.default connect.name connect.type logicalType";

/// Returns whether an event's key or payload has a schema, as with `debezium_schemas`.
pub(super) fn has_schema(json: &[u8]) -> bool {
    json.starts_with(br#"{"schema":{"type":""#)
}

/// Parses the schema of `{"schema":…,"payload":…}`. Also returns all bytes before the payload.
pub(super) fn parse_head(json: &[u8]) -> Option<(&[u8], Value)> {
    let mut values = serde_json::Deserializer::from_slice(json.strip_prefix(START)?).into_iter();
    let schema = values.next()?.ok()?;
    let head = json.get(..START.len() + values.byte_offset() + MIDDLE.len())?;
    head.ends_with(MIDDLE).then_some((head, schema))
}

/// Replaces what Avro forbids in a name, as Debezium's adjustment modes do. A letter beyond ASCII
/// keeps its number, because two names in another script would otherwise be the same underscores.
pub(super) fn to_avro_name(name: &str) -> String {
    let name = String::from_iter(name.chars().map(|c| match c {
        _ if c.is_ascii_alphanumeric() => c.to_string(),
        _ if c.is_ascii() => "_".to_owned(),
        _ => format!("_u{:04x}", u32::from(c)),
    }));
    if name.starts_with(|c: char| !c.is_ascii_digit()) { name } else { format!("_{name}") }
}

/// Returns the full name of the record for a struct.
pub(super) fn name_record(schema: &Value) -> String {
    let name = schema["name"].as_str().unwrap_or("io.confluent.connect.avro.ConnectDefault");
    Vec::from_iter(name.split('.').map(to_avro_name)).join(".")
}

pub(super) fn format_avro(schema: &Value) -> String {
    format_json(&convert(schema, false, &mut HashSet::new()))
}

/// Converts a schema. `defined` has the records so far, because Avro defines each only once.
fn convert(schema: &Value, is_optional: bool, defined: &mut HashSet<String>) -> Value {
    let plain = convert_required(schema, defined);
    match (is_optional || schema["optional"] == true, schema["default"].is_null()) {
        (false, _) => plain,
        // A default must have the type of a union's first branch.
        (true, true) => json!(["null", plain]),
        (true, false) => json!([plain, "null"]),
    }
}

fn convert_required(schema: &Value, defined: &mut HashSet<String>) -> Value {
    let mut avro = match schema["type"].as_str().unwrap_or_default() {
        "struct" if !defined.insert(name_record(schema)) => return name_record(schema).into(),
        "struct" => convert_struct(schema, defined),
        "array" => json!({"type": "array", "items": convert(&schema["items"], false, defined)}),
        "map" => json!({"type": "map", "values": convert(&schema["values"], false, defined)}),
        kind @ ("int8" | "int16") => json!({"type": "int", "connect.type": kind}),
        "int32" => json!({"type": "int"}),
        "int64" => json!({"type": "long"}),
        kind => json!({"type": kind}),
    };
    for member in ["doc", "version", "parameters", "name"] {
        if let Some(value) = schema.get(member) {
            avro[format!("connect.{member}")] = value.clone();
        }
    }
    if schema["type"] == "struct" && schema["name"].is_string() {
        avro["connect.name"] = name_record(schema).into();
    }
    if let Some(default) = convert_default(schema) {
        avro["connect.default"] = default;
    }
    let read = |name| schema["parameters"].get(name)?.as_str()?.parse::<i64>().ok();
    let name = schema["name"].as_str().unwrap_or_default();
    match name.strip_prefix("org.apache.kafka.connect.data.") {
        Some("Decimal") => {
            let scale = read("scale").unwrap_or(0);
            // 64 digits are the converter's default. Avro has no decimals with a negative scale.
            let precision = read("connect.decimal.precision").unwrap_or(64).max(scale);
            if scale >= 0 {
                avro["scale"] = scale.into();
                avro["precision"] = precision.into();
                avro["logicalType"] = "decimal".into();
            }
        }
        Some("Date") => avro["logicalType"] = "date".into(),
        Some("Time") => avro["logicalType"] = "time-millis".into(),
        Some("Timestamp") => avro["logicalType"] = "timestamp-millis".into(),
        _ => {}
    }
    if avro.as_object().is_some_and(|members| members.len() == 1) {
        avro["type"].take()
    } else {
        avro
    }
}

fn convert_struct(schema: &Value, defined: &mut HashSet<String>) -> Value {
    let full_name = name_record(schema);
    let (namespace, name) = full_name.rsplit_once('.').unwrap_or(("", &full_name));
    // Every column of a row is optional. Otherwise adding or dropping a `NOT NULL` column would be
    // an incompatible change, and would stop the table's events.
    let is_row = name == "Value";
    let fields = schema["fields"].as_array().into_iter().flatten().map(|field| {
        let name = to_avro_name(field["field"].as_str().unwrap_or_default());
        let mut avro = json!({"name": name, "type": convert(field, is_row, defined)});
        if let Some(default) = convert_default(field).or(avro["type"].get(0).map(|_| Value::Null)) {
            avro["default"] = default;
        }
        avro
    });
    json!({
        "type": "record", "name": name, "namespace": namespace, "fields": Value::from_iter(fields)
    })
}

/// Returns a schema's default. Connect writes bytes in base64, and Avro as one character for each.
fn convert_default(schema: &Value) -> Option<Value> {
    convert_value(schema, schema.get("default")?)
}

fn convert_value(schema: &Value, value: &Value) -> Option<Value> {
    if let Some(fields) = schema["fields"].as_array() {
        let members = fields.iter().map(|field| {
            let name = field["field"].as_str()?;
            Some((name, convert_value(field, &value[name])?))
        });
        return members.collect();
    }
    let Some(text) = value.as_str().filter(|_| schema["type"] == "bytes") else {
        return Some(value.clone());
    };
    Some(String::from_iter(STANDARD.decode(text).ok()?.into_iter().map(char::from)).into())
}

fn format_json(json: &Value) -> String {
    match json {
        Value::Object(members) => {
            let mut members = Vec::from_iter(members);
            let rank = |name: &str| ORDER.split(' ').take_while(|known| *known != name).count();
            members.sort_by_key(|(name, _)| (rank(name), *name));
            let members =
                members.iter().map(|(name, it)| format!("{}:{}", json!(name), format_json(it)));
            format!("{{{}}}", Vec::from_iter(members).join(","))
        }
        Value::Array(items) => {
            format!("[{}]", Vec::from_iter(items.iter().map(format_json)).join(","))
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_in_any_script_stay_apart() {
        assert_eq!(
            ["名前", "住所", "1 a"].map(super::to_avro_name),
            ["_u540d_u524d", "_u4f4f_u6240", "_1_a"]
        );
    }
}
