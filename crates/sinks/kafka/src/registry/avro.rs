//! Converts JSON to Avro's binary encoding. `apache-avro` parses the schema, but does not convert:
//! its conversion drops unknown fields, and takes decimals through floats.
//!
//! Invariant: nothing of a payload is dropped. Only a float, or a time that is finer than its
//! field, is rounded.

use std::borrow::Cow;
use std::error::Error as StdError;
use std::fmt;

use apache_avro::Schema;
use apache_avro::schema::{DecimalSchema, InnerDecimalSchema, Names, RecordSchema, UuidSchema};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::{MapAccess, Visitor};
use serde_json::value::RawValue;

use super::connect::to_avro_name;

/// How deeply schemas may nest within a payload. It keeps a recursive schema within the stack.
const MAX_DEPTH: u32 = 128;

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

/// A JSON string, which is borrowed unless it has escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

struct MembersVisitor;

impl<'a> Visitor<'a> for MembersVisitor {
    type Value = Vec<(Cow<'a, str>, &'a str)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut members = Vec::with_capacity(16);
        while let Some((Text(name), value)) = map.next_entry::<Text<'a>, &'a RawValue>()? {
            members.push((name, value.get()));
        }
        Ok(members)
    }
}

/// Returns the name and the JSON of each member of an object.
fn parse_members(json: &str) -> Result<Vec<(Cow<'_, str>, &str)>, &'static str> {
    let mut parser = serde_json::Deserializer::from_str(json);
    let members = serde::Deserializer::deserialize_map(&mut parser, MembersVisitor);
    members.ok().filter(|_| parser.end().is_ok()).ok_or("must be a JSON object")
}

fn parse_text(json: &str) -> Result<Cow<'_, str>, &'static str> {
    serde_json::from_str(json).map(|Text(text)| text).map_err(|_| "must be a string")
}

fn parse_bytes(json: &str) -> Result<Vec<u8>, &'static str> {
    STANDARD.decode(&*parse_text(json)?).map_err(|_| "must be in base64")
}

/// Parses a decimal number exactly, and returns it in units of its last `scale` digits.
fn parse_scaled(text: &str, scale: usize) -> Option<i128> {
    let (digits, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let fraction = fraction.trim_end_matches('0');
    let number: i128 = [whole, fraction].concat().parse().ok()?;
    let shift = i64::from(exponent.parse::<i16>().ok()?) + i64::from(u16::try_from(scale).ok()?)
        - i64::try_from(fraction.len()).ok()?;
    let factor = 10_i128.checked_pow(shift.unsigned_abs().try_into().ok()?)?;
    if shift >= 0 {
        number.checked_mul(factor)
    } else {
        (number % factor == 0).then(|| number / factor)
    }
}

/// Parses a whole number. Dates and times may also be written as in ISO 8601.
fn parse_integer(schema: &Schema, json: &str) -> Option<i64> {
    use jiff::civil::{Date, DateTime, Time, date};
    if !json.starts_with('"') {
        return json.parse().ok().or_else(|| parse_scaled(json, 0)?.try_into().ok());
    }
    let text = parse_text(json).ok()?;
    let epoch = date(1970, 1, 1);
    let time = || Some(text.parse::<Time>().ok()?.duration_since(Time::MIN));
    let instant = || Some(text.parse::<jiff::Timestamp>().ok()?.as_duration());
    let local = || Some(text.parse::<DateTime>().ok()?.duration_since(epoch.into()));
    let (since, unit_ns) = match schema {
        Schema::Date => (text.parse::<Date>().ok()?.duration_since(epoch), 86_400_000_000_000),
        Schema::TimeMillis => (time()?, 1_000_000),
        Schema::TimeMicros => (time()?, 1_000),
        Schema::TimestampMillis => (instant()?, 1_000_000),
        Schema::TimestampMicros => (instant()?, 1_000),
        Schema::TimestampNanos => (instant()?, 1),
        Schema::LocalTimestampMillis => (local()?, 1_000_000),
        Schema::LocalTimestampMicros => (local()?, 1_000),
        Schema::LocalTimestampNanos => (local()?, 1),
        _ => return None,
    };
    since.as_nanos().div_euclid(unit_ns).try_into().ok()
}

/// Parses a number, or one of the strings that stand for the floats that JSON lacks.
fn parse_float<F: std::str::FromStr + Into<f64> + Copy>(json: &str) -> Result<F, &'static str> {
    let is_word = [r#""NaN""#, r#""Infinity""#, r#""-Infinity""#].contains(&json);
    let number: Option<F> = if is_word { json.trim_matches('"') } else { json }.parse().ok();
    number.filter(|it| is_word || (*it).into().is_finite()).ok_or("must be a number in range")
}

/// Writes a number in Avro's zigzag encoding, seven bits to a byte.
pub(super) fn write_long(out: &mut Vec<u8>, number: i64) {
    let mut rest = ((number << 1) ^ (number >> 63)).cast_unsigned();
    while rest >= 0x80 {
        out.push(rest.to_le_bytes()[0] | 0x80);
        rest >>= 7;
    }
    out.push(rest.to_le_bytes()[0]);
}

fn write_count(out: &mut Vec<u8>, count: usize) {
    write_long(out, count.try_into().expect("a count in memory has at most 63 bits"));
}

fn write_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    write_count(out, bytes.len());
    out.extend_from_slice(bytes);
}

