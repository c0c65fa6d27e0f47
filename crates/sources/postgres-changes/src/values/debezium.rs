//! Writes the value and the schema of each type for Debezium's envelope.
//!
//! Invariant: a value always fits its column's schema. A value that the schema can't hold becomes
//! null.

use std::io::Write;

use serde_json::{Value, json};

use super::binary::{write_bits, write_geometry, write_point};
use super::decimals::{parse_money, write_float};
use super::kind::{ColumnType, Kind};
use super::scalars::{
    write_base64, write_boolean, write_hex_as_base64, write_number, write_string,
};
use super::scan::{Scanner, write_hstore, write_vector};
use super::schemas::{describe_documented, describe_enum, set_schema_name};
use super::temporal::write_time_in_utc;
use crate::values::modes::{BinaryHandling, HstoreHandling, IntervalHandling};

/// Debezium's placeholder for a large (TOAST) value that an update did not change.
const UNAVAILABLE: &str = "__debezium_unavailable_value";
/// The placeholder in an array of UUIDs: the version 3 UUID of [`UNAVAILABLE`].
const UNAVAILABLE_UUID: &str = "b68a35a7-17ad-35b3-af2a-ae46edb4545a";

impl ColumnType {
    /// Returns whether a string of bits is written as a boolean.
    fn is_one_bit(&self) -> bool {
        self.modifier == 1 && (self.kind == Kind::Bit || !self.has_stable_text)
    }

    /// Returns the schema for Kafka Connect, without `optional`.
    pub(crate) fn describe_for_debezium(&self) -> Value {
        let plain = |kind: &str| json!({"type": kind});
        let named = |kind: &str, name: &str| set_schema_name(plain(kind), name);
        let array = |items: Value| json!({"type": "array", "items": items});
        match &self.kind {
            Kind::NamedText(name) => named("string", name),
            Kind::Uuid => named("string", "data.Uuid"),
            Kind::Hstore if self.modes.hstore == HstoreHandling::Map => json!({
                "type": "map",
                "keys": {"type": "string", "optional": false},
                "values": {"type": "string", "optional": true},
            }),
            Kind::Jsonb | Kind::Hstore => named("string", "data.Json"),
            Kind::Enum(labels) => describe_enum(labels),
            Kind::Boolean => plain("boolean"),
            Kind::Smallint => plain("int16"),
            Kind::Integer => plain("int32"),
            Kind::Bigint(_) | Kind::Oid => plain("int64"),
            Kind::Real => plain("float"),
            Kind::Double => plain("double"),
            Kind::Bytea if self.modes.binary == BinaryHandling::Bytes => plain("bytes"),
            Kind::Money { .. } | Kind::Numeric => self.describe_decimal(),
            Kind::Bit | Kind::Varbit if self.is_one_bit() => plain("boolean"),
            Kind::Bit | Kind::Varbit => {
                let length = if self.modifier < 0 { i32::MAX } else { self.modifier }.to_string();
                let schema = json!({"type": "bytes", "parameters": {"length": length}});
                set_schema_name(schema, "data.Bits")
            }
            Kind::Date => self.describe_temporal("Date"),
            Kind::Time => self.describe_temporal("Time"),
            Kind::TimeTz => named("string", "time.ZonedTime"),
            Kind::Timestamp => self.describe_temporal("Timestamp"),
            Kind::TimestampTz => named("string", "time.ZonedTimestamp"),
            Kind::Interval if self.modes.interval == IntervalHandling::Text => {
                named("string", "time.Interval")
            }
            Kind::Interval => named("int64", "time.MicroDuration"),
            Kind::Text
            | Kind::Bytea
            | Kind::Range(_)
            | Kind::Multirange(_)
            | Kind::Composite(_) => plain("string"),
            Kind::Point => {
                let fields =
                    [("x", "double"), ("y", "double"), ("wkb", "bytes?"), ("srid", "int32?")];
                describe_documented(&fields, "data.geometry.Point", "Geometry (POINT)")
            }
            Kind::Geometry(name) => {
                let fields = [("wkb", "bytes"), ("srid", "int32?")];
                describe_documented(&fields, &format!("data.geometry.{name}"), name)
            }
            Kind::Vector { is_half } => {
                let kind = if *is_half { "float" } else { "double" };
                let name = if *is_half { "data.FloatVector" } else { "data.DoubleVector" };
                set_schema_name(array(json!({"type": kind, "optional": false})), name)
            }
            Kind::Array { element, .. } => {
                let mut items = element.describe_for_debezium();
                items["optional"] = true.into();
                array(items)
            }
        }
    }

    /// Appends the JSON of a value that is not NULL.
    pub(crate) fn write_for_debezium(&self, text: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        if self.write_debezium_form(text, out).is_none() {
            out.truncate(start);
            out.extend_from_slice(b"null");
        }
    }

