//! Converts JSON to Avro's binary encoding. `apache-avro` parses the schema, but does not convert:
//! its conversion drops unknown fields, and takes decimals through floats.
//!
//! Invariant: nothing of a payload is dropped. Only a float, or a time that is finer than its
//! field, is rounded. An event never becomes a record only because its fields fit that record.

use std::error::Error as StdError;

use apache_avro::Schema;
use apache_avro::schema::{DecimalSchema, InnerDecimalSchema, Names, RecordSchema, UuidSchema};
use serde_json::value::RawValue;

use super::connect::to_avro_name;
use super::values::{
    is_exact_double, parse_bytes, parse_float, parse_integer, parse_members, parse_text,
    write_bytes, write_count, write_decimal, write_long,
};

/// How deeply schemas may nest within a payload. It keeps a recursive schema within the stack.
const MAX_DEPTH: u32 = 128;
const DEFAULT: &str = "postrider.default";

pub(super) struct Avro {
    root: Schema,
    names: Names,
    /// Whether the JSON is Kafka Connect's: decimals are in base64, and a field may have a name
    /// that Avro forbids.
    pub(super) is_connect: bool,
}

/// Why a value does not fit, and the fields that lead to it, innermost first.
struct Mismatch {
    why: &'static str,
    path: Vec<String>,
}

impl From<&'static str> for Mismatch {
    fn from(why: &'static str) -> Self {
        Self { why, path: Vec::new() }
    }
}

impl Mismatch {
    fn within(mut self, field: &str) -> Self {
        self.path.push(field.chars().take(64).collect());
        self
    }
}

type Written = Result<(), Mismatch>;

fn has_name(schema: &Schema, wanted: &str) -> bool {
    schema.name().is_some_and(|name| name.name() == wanted || name.fullname(None) == wanted)
}

/// Renames each field's default to `DEFAULT`. Registries hold schemas with invalid defaults, which
/// `apache-avro` would refuse as a whole, although they matter only where a field is missing.
fn hide_defaults(schema: &mut serde_json::Value) {
    if let Some(members) = schema.as_object_mut() {
        let default = members.remove("default");
        members.values_mut().for_each(hide_defaults);
        members.extend(default.map(|value| (DEFAULT.to_owned(), value)));
    }
    schema.as_array_mut().into_iter().flatten().for_each(hide_defaults);
}

/// Adds the named schemas within `schema` to `names`.
fn collect_names(schema: &Schema, names: &mut Names) {
    match schema {
        Schema::Ref { .. } => return,
        Schema::Array(array) => collect_names(&array.items, names),
        Schema::Map(map) => collect_names(&map.types, names),
        Schema::Union(union) => union.variants().iter().for_each(|it| collect_names(it, names)),
        Schema::Record(record) => {
            record.fields.iter().for_each(|it| collect_names(&it.schema, names))
        }
        _ => {}
    }
    names.extend(schema.name().map(|name| (name.clone(), schema.clone())));
}

/// Where a value stands.
#[derive(Clone, Copy, Default)]
struct Place<'a> {
    /// The name of the event's record, which chooses among the records of a union.
    record: &'a str,
    /// Whether the value is a part of that record. A union then holds data, and not the event.
    is_in_record: bool,
    depth: u32,
    /// Whether the value is a field's default, in which each character stands for one byte.
    is_default: bool,
}

impl Avro {
    pub(super) fn parse(
        text: &str,
        references: &[(String, String)],
    ) -> Result<Self, Box<dyn StdError>> {
        let prepare = |text: &str| {
            serde_json::from_str(text).map(|mut schema| {
                hide_defaults(&mut schema);
                schema.to_string()
            })
        };
        let texts = references.iter().map(|(_, text)| prepare(text));
        let (root, others) =
            Schema::parse_str_with_list(&prepare(text)?, texts.collect::<Result<Vec<_>, _>>()?)?;
        let mut names = Names::new();
        others.iter().chain([&root]).for_each(|schema| collect_names(schema, &mut names));
        Ok(Self { root, names, is_connect: false })
    }

