//! Builds the parts of Debezium's envelope that all events of a table share.
//!
//! Invariant: a schema's members have the order of Kafka Connect's converter. A key then has the
//! same bytes as Debezium's key, and goes to the same partition.

use serde_json::{Value, json};

use crate::config::Envelope;
use crate::table::names::to_topic_part;
use crate::values::{ColumnType, describe_enum, describe_field, describe_struct, set_schema_name};

/// The members of a schema and of its parameters, in the order of Kafka Connect's JSON converter.
const MEMBERS: &str = "type fields items keys values optional name version doc parameters default \
    field scale connect.decimal.precision allowed length";
const SNAPSHOT_STATES: &str =
    "true,first,first_in_data_collection,last_in_data_collection,last,false,incremental";
/// The value of `source.name` if the topic has no prefix.
const DEFAULT_NAME: &str = "postrider";
/// The name and type of each member that `flat_schemas` adds to a row.
const FLAT_FIELDS: [(&str, &str); 5] = [
    ("__deleted", "string"),
    ("__op", "string"),
    ("__table", "string"),
    ("__lsn", "int64"),
    ("__source_ts_ms", "int64"),
];

/// The JSON that precedes an event's key and its value in an envelope with schemas: the
/// Kafka Connect schema, and the start of the `payload` member.
#[derive(Default)]
pub(crate) struct SchemaPrefixes {
    pub(crate) key: String,
    pub(crate) value: String,
}

/// The parts of Debezium's envelope that are the same in all events of a table.
#[derive(Default)]
pub(crate) struct Layout {
    pub(crate) heads: SchemaPrefixes,
    /// The start of the `source` object, without its closing brace.
    pub(crate) source: String,
    /// The table's name without its schema, as a JSON string.
    pub(crate) table: String,
    /// The schema of a flat row, and its columns that have no placeholder for an unchanged value.
    flat: Option<(Value, Vec<Value>)>,
}

/// A column, as a schema describes it.
pub(crate) struct SchemaField<'a> {
    pub(crate) name: String,
    pub(crate) kind: &'a ColumnType,
    pub(crate) is_required: bool,
    /// The JSON of its default in the key's schema.
    pub(crate) default: Option<String>,
}