    fn write_debezium_form(&self, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
        match &self.kind {
            Kind::Text
            | Kind::NamedText(_)
            | Kind::Uuid
            | Kind::Jsonb
            | Kind::Enum(_)
            | Kind::Range(_)
            | Kind::Multirange(_)
            | Kind::Composite(_) => write_string(text, out),
            Kind::Boolean => write_boolean(text, out)?,
            Kind::Smallint | Kind::Integer | Kind::Bigint(_) | Kind::Oid => {
                write_number(text, out)?
            }
            Kind::Real | Kind::Double | Kind::Vector { .. } if self.has_stable_text => {
                self.write(text, out)
            }
            Kind::Real => write_float::<f32>(text, out)?,
            Kind::Double => write_float::<f64>(text, out)?,
            Kind::Bytea => write_bytes(text.strip_prefix(b"\\x")?, self.modes.binary, out)?,
            Kind::Money { decimals } => self.write_numeric(&parse_money(text, *decimals)?, out)?,
            Kind::Numeric => self.write_numeric(text, out)?,
            Kind::Bit | Kind::Varbit if self.is_one_bit() => {
                write!(out, "{}", text == b"1").ok()?
            }
            Kind::Bit | Kind::Varbit => write_bits(text, out),
            Kind::Date => self.write_date(text, out)?,
            Kind::Time => self.write_time(text, out)?,
            Kind::TimeTz => write_time_in_utc(text, out)?,
            Kind::Timestamp => self.write_timestamp(text, out)?,
            Kind::TimestampTz => self.write_zoned_timestamp(text, out)?,
            Kind::Interval => self.write_interval(text, out)?,
            Kind::Hstore if self.modes.hstore == HstoreHandling::Map => write_hstore(text, out)?,
            Kind::Hstore => {
                let mut object = Vec::new();
                write_hstore(text, &mut object)?;
                write_string(&object, out);
            }
            Kind::Point => write_point(text, out)?,
            Kind::Geometry(_) => write_geometry(text, out)?,
            Kind::Vector { is_half: true } => write_vector(text, &write_float::<f32>, out)?,
            Kind::Vector { is_half: false } => write_vector(text, &write_float::<f64>, out)?,
            Kind::Array { element, delimiter } => {
                element.write_flat_array(text, *delimiter, out)?
            }
        }
        Some(())
    }

    /// Appends all elements as one flat list, because the schema has one dimension and no bounds.
    fn write_flat_array(&self, text: &[u8], delimiter: u8, out: &mut Vec<u8>) -> Option<()> {
        let mut items = Scanner(text.get(text.iter().position(|byte| *byte == b'{')?..)?);
        out.push(b'[');
        items.skip(b"{}");
        while !items.0.is_empty() {
            while items.skip(b"{") {}
            match items.take_part([delimiter, b'}'], b"NULL")? {
                Some(element) => self.write_for_debezium(&element, out),
                None => out.extend_from_slice(b"null"),
            }
            while items.skip(b"}") {}
            if !items.0.is_empty() {
                items.take_one_of(&[delimiter])?;
                if items.0.is_empty() {
                    return None;
                }
                out.push(b',');
            }
        }
        out.push(b']');
        Some(())
    }

    /// Returns the JSON that stands for an unchanged large (TOAST) value, if the type has one.
    pub(crate) fn find_debezium_placeholder(&self) -> Option<Value> {
        match &self.kind {
            Kind::Hstore if self.modes.hstore == HstoreHandling::Map => {
                Some(json!({UNAVAILABLE: UNAVAILABLE}))
            }
            Kind::Hstore => Some(json!({UNAVAILABLE: UNAVAILABLE}).to_string().into()),
            Kind::Bytea if self.modes.binary == BinaryHandling::Bytes => {
                let mut encoded = Vec::new();
                write_base64(UNAVAILABLE.as_bytes(), &mut encoded);
                serde_json::from_slice(&encoded).ok()
            }
            Kind::Array { element, .. } => match element.kind {
                Kind::Integer | Kind::Bigint(_) => Some(UNAVAILABLE.bytes().collect()),
                Kind::Uuid => Some(json!([UNAVAILABLE_UUID])),
                _ => element.find_debezium_placeholder().map(|one| json!([one])),
            },
            Kind::Text
            | Kind::NamedText(_)
            | Kind::Bytea
            | Kind::Jsonb
            | Kind::Range(_)
            | Kind::Multirange(_)
            | Kind::Composite(_) => Some(UNAVAILABLE.into()),
            _ => None,
        }
    }
}

fn write_bytes(hex: &[u8], mode: BinaryHandling, out: &mut Vec<u8>) -> Option<()> {
    let start = out.len();
    match mode {
        BinaryHandling::Bytes | BinaryHandling::Base64 => write_hex_as_base64(hex, out)?,
        BinaryHandling::Hex => write_string(hex, out),
        BinaryHandling::Base64UrlSafe => {
            write_hex_as_base64(hex, out)?;
            for byte in &mut out[start..] {
                *byte = match *byte {
                    b'+' => b'-',
                    b'/' => b'_',
                    other => other,
                };
            }
        }
    }
    Some(())
}