    fn is_record(&self, schema: &Schema) -> bool {
        let defined = schema.name().and_then(|name| self.names.get(name));
        matches!(defined, Some(Schema::Record(_)))
    }

    /// Returns whether exactly one record has this name. Two namespaces may share a short name.
    pub(super) fn has_record(&self, wanted: &str) -> bool {
        self.names.values().filter(|it| has_name(it, wanted) && self.is_record(it)).count() == 1
    }

    /// Returns the full names of all records, sorted.
    pub(super) fn list_records(&self) -> Vec<String> {
        let records = self.names.iter().filter(|(_, schema)| self.is_record(schema));
        let mut names = Vec::from_iter(records.map(|(name, _)| name.fullname(None)));
        names.sort();
        names
    }

    /// Appends a JSON payload as Avro. If the schema is a union of records, `record` chooses one.
    pub(super) fn write_payload(
        &self,
        payload: &[u8],
        record: &str,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let json = std::str::from_utf8(payload).map_err(|_| "the payload is not JSON")?.trim();
        let record = if self.has_record(record) { record } else { "" };
        let mut schema = &self.root;
        // Two events may have the same fields, so the first record that fits could be wrong.
        if let Schema::Union(union) = schema
            && union.variants().iter().filter_map(Schema::name).count() > 1
        {
            let index = union.variants().iter().position(|branch| has_name(branch, record));
            let index = index.ok_or("the event's type names no record of the union")?;
            write_count(out, index);
            schema = &union.variants()[index];
        }
        self.write(schema, json, Place { record, ..Place::default() }, out).map_err(
            |Mismatch { why, mut path }| {
                path.reverse();
                if path.is_empty() {
                    format!("the payload {why}")
                } else {
                    format!("field {} {why}", path.join("."))
                }
            },
        )
    }

    fn write(
        &self,
        schema: &Schema,
        json: &str,
        mut place: Place<'_>,
        out: &mut Vec<u8>,
    ) -> Written {
        place.depth += 1;
        match schema {
            _ if place.depth > MAX_DEPTH => return Err("is nested too deeply".into()),
            Schema::Ref { name } => {
                self.write(self.names.get(name).ok_or("has an unknown type")?, json, place, out)?;
            }
            Schema::Record(record) => {
                place.is_in_record |= has_name(schema, place.record);
                self.write_record(record, json, place, out)?;
            }
            Schema::Union(union) => self.write_union(union.variants(), json, place, out)?,
            Schema::Array(array) => {
                let items: Vec<&RawValue> =
                    serde_json::from_str(json).or(Err("must be an array"))?;
                write_count(out, items.len());
                for (index, item) in items.iter().enumerate() {
                    let written = self.write(&array.items, item.get(), place, out);
                    written.map_err(|mismatch| mismatch.within(&index.to_string()))?;
                }
                out.extend(items.first().map(|_| 0));
            }
            Schema::Map(map) => {
                let members = parse_members(json)?;
                write_count(out, members.len());
                for (name, value) in &members {
                    write_bytes(out, name.as_bytes());
                    self.write(&map.types, value, place, out).map_err(|it| it.within("*"))?;
                }
                out.extend(members.first().map(|_| 0));
            }
            _ => self.write_scalar(schema, json, place, out)?,
        }
        Ok(())
    }

