//! The differences from Debezium that are known.
//!
//! Invariant: an entry says what one side sends wherever it can, so that it hides no other fault.

use serde_json::{Value, json};

use super::fields::Field;

type Excuse = fn(&Field) -> bool;

/// The first cell of the guide's row, and its fields. The first entry that matches counts.
pub(super) const DIFFERENCES: &[(&str, Excuse)] = &[
    ("`source.version`", |field| field.is_in("source", "version")),
    ("`source.lsn`, `__lsn`", |field| {
        field.is_in("source", "lsn") || field.is_in("payload", "__lsn")
    }),
    ("`source.sequence`", |field| field.is_in("source", "sequence")),
    ("`source.snapshot`", |field| field.is_in("source", "snapshot") && field.op == "r"),
    ("time and `txId` of a snapshot's row", |field| {
        let is_time = field.is_in("source", "ts_ms ts_us ts_ns txId");
        field.op == "r" && (is_time || field.is_in("payload", "__source_ts_ms"))
    }),
    ("`ts_ms`, `ts_us`, `ts_ns` outside `source`", |field| {
        field.is_in("payload", "ts_ms ts_us ts_ns")
    }),
    ("a transaction's `id`", |field| {
        let is_id = field.part == "key" || field.is_in("payload", "id");
        field.is_in("transaction", "id") || field.topic == "shop.transaction" && is_id
    }),
    ("key of a truncate, or of a table without a key", |field| {
        field.part == "key" && field.theirs == Some(json!(""))
    }),
    ("tombstone in a table without a key", |field| {
        field.topic.contains("unkeyed") && field.op == "tombstone" && field.ours.is_none()
    }),
    ("a primary key beside `REPLICA IDENTITY USING INDEX`", |field| {
        let is_code = |key: &Value| key.as_str().is_some_and(|key| key.contains(r#"{"code":"#));
        field.topic.ends_with("by_index")
            && (field.part == "schema" || field.ours.as_ref().is_some_and(is_code))
    }),
    ("a unique index with `INCLUDE`", |field| {
        let has_one = |key: &Value| key.as_str().is_some_and(|key| key.contains(r#"{"code":"a"}"#));
        field.topic.ends_with("included") && field.ours.as_ref().is_some_and(has_one)
    }),
    ("schema of a column", |field| {
        let strip = |schema: &Option<Value>| {
            let mut members = schema.as_ref()?.as_object()?.clone();
            members.retain(|name, _| name != "optional" && name != "default");
            Some(members)
        };
        field.topic.contains("required")
            && field.part == "schema"
            && strip(&field.ours) == strip(&field.theirs)
    }),
    ("NULL in a column with a default", |field| {
        field.topic.ends_with("required") && field.name == "t" && field.ours == Some(Value::Null)
    }),
    ("old row without `REPLICA IDENTITY FULL`", |field| {
        let is_unknown = field.ours == (!field.is_flat).then_some(Value::Null);
        let is_filled = [json!(0), json!(""), json!("x"), Value::Null].map(Some);
        field.op == "d" && is_unknown && is_filled.contains(&field.theirs)
    }),
    ("a stored generated column", |field| field.name == "twice"),
    ("a truncate in the flat envelope", |field| {
        field.is_flat && field.op == "t" && field.theirs.is_none()
    }),
    ("an unchanged large value in the flat envelope", |field| {
        let is_left_out = field.ours.is_none() || field.name == "__unchanged";
        field.is_flat && field.topic.ends_with("large") && field.op == "u" && is_left_out
    }),
    ("an unchanged large `bytea` in a base64 mode", |field| {
        let is_placeholder = field.ours == Some(json!("__debezium_unavailable_value"));
        field.topic.ends_with("large") && field.name == "b" && is_placeholder && field.is_null()
    }),
    ("composites, multiranges, `box`, other unknown types", |field| {
        field.theirs.is_none() && field.has_type("pair int4multirange box tsquery pg_lsn regclass")
    }),
    (
        "an array of a domain, or of `money`, `interval`, `varbit`, `point`, `xml`, `name`",
        |field| {
            let types = "price cheap fee moment code flags money interval varbit point xml name";
            field.theirs.is_none() && field.is_array() && field.has_type(types)
        },
    ),
    ("an array of `bit`, `tsvector` or vectors", |field| {
        let is_lost = field.is_null() || field.theirs.is_none() || field.part == "schema";
        field.is_array() && field.has_type("bit tsvector vector halfvec") && is_lost
    }),
    ("an array of an enum or of `ltree`", |field| {
        field.is_array()
            && field.has_type("mood ltree")
            && (field.is_null() || field.part == "schema")
    }),
    ("an array of several dimensions", |field| field.ours == Some(json!([1, 2, 3, 4]))),
    ("`NaN` or `Infinity` in an array of `numeric`", |field| {
        let is_special = field.name.ends_with("NaN") || field.name.ends_with("Infinity");
        field.is_array() && field.has_type("numeric") && is_special && field.is_null()
    }),
    ("an array of `time` or `timetz`", |field| {
        let digits = field.name.rsplit_once('.').map_or(0, |(_, fraction)| fraction.len());
        let is_cut = digits > 3 || field.name.ends_with("24:00");
        field.is_array_value()
            && (field.has_type("time") && is_cut || field.has_type("timetz") && digits > 0)
    }),
    ("an array of timestamps before 1582", |field| {
        let is_early = ["1500-", " BC", "-infinity"].iter().any(|text| field.name.contains(text));
        field.is_array_value() && field.has_type("timestamp timestamptz") && is_early
    }),
    ("a `date` before Christ, or `infinity`", |field| {
        let is_extreme = field.name.ends_with(" BC") || field.name.ends_with("infinity");
        field.has_type("date") && is_extreme && field.part != "schema"
    }),
    ("`numeric` with a negative scale", |field| field.name.starts_with("numeric(5,-2)")),
    ("a very long `interval`", |field| {
        field.name.starts_with("interval = 1000 years")
            && field.ours == Some(json!(31_557_600_000_000_001_i64))
    }),
    ("`name`", |field| field.name == "name = n" && field.op != "r" && field.is_null()),
    ("order of an `hstore`'s keys in its string", |field| {
        let parse = |text: &Option<Value>| {
            let text = text.as_ref()?;
            serde_json::from_str::<Value>(text.get(0).unwrap_or(text).as_str()?).ok()
        };
        field.has_type("hstore")
            && parse(&field.ours).is_some_and(|ours| Some(ours) == parse(&field.theirs))
    }),
];

impl Field {
    fn is_in(&self, part: &str, names: &str) -> bool {
        self.part == part && names.split(' ').any(|name| name == self.name)
    }

    /// Returns whether this is a sample of one of the types, or an array of it.
    fn has_type(&self, types: &str) -> bool {
        let own = self.name.split([' ', '(', '[']).next();
        self.name.contains(" = ") && types.split(' ').any(|name| Some(name) == own)
    }

    fn is_array(&self) -> bool {
        self.topic.ends_with("arrays")
    }

    fn is_array_value(&self) -> bool {
        self.is_array() && self.part != "schema"
    }

    /// Returns whether Debezium sends null.
    fn is_null(&self) -> bool {
        self.theirs == Some(Value::Null)
    }
}