fn write_decimal(schema: &DecimalSchema, json: &str, out: &mut Vec<u8>) -> Written {
    let count_digits = |it: &i128| it.unsigned_abs().checked_ilog10().unwrap_or(0) as usize + 1;
    let number = parse_scaled(json.trim_matches('"'), schema.scale);
    let number = number.filter(|number| count_digits(number) <= schema.precision.get());
    let number = number.ok_or("must be a number within the decimal's precision and scale")?;
    let unused_bytes = (number.leading_zeros().max(number.leading_ones()) as usize - 1) / 8;
    let bytes = &number.to_be_bytes()[unused_bytes..];
    match &schema.inner {
        InnerDecimalSchema::Bytes => write_bytes(out, bytes),
        InnerDecimalSchema::Fixed(fixed) => {
            let padding = fixed.size.checked_sub(bytes.len()).filter(|count| *count < 1_024);
            let sign = if number < 0 { 0xff } else { 0 };
            out.extend(std::iter::repeat_n(sign, padding.ok_or("does not fit the fixed size")?));
            out.extend_from_slice(bytes);
        }
    }
    Ok(())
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
struct Place {
    depth: u32,
    /// Whether the value is a field's default, in which each character stands for one byte.
    is_default: bool,
}

impl Avro {
    pub(super) fn parse(
        text: &str,
        references: &[(String, String)],
    ) -> Result<Self, Box<dyn StdError>> {
        let texts = references.iter().map(|(_, text)| text);
        let (root, others) = Schema::parse_str_with_list(text, texts)?;
        let mut names = Names::new();
        others.iter().chain([&root]).for_each(|schema| collect_names(schema, &mut names));
        Ok(Self { root, names, is_connect: false })
    }

    /// Appends a JSON payload as Avro. If the schema is a union of records, `record` chooses one.
    pub(super) fn write_payload(
        &self,
        payload: &[u8],
        record: &str,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let json = std::str::from_utf8(payload).map_err(|_| "the payload is not JSON")?.trim();
        let mut schema = &self.root;
        // Two events may have the same fields, so the first record that fits could be the wrong one.
        if let Schema::Union(union) = schema
            && union.variants().iter().filter_map(Schema::name).count() > 1
        {
            let index = union.variants().iter().map(Schema::name).position(|name| {
                name.is_some_and(|name| name.name() == record || name.fullname(None) == record)
            });
            let index = index.ok_or(format!("it has no record {record}; set registry_record"))?;
            write_count(out, index);
            schema = &union.variants()[index];
        }
        self.write(schema, json, Place::default(), out).map_err(|Mismatch { why, mut path }| {
            path.reverse();
            if path.is_empty() {
                format!("the payload {why}")
            } else {
                format!("field {} {why}", path.join("."))
            }
        })
    }

    fn write(&self, schema: &Schema, json: &str, mut place: Place, out: &mut Vec<u8>) -> Written {
        place.depth += 1;
        match schema {
            _ if place.depth > MAX_DEPTH => return Err("is nested too deeply".into()),
            Schema::Ref { name } => {
                self.write(self.names.get(name).ok_or("has an unknown type")?, json, place, out)?;
            }
            Schema::Record(record) => self.write_record(record, json, place, out)?,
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
        place: Place,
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
                let id: apache_avro::Uuid = parse_text(json)?.parse().or(Err("must be a UUID"))?;
                match form {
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
                        _ => "must be a whole number, or a date or time as in RFC 3339",
                    })?,
                );
            }
        }
        Ok(())
    }

    /// Writes the first branch that fits. If none does, reports the one that came furthest.
    fn write_union(
        &self,
        branches: &[Schema],
        json: &str,
        place: Place,
        out: &mut Vec<u8>,
    ) -> Written {
        let start = out.len();
        let mut best = Mismatch::from("must not be null");
        for (index, branch) in branches.iter().enumerate() {
            if matches!(branch, Schema::Null) != (json == "null") {
                continue;
            }
            write_count(out, index);
            let Err(mismatch) = self.write(branch, json, place, out) else { return Ok(()) };
            out.truncate(start);
            best = std::cmp::max_by_key(best, mismatch, |it| it.path.len());
        }
        Err(best)
    }

    fn write_record(
        &self,
        record: &RecordSchema,
        json: &str,
        place: Place,
        out: &mut Vec<u8>,
    ) -> Written {
        let fields = &record.fields;
        let mut values = vec![None; fields.len()];
        let mut next = 0;
        for (name, value) in parse_members(json)? {
            // Members usually come in the order of the fields.
            let index = (fields.get(next).filter(|field| field.name == name).map(|_| next))
                .or_else(|| record.lookup.get(&*name).copied())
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
            let written = match (value, &field.default) {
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
        let decimal = |number: i128| Value::Decimal(number.to_be_bytes().into());
        let time = r#"{"type":"long","logicalType":"timestamp-millis"}"#;
        for (kind, json, expected) in [
            (r#""long""#, "-9223372036854775808", Value::Long(i64::MIN)),
            (r#""int""#, "3.0e2", Value::Int(300)),
            (r#""double""#, r#""-Infinity""#, Value::Double(f64::NEG_INFINITY)),
            (r#""string""#, r#""\u00e4\n""#, Value::String("ä\n".into())),
            (r#""bytes""#, r#""AP8=""#, Value::Bytes(vec![0, 255])),
            (MONEY, "123456789012345678.9", decimal(12_345_678_901_234_567_890)),
            (MONEY, r#""-1.29""#, decimal(-129)),
            (MONEY, "1.28", decimal(128)),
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

    #[test]
    fn what_would_be_lost_is_refused_with_its_field() {
        let deep = r#"{"a":"#.repeat(5_000) + "null" + &"}".repeat(5_000);
        for (kind, payload, expected) in [
            (r#""int""#, r#"{"a":2147483648}"#, "field a must be a whole"),
            (r#""int""#, r#"{"a":1.5}"#, "field a must be a whole"),
            (r#""float""#, r#"{"a":1e99}"#, "field a must be a number"),
            (MONEY, r#"{"a":1.001}"#, "field a must be a number within"),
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