    fn write_scalar(
        &self,
        schema: &Schema,
        json: &str,
        place: Place<'_>,
        out: &mut Vec<u8>,
    ) -> Written {
        let read_bytes = || {
            if !place.is_default {
                return parse_bytes(json);
            }
            parse_text(json)?
                .chars()
                .map(|c| u8::try_from(c).or(Err("has a bad default")))
                .collect()
        };
        match schema {
            Schema::Null if json == "null" => {}
            Schema::Null => return Err("must be null".into()),
            Schema::Boolean => out.push(json.parse::<bool>().or(Err("must be a boolean"))?.into()),
            Schema::Float => out.extend(parse_float::<f32>(json)?.to_le_bytes()),
            Schema::Double => out.extend(parse_float::<f64>(json)?.to_le_bytes()),
            Schema::String => write_bytes(out, parse_text(json)?.as_bytes()),
            Schema::Uuid(form) => {
                let text = parse_text(json)?;
                let id: apache_avro::Uuid = text.parse().or(Err("must be a UUID"))?;
                match form {
                    // Not every reader knows the other forms, such as the one without hyphens.
                    UuidSchema::String if text.len() == 36 => write_bytes(out, text.as_bytes()),
                    UuidSchema::String => write_bytes(out, id.to_string().as_bytes()),
                    UuidSchema::Bytes => write_bytes(out, id.as_bytes()),
                    UuidSchema::Fixed(_) => out.extend(id.as_bytes()),
                }
            }
            Schema::Enum(choices) => {
                let text = parse_text(json)?;
                let index = choices.symbols.iter().position(|symbol| *symbol == text);
                write_count(out, index.ok_or("must be one of the enum's symbols")?);
            }
            Schema::Decimal(decimal) if !self.is_connect && !place.is_default => {
                write_decimal(decimal, json, out)?
            }
            Schema::Fixed(fixed)
            | Schema::Duration(fixed)
            | Schema::Decimal(DecimalSchema { inner: InnerDecimalSchema::Fixed(fixed), .. }) => {
                let bytes = Some(read_bytes()?).filter(|bytes| bytes.len() == fixed.size);
                out.extend(bytes.ok_or("does not have the fixed size")?);
            }
            Schema::Bytes | Schema::Decimal(_) => write_bytes(out, &read_bytes()?),
            Schema::BigDecimal => return Err("is a big-decimal, which is not supported".into()),
            _ => {
                let is_short = matches!(schema, Schema::Int | Schema::Date | Schema::TimeMillis);
                let number = parse_integer(schema, json);
                let number = number.filter(|it| !is_short || i32::try_from(*it).is_ok());
                write_long(
                    out,
                    number.ok_or(match schema {
                        Schema::Int | Schema::Long => "must be a whole number in range",
                        Schema::TimestampMillis
                        | Schema::TimestampMicros
                        | Schema::TimestampNanos => {
                            "must be a whole number, or a time with an offset: 2030-01-02T15:04:05Z"
                        }
                        _ => "must be a whole number, or as in ISO 8601 without an offset",
                    })?,
                );
            }
        }
        Ok(())
    }

    fn write_union(
        &self,
        branches: &[Schema],
        json: &str,
        mut place: Place<'_>,
        out: &mut Vec<u8>,
    ) -> Written {
        let is_open =
            |(_, branch): &(_, &Schema)| matches!(branch, Schema::Null) == (json == "null");
        let mut open = branches.iter().enumerate().filter(is_open);
        let (index, json) = match (open.next(), open.next()) {
            (None, _) => return Err("must not be null".into()),
            (Some((index, _)), other) if other.is_none() || place.is_default => (index, json),
            _ => {
                // Choosing converts the value once for each branch, so such unions must nest less.
                place.depth += MAX_DEPTH / 10;
                self.choose_branch(branches, json, place)?
            }
        };
        write_count(out, index);
        self.write(&branches[index], json, place, out)
    }

    /// Returns whether only the event's type may choose among these branches. If the type names
    /// no record at all, any union of records could be the one that holds the event.
    fn is_chosen_by_type(&self, branches: &[Schema], json: &str, place: Place<'_>) -> bool {
        let records = || branches.iter().filter(|branch| self.is_record(branch));
        !place.is_in_record
            && json.starts_with('{')
            && records().count() > 1
            && (records().any(|it| has_name(it, place.record)) || !self.has_record(place.record))
    }

