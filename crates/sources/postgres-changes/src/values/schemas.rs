//! Builds the parts of Kafka Connect's schemas.
//!
//! Invariant: a schema has only members whose order `envelope/layout.rs` knows.

use serde_json::{Value, json};

/// Returns the schema of a struct's field.
pub(crate) fn describe_field(name: &str, mut schema: Value, is_optional: bool) -> Value {
    schema["field"] = name.into();
    schema["optional"] = is_optional.into();
    schema
}

/// Returns the schema of a struct without a name. A `?` behind a field's type makes it optional.
pub(crate) fn describe_struct(fields: &[(&str, &str)]) -> Value {
    let describe = |(name, kind): &(&str, &str)| {
        describe_field(name, json!({"type": kind.trim_end_matches('?')}), kind.ends_with('?'))
    };
    json!({"type": "struct", "fields": fields.iter().map(describe).collect::<Value>()})
}

/// Gives a schema one of Debezium's names.
pub(crate) fn set_schema_name(mut schema: Value, name: &str) -> Value {
    schema["name"] = format!("io.debezium.{name}").into();
    schema["version"] = 1.into();
    schema
}

/// Returns the schema of a string that is one of `labels`, which are separated by commas.
pub(crate) fn describe_enum(labels: &str) -> Value {
    set_schema_name(json!({"type": "string", "parameters": {"allowed": labels}}), "data.Enum")
}

pub(super) fn describe_documented(fields: &[(&str, &str)], name: &str, doc: &str) -> Value {
    let mut schema = set_schema_name(describe_struct(fields), name);
    schema["doc"] = doc.into();
    schema
}
