//! Builds the parts of Debezium's envelope that all events of a table share.
//!
//! Invariant: a schema's members have the order of Kafka Connect's converter. A key then has the
//! same bytes as Debezium's key, and goes to the same partition.

use serde_json::{Value, json};

use crate::table::names::to_topic_part;
use crate::values::{ColumnType, describe_enum, describe_field, describe_struct, set_schema_name};

/// The members of a schema and of its parameters, in the order of Kafka Connect's JSON converter.
const MEMBERS: &str = "type fields items keys values optional name version doc parameters default \
    field scale connect.decimal.precision allowed length";
const SNAPSHOT_STATES: &str =
    "true,first,first_in_data_collection,last_in_data_collection,last,false,incremental";
/// The value of `source.name` if the topic has no prefix.
const DEFAULT_NAME: &str = "postrider";

/// The JSON that precedes an event's key and its value with `envelope = "debezium_schemas"`: the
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
}

impl Layout {
    /// Builds the layout. `columns` has the name and type of each column that is sent, and whether
    /// it is never null. `key` has the same three facts for each column of the key.
    pub(crate) fn new(
        [database, schema, table]: [&str; 3],
        topic: &str,
        columns: &[(&str, &ColumnType, bool)],
        key: &[(&str, &ColumnType, bool)],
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
        let describe = |suffix: &str, chosen: &[(&str, &ColumnType, bool)]| {
            let fields = chosen.iter().map(|(name, kind, is_required)| {
                describe_field(name, kind.describe_for_debezium(), !is_required)
            });
            let fields = Value::from_iter(fields);
            let name = format!("{topic}.{suffix}");
            json!({"type": "struct", "fields": fields, "name": name})
        };
        let value = describe_envelope(topic, &describe("Value", columns));
        Self {
            heads: SchemaPrefixes::new(describe("Key", key), value),
            source,
            table: table.to_string(),
        }
    }
}

impl SchemaPrefixes {
    fn new(key: Value, value: Value) -> Self {
        let format_head = |mut schema: Value| {
            schema["optional"] = false.into();
            format!(r#"{{"schema":{},"payload":"#, format_schema(&schema))
        };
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
    source["fields"][4]["default"] = "false".into();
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

fn format_schema(schema: &Value) -> String {
    match schema {
        Value::Object(members) => {
            let format = |name| Some(format!("\"{name}\":{}", format_schema(members.get(name)?)));
            format!("{{{}}}", Vec::from_iter(MEMBERS.split(' ').filter_map(format)).join(","))
        }
        Value::Array(items) => {
            format!("[{}]", Vec::from_iter(items.iter().map(format_schema)).join(","))
        }
        other => other.to_string(),
    }
}