impl Layout {
    /// Builds the layout from the columns that are sent, and those of the key.
    pub(crate) fn new(
        envelope: Envelope,
        [database, schema, table]: [&str; 3],
        topic: &str,
        columns: &[SchemaField<'_>],
        key: &[SchemaField<'_>],
    ) -> Self {
        // Debezium's topic is `<name>.<schema>.<table>`, so the prefix gives `source.name`.
        let suffix = format!(".{schema}.{table}");
        let name = topic.strip_suffix(&suffix).or(topic.strip_suffix(&to_topic_part(&suffix)));
        let name = name.unwrap_or(DEFAULT_NAME);
        let [name, database, schema, table] = [name, database, schema, table].map(Value::from);
        let source = format!(
            r#"{{"version":"postrider-{}","connector":"postgresql","name":{name},"db":{database},"#,
            env!("CARGO_PKG_VERSION")
        ) + &format!(r#""schema":{schema},"table":{table}"#);
        let describe = |suffix: &str, fields: Vec<Value>| {
            let name = format!("{topic}.{suffix}");
            json!({"type": "struct", "fields": fields, "name": name})
        };
        let key = key.iter().map(|one| {
            let mut schema = one.kind.describe_for_debezium();
            if let Some(default) = &one.default {
                schema["default"] = default.as_str().into();
            }
            describe_field(&one.name, schema, !one.is_required)
        });
        let is_flat = envelope == Envelope::FlatSchemas;
        // The flat row of a truncate has no key, so all its columns are optional.
        let row = columns.iter().map(|one| {
            describe_field(&one.name, one.kind.describe_for_debezium(), is_flat || !one.is_required)
        });
        let value = if is_flat {
            let added =
                FLAT_FIELDS.map(|(name, kind)| describe_field(name, json!({"type": kind}), true));
            describe("Value", row.chain(added).collect())
        } else {
            describe_envelope(topic, &describe("Value", row.collect()))
        };
        let bare = columns.iter().filter(|one| one.kind.find_debezium_placeholder().is_none());
        Self {
            flat: is_flat.then(|| (value.clone(), bare.map(|one| json!(one.name)).collect())),
            heads: SchemaPrefixes::new(describe("Key", key.collect()), value),
            source,
            table: table.to_string(),
        }
    }

    /// Returns the prefix for a flat row that lacks some of its `unchanged` columns. Its schema
    /// must lack them too, or Kafka Connect would read them as null.
    pub(super) fn format_partial_head(&self, unchanged: &[u8]) -> Option<String> {
        let (schema, bare) = self.flat.as_ref().filter(|_| !unchanged.is_empty())?;
        let list = format!("[{}]", String::from_utf8_lossy(unchanged));
        let mut missing: Vec<Value> = serde_json::from_str(&list).ok()?;
        missing.retain(|name| bare.contains(name));
        let mut schema = (!missing.is_empty()).then(|| schema.clone())?;
        schema["fields"].as_array_mut()?.retain(|one| !missing.contains(&one["field"]));
        Some(format_head(schema))
    }
}

fn format_head(mut schema: Value) -> String {
    schema["optional"] = false.into();
    format!(r#"{{"schema":{},"payload":"#, format_schema(&schema))
}

impl SchemaPrefixes {
    fn new(key: Value, value: Value) -> Self {
        Self { key: format_head(key), value: format_head(value) }
    }

    /// Returns the schema prefixes for the begin and end events on `transaction_topic`.
    pub(crate) fn for_transactions() -> Self {
        let count = describe_struct(&[("data_collection", "string"), ("event_count", "int64")]);
        let mut value = describe_struct(&[
            ("status", "string"),
            ("id", "string"),
            ("event_count", "int64?"),
            ("data_collections", "array?"),
            ("ts_ms", "int64"),
        ]);
        value["fields"][3]["items"] = set_block_name(count, "event.collection");
        let key = describe_struct(&[("id", "string")]);
        Self::new(
            set_schema_name(key, "connector.common.TransactionMetadataKey"),
            set_schema_name(value, "connector.common.TransactionMetadataValue"),
        )
    }
}

fn set_block_name(mut schema: Value, name: &str) -> Value {
    (schema["name"], schema["version"], schema["optional"]) = (name.into(), 1.into(), true.into());
    schema
}

fn describe_envelope(topic: &str, row: &Value) -> Value {
    let mut source = describe_struct(&[
        ("version", "string"),
        ("connector", "string"),
        ("name", "string"),
        ("ts_ms", "int64"),
        ("snapshot", "string?"),
        ("db", "string"),
        ("sequence", "string?"),
        ("ts_us", "int64?"),
        ("ts_ns", "int64?"),
        ("schema", "string"),
        ("table", "string"),
        ("txId", "int64?"),
        ("lsn", "int64?"),
        ("xmin", "int64?"),
        ("origin", "string?"),
        ("origin_lsn", "int64?"),
    ]);
    source["fields"][4] = describe_field("snapshot", describe_enum(SNAPSHOT_STATES), true);
    source["fields"][4]["default"] = r#""false""#.into();
    let orders = [("id", "string"), ("total_order", "int64"), ("data_collection_order", "int64")];
    let time = |name| describe_field(name, json!({"type": "int64"}), true);
    let fields = [
        describe_field("before", row.clone(), true),
        describe_field("after", row.clone(), true),
        describe_field("source", set_schema_name(source, "connector.postgresql.Source"), false),
        describe_field(
            "transaction",
            set_block_name(describe_struct(&orders), "event.block"),
            true,
        ),
        describe_field("op", json!({"type": "string"}), false),
        time("ts_ms"),
        time("ts_us"),
        time("ts_ns"),
    ];
    json!({"type": "struct", "fields": fields, "name": format!("{topic}.Envelope"), "version": 2})
}

/// Writes a schema. A `default` is given as JSON text, which keeps Java's form of a float.
fn format_schema(schema: &Value) -> String {
    match schema {
        Value::Object(members) => {
            let format = |name: &str| match members.get(name)? {
                Value::String(json) if name == "default" => Some(format!("\"{name}\":{json}")),
                member => Some(format!("\"{name}\":{}", format_schema(member))),
            };
            format!("{{{}}}", Vec::from_iter(MEMBERS.split(' ').filter_map(format)).join(","))
        }
        Value::Array(items) => {
            format!("[{}]", Vec::from_iter(items.iter().map(format_schema)).join(","))
        }
        other => other.to_string(),
    }
}