    /// Returns the index of the branch that a value means, and the value without its wrapper. If
    /// several branches fit, only the event's own record or JSON's own type is certain.
    fn choose_branch<'a>(
        &self,
        branches: &[Schema],
        json: &'a str,
        place: Place<'_>,
    ) -> Result<(usize, &'a str), Mismatch> {
        let mut fitting = Vec::new();
        let is_by_type = self.is_chosen_by_type(branches, json, place);
        let mut furthest = Mismatch::from(match is_by_type {
            true => "is not the record that the event's type names",
            false => "fits no branch of the union",
        });
        let is_open = |(_, branch): &(_, &Schema)| !is_by_type || has_name(branch, place.record);
        for (index, branch) in branches.iter().enumerate().filter(is_open) {
            match self.write(branch, json, place, &mut Vec::new()) {
                Ok(()) => fitting.push((index, branch)),
                Err(mismatch) if mismatch.path.len() > furthest.path.len() => furthest = mismatch,
                Err(_) => {}
            }
        }
        if fitting.is_empty() {
            let members = parse_members(json).unwrap_or_default();
            let [(name, inner)] = members.as_slice() else { return Err(furthest) };
            let index = branches.iter().position(|branch| has_name(branch, name));
            return Ok((index.ok_or(furthest)?, inner));
        }
        let rank = |branch: &Schema| match branch {
            Schema::String | Schema::Int => Some(0),
            Schema::Long => Some(1),
            Schema::Double => Some(if is_exact_double(json) { 2 } else { 4 }),
            Schema::Decimal(_) if !json.starts_with('"') => Some(3),
            _ => (fitting.len() == 1 || has_name(branch, place.record)).then_some(0),
        };
        let best = fitting.iter().filter_map(|(index, it)| Some((rank(it)?, *index))).min();
        Ok((best.ok_or(r#"fits several branches; write a record as {"NAME": …}"#)?.1, json))
    }

    fn write_record(
        &self,
        record: &RecordSchema,
        json: &str,
        place: Place<'_>,
        out: &mut Vec<u8>,
    ) -> Written {
        let fields = &record.fields;
        let mut values = vec![None; fields.len()];
        let mut next = 0;
        for (name, value) in parse_members(json)? {
            // Members usually come in the order of the fields. In `lookup`, an alias can hide a
            // field of the same name.
            let listed = || record.lookup.get(&*name).copied();
            let is_named = |index: &usize| fields.get(*index).is_some_and(|it| it.name == name);
            let index = (Some(next).filter(is_named).or_else(|| listed().filter(is_named)))
                .or_else(|| (0..fields.len()).find(is_named))
                .or_else(listed)
                .or_else(|| {
                    record.lookup.get(&to_avro_name(&name)).copied().filter(|_| self.is_connect)
                })
                .ok_or_else(|| Mismatch::from("is not in the schema").within(&name))?;
            if values[index].replace(value).is_some() {
                return Err(Mismatch::from("occurs twice").within(&name));
            }
            next = index + 1;
        }
        for (field, value) in fields.iter().zip(values) {
            let mut write = |json: &str, place| self.write(&field.schema, json, place, out);
            let written = match (value, field.custom_attributes.get(DEFAULT)) {
                (Some(json), _) => write(json, place),
                (None, Some(json)) => write(&json.to_string(), Place { is_default: true, ..place }),
                (None, None) => write("null", place).map_err(|_| "is missing".into()),
            };
            written.map_err(|mismatch| mismatch.within(&field.name))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use apache_avro::reader::datum::GenericDatumReader;
    use apache_avro::types::Value;

    use super::*;

    const TWINS: &str =
        r#"[{"type":"record","name":"A","fields":[]},{"type":"record","name":"B","fields":[]}]"#;
    const MONEY: &str = r#"{"type":"bytes","logicalType":"decimal","precision":20,"scale":2}"#;

    /// Converts a record with one field `a`, and returns that field as Apache's reader sees it.
    fn convert(kind: &str, payload: &str) -> Result<Value, String> {
        let schema =
            format!(r#"{{"type":"record","name":"R","fields":[{{"name":"a","type":{kind}}}]}}"#);
        let avro = Avro::parse(&schema, &[]).unwrap();
        let mut out = Vec::new();
        avro.write_payload(payload.as_bytes(), "", &mut out)?;
        let mut rest = &out[..];
        let read = GenericDatumReader::builder(&avro.root).build().unwrap().read_value(&mut rest);
        assert!(rest.is_empty());
        let Ok(Value::Record(mut fields)) = read else { panic!("{read:?}") };
        Ok(fields.remove(0).1)
    }

    #[test]
    fn apaches_reader_gets_the_values_of_the_json() {
        let decimal =
            |number: i128| Value::Decimal(apache_avro::Decimal::new(number.to_be_bytes()).unwrap());
        let time = r#"{"type":"long","logicalType":"timestamp-millis"}"#;
        let exact = &*format!(r#"[{MONEY},"double"]"#);
        for (kind, json, expected) in [
            (r#""long""#, "-9223372036854775808", Value::Long(i64::MIN)),
            (r#""int""#, "3.0e2", Value::Int(300)),
            (r#""double""#, r#""-Infinity""#, Value::Double(f64::NEG_INFINITY)),
            (r#""string""#, r#""\u00e4\n""#, Value::String("ä\n".into())),
            (r#""bytes""#, r#""AP8=""#, Value::Bytes(vec![0, 255])),
            (MONEY, "123456789012345678.9", decimal(12_345_678_901_234_567_890)),
            (MONEY, r#""-1.29""#, decimal(-129)),
            (MONEY, "1.28", decimal(128)),
            (r#"["double","long"]"#, "3", Value::Union(1, Value::Long(3).into())),
            (exact, "1.50", Value::Union(1, Value::Double(1.5).into())),
            (
                exact,
                "1234567890123456.78",
                Value::Union(0, decimal(123_456_789_012_345_678).into()),
            ),
            (r#"["bytes","string"]"#, r#""test""#, Value::Union(1, Value::from("test").into())),
            (TWINS, r#"{"B":{}}"#, Value::Union(1, Value::Record(Vec::new()).into())),
            (r#""string","default":null"#, r#""a""#, Value::from("a")),
            (time, r#""9999-12-31T23:59:59Z""#, Value::TimestampMillis(253_402_300_799_000)),
            (MONEY, "0", decimal(0)),
            (time, r#""1970-01-01T01:00:01+01:00""#, Value::TimestampMillis(1_000)),
            (r#"{"type":"int","logicalType":"date"}"#, r#""1969-12-31""#, Value::Date(-1)),
            (
                r#"["null","int","long"]"#,
                "4294967296",
                Value::Union(2, Value::Long(1 << 32).into()),
            ),
            (r#"{"type":"array","items":"int"}"#, "[]", Value::Array(Vec::new())),
            (r#"{"type":"array","items":"int"}"#, "[ 1 ]", Value::Array(vec![Value::Int(1)])),
            (
                r#"{"type":"map","values":"int"}"#,
                r#"{"k":1}"#,
                Value::Map([("k".into(), Value::Int(1))].into()),
            ),
        ] {
            assert_eq!(convert(kind, &format!(r#"{{"a": {json} }}"#)), Ok(expected), "{json}");
        }
        assert_eq!(convert(r#""bytes","default":"ÿ""#, "{}"), Ok(Value::Bytes(vec![255])));
    }

    fn write(schema: &str, record: &str, payload: &str) -> Result<Vec<u8>, String> {
        let mut out = Vec::new();
        Avro::parse(schema, &[]).unwrap().write_payload(payload.as_bytes(), record, &mut out)?;
        Ok(out)
    }

    fn format_record(name: &str, fields: &[(&str, &str)]) -> String {
        let fields =
            fields.iter().map(|(name, kind)| format!(r#"{{"name":"{name}","type":{kind}}}"#));
        let fields = Vec::from_iter(fields).join(",");
        format!(r#"{{"type":"record","name":"{name}","fields":[{fields}]}}"#)
    }

    #[test]
    fn the_type_chooses_the_events_record_and_the_fields_choose_among_its_data() {
        let union = |first: &str, second: &str| {
            let second = format_record(second, &[("b", r#""int""#)]);
            format!("[{},{second}]", format_record(first, &[]))
        };
        let fields = [("event", &*union("Paid", "Cancelled")), ("by", &*union("Cash", "Card"))];
        let schema = format_record("Envelope", &fields);
        let payload = r#"{"event":{},"by":{"b":1}}"#;
        for name in ["Paid", "Envelope"] {
            assert_eq!(write(&schema, name, payload), Ok(vec![0, 2, 2]), "{name}");
        }
        assert_eq!(write(&schema, "Cancelled", payload).unwrap_err(), "field event.b is missing");
        assert!(write(&schema, "Refunded", payload).unwrap_err().starts_with("field event is not"));
        let wrapped = r#"{"event":{"Paid":{}},"by":{"Cash":{}}}"#;
        assert_eq!(write(&schema, "Refunded", wrapped), Ok(vec![0, 0]));
    }

    #[test]
    fn a_short_name_that_two_namespaces_share_chooses_nothing() {
        let union = format!("[{},{}]", format_record("a.Made", &[]), format_record("b.Made", &[]));
        for (schema, payload) in
            [(format_record("R", &[("e", &union)]), r#"{"e":{}}"#), (union, "{}")]
        {
            assert!(write(&schema, "Made", payload).is_err(), "{schema}");
            assert_eq!(write(&schema, "b.Made", payload), Ok(vec![2]));
        }
    }

    #[test]
    fn a_name_wins_over_an_alias_and_a_uuid_keeps_its_case() {
        let fields = [("new", r#""int","default":0,"aliases":["old","older"]"#)];
        let schema =
            format_record("R", &[("id", r#""int""#), ("old", r#""int","default":0"#), fields[0]]);
        assert_eq!(write(&schema, "", r#"{"old":3,"id":1}"#), Ok(vec![2, 6, 0]));
        assert_eq!(write(&schema, "", r#"{"older":3,"id":1}"#), Ok(vec![2, 0, 6]));
        let id = "0192F0C1-7D1E-7B8A-9C55-0D6F3E2A9B41";
        let written = write(r#"{"type":"string","logicalType":"uuid"}"#, "", &format!("{id:?}"));
        assert_eq!(&written.unwrap()[1..], id.as_bytes());
    }

    #[test]
    fn what_would_be_lost_is_refused_with_its_field() {
        let deep = r#"{"a":"#.repeat(5_000) + "null" + &"}".repeat(5_000);
        for (kind, payload, expected) in [
            (r#""int""#, r#"{"a":2147483648}"#, "field a must be a whole"),
            (r#""int""#, r#"{"a":1.5}"#, "field a must be a whole"),
            (r#""float""#, r#"{"a":1e99}"#, "field a must be a number"),
            (MONEY, r#"{"a":1.001}"#, "field a must be a number within"),
            (TWINS, r#"{"a":{}}"#, "field a is not the record that the event's type names"),
            (r#""int""#, "{}", "field a is missing"),
            (r#""int""#, r#"{"a":1} {}"#, "the payload must be"),
            (r#"["null","R"]"#, r#"{"a":{"b":1}}"#, "field a.b is not in the schema"),
            (r#"["null","R"]"#, &deep, "nested too deeply"),
        ] {
            let error = convert(kind, payload).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
