//! Reads single values from JSON, and writes them in Avro's binary encoding.

use std::borrow::Cow;
use std::fmt;

use apache_avro::Schema;
use apache_avro::schema::{DecimalSchema, InnerDecimalSchema};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::{MapAccess, Visitor};
use serde_json::value::RawValue;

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
pub(super) fn parse_members(json: &str) -> Result<Vec<(Cow<'_, str>, &str)>, &'static str> {
    let mut parser = serde_json::Deserializer::from_str(json);
    let members = serde::Deserializer::deserialize_map(&mut parser, MembersVisitor);
    members.ok().filter(|_| parser.end().is_ok()).ok_or("must be a JSON object")
}

pub(super) fn parse_text(json: &str) -> Result<Cow<'_, str>, &'static str> {
    serde_json::from_str(json).map(|Text(text)| text).map_err(|_| "must be a string")
}

pub(super) fn parse_bytes(json: &str) -> Result<Vec<u8>, &'static str> {
    STANDARD.decode(&*parse_text(json)?).map_err(|_| "must be in base64")
}

/// Parses a decimal number exactly, and returns it in units of its last `scale` digits.
fn parse_scaled(text: &str, scale: usize) -> Option<i128> {
    let (digits, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let fraction = Some(fraction.trim_end_matches('0')).filter(|it| !it.starts_with(['-', '+']))?;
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
pub(super) fn parse_integer(schema: &Schema, json: &str) -> Option<i64> {
    use jiff::civil::{Time, date};
    if !json.starts_with('"') {
        // A time with a decimal point usually counts seconds, and not the field's unit.
        let is_plain = matches!(schema, Schema::Int | Schema::Long);
        return json
            .parse()
            .ok()
            .or_else(|| parse_scaled(json, 0).filter(|_| is_plain)?.try_into().ok());
    }
    let text = parse_text(json).ok()?;
    let epoch = date(1970, 1, 1);
    let time = || {
        Some(
            text.parse::<Time>()
                .ok()
                .filter(|_| !text.contains(['+', '-']))?
                .duration_since(Time::MIN),
        )
    };
    // These pieces reach the last day of the year 9999, which jiff's `Timestamp` does not.
    let pieces = jiff::fmt::temporal::Pieces::parse(&*text).ok();
    let offset = pieces.as_ref().and_then(|pieces| pieces.to_numeric_offset());
    let civil = pieces.map(|it| it.date().to_datetime(it.time().unwrap_or(Time::MIN)));
    let since = civil.map(|civil| civil.duration_since(epoch.into()));
    let instant = || Some(since? - offset?.duration_since(jiff::tz::Offset::UTC));
    let local = || since.filter(|_| offset.is_none());
    let (since, unit_ns) = match schema {
        Schema::Date if civil?.time() == Time::MIN => (local()?, 86_400_000_000_000),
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
pub(super) fn parse_float<F: std::str::FromStr + Into<f64> + Copy>(
    json: &str,
) -> Result<F, &'static str> {
    let is_word = [r#""NaN""#, r#""Infinity""#, r#""-Infinity""#].contains(&json);
    let number: Option<F> = if is_word { json.trim_matches('"') } else { json }.parse().ok();
    number.filter(|it| is_word || (*it).into().is_finite()).ok_or("must be a number in range")
}

/// Returns whether a reader prints this number with the same digits after it was a `double`.
pub(super) fn is_exact_double(json: &str) -> bool {
    let list_digits = |text: &str| {
        let digits = text.split(['e', 'E']).next().unwrap_or_default().replace(['-', '.'], "");
        digits.trim_matches('0').to_owned()
    };
    json.parse::<f64>().is_ok_and(|it| list_digits(&format!("{it:e}")) == list_digits(json))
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

pub(super) fn write_count(out: &mut Vec<u8>, count: usize) {
    write_long(out, count.try_into().expect("a count in memory has at most 63 bits"));
}

pub(super) fn write_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    write_count(out, bytes.len());
    out.extend_from_slice(bytes);
}

pub(super) fn write_decimal(
    schema: &DecimalSchema,
    json: &str,
    out: &mut Vec<u8>,
) -> Result<(), &'static str> {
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
