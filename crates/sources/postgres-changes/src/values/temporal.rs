//! Writes dates, times and intervals in Debezium's forms.
//!
//! Invariant: a value and its schema both take their unit from `find_unit`, so they always agree.

use std::io::Write;

use serde_json::{Value, json};

use super::kind::{ColumnType, Kind};
use super::scalars::write_string;
use super::schemas::set_schema_name;
use super::time::{DateParts, Interval, parse_clock, write_seconds};
use crate::values::modes::{IntervalHandling, TimePrecision};

const DAY_MICROS: i64 = 86_400_000_000;
/// Debezium counts a month as 30.4375 days.
const MONTH_MICROS: i128 = 2_629_800_000_000;
/// The moments that Debezium sends for `infinity` and `-infinity`.
const INFINITY: &[u8] = b"294247-01-10 04:00:25.2";
const NEGATIVE_INFINITY: &[u8] = b"290309-12-21 19:59:27.6 BC";
/// The most decimals of a second that PostgreSQL stores.
const MAX_DECIMALS: usize = 6;

/// The unit in which a `time` or a `timestamp` is written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    Millis,
    Micros,
    Nanos,
    IsoText,
}

impl ColumnType {
    fn find_unit(&self) -> Unit {
        match self.modes.time {
            TimePrecision::AdaptiveTimeMicroseconds if self.kind == Kind::Time => Unit::Micros,
            TimePrecision::Adaptive | TimePrecision::AdaptiveTimeMicroseconds
                if (0..=3).contains(&self.modifier) =>
            {
                Unit::Millis
            }
            TimePrecision::Adaptive
            | TimePrecision::AdaptiveTimeMicroseconds
            | TimePrecision::Microseconds => Unit::Micros,
            TimePrecision::Connect => Unit::Millis,
            TimePrecision::Nanoseconds => Unit::Nanos,
            TimePrecision::IsoString => Unit::IsoText,
        }
    }

    /// Returns the schema of a `Date`, a `Time` or a `Timestamp`.
    pub(super) fn describe_temporal(&self, name: &str) -> Value {
        let (kind, prefix) = match (self.find_unit(), &self.kind) {
            (Unit::IsoText, _) => ("string", "Iso"),
            (_, Kind::Date) | (Unit::Millis, Kind::Time) => ("int32", ""),
            (Unit::Millis, _) => ("int64", ""),
            (Unit::Micros, _) => ("int64", "Micro"),
            (Unit::Nanos, _) => ("int64", "Nano"),
        };
        let mut schema = set_schema_name(json!({"type": kind}), &format!("time.{prefix}{name}"));
        if self.modes.time == TimePrecision::Connect {
            schema["name"] = format!("org.apache.kafka.connect.data.{name}").into();
        }
        schema
    }

    pub(super) fn write_date(&self, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let days = match (text, self.find_unit()) {
            (_, Unit::IsoText) => return write_iso(text, b"", 0, out),
            (b"infinity", _) => i32::MAX.into(),
            (b"-infinity", _) => i32::MIN.into(),
            _ => DateParts::split(text, b"")?.count_days()?,
        };
        write!(out, "{days}").ok()
    }

    pub(super) fn write_time(&self, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
        match self.find_unit() {
            Unit::IsoText => write_time_of_day(parse_clock(text)?, out),
            unit => write_count(parse_clock(text)?.into(), unit, out),
        }
    }

    pub(super) fn write_timestamp(&self, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let unit = self.find_unit();
        let text = match text {
            b"infinity" if unit == Unit::Nanos => return write!(out, "{}", i64::MAX).ok(),
            b"-infinity" if unit == Unit::Nanos => return write!(out, "{}", i64::MIN).ok(),
            b"infinity" => INFINITY,
            b"-infinity" => NEGATIVE_INFINITY,
            _ => text,
        };
        if unit == Unit::IsoText {
            return write_iso(text, b"", 0, out);
        }
        let dated = DateParts::split(text, b"")?;
        let days = i128::from(dated.count_days()?) * i128::from(DAY_MICROS);
        write_count(days + i128::from(parse_clock(dated.time)?), unit, out)
    }

    /// Appends a `timestamptz` with as many decimals as the column declares, or with six if
    /// `has_stable_text` is set.
    pub(super) fn write_zoned_timestamp(&self, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let declared =
            if self.has_stable_text { None } else { usize::try_from(self.modifier).ok() };
        write_iso(text, b"+00", declared.unwrap_or(MAX_DECIMALS), out)
    }

    pub(super) fn write_interval(&self, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let Interval { months, days, micros } = Interval::parse(text)?;
        if self.modes.interval == IntervalHandling::Numeric {
            let whole = i128::from(months) * MONTH_MICROS + i128::from(micros);
            let whole = whole + i128::from(days) * i128::from(DAY_MICROS);
            return write_count(whole, Unit::Micros, out);
        }
        write!(out, "\"P{}Y{}M{days}D", months / 12, months % 12).ok()?;
        write!(out, "T{}H{}M", micros / 3_600_000_000, micros / 60_000_000 % 60).ok()?;
        write_seconds(micros % 60_000_000, out)?;
        out.extend_from_slice(b"S\"");
        Some(())
    }
}

/// Appends a time as a number of `unit`. If it exceeds 64 bits, microseconds are clamped and
/// nanoseconds become null, as in Debezium.
fn write_count(micros: i128, unit: Unit, out: &mut Vec<u8>) -> Option<()> {
    let count = match unit {
        Unit::Millis => micros.div_euclid(1_000),
        Unit::Nanos => micros * 1_000,
        Unit::Micros | Unit::IsoText => micros.clamp(i64::MIN.into(), i64::MAX.into()),
    };
    write!(out, "{}", i64::try_from(count).ok()?).ok()
}

pub(super) fn write_time_in_utc(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let (time, offset) = text.split_at(text.iter().position(|byte| matches!(byte, b'+' | b'-'))?);
    write_time_of_day(parse_clock(time)?.checked_sub(parse_clock(offset)?)?, out)
}

fn write_time_of_day(micros: i64, out: &mut Vec<u8>) -> Option<()> {
    let minutes = micros.rem_euclid(DAY_MICROS) / 60_000_000;
    let micros = micros.rem_euclid(60_000_000);
    let padding = if micros < 10_000_000 { "0" } else { "" };
    write!(out, "\"{:02}:{:02}:{padding}", minutes / 60, minutes % 60).ok()?;
    write_seconds(micros, out)?;
    out.extend_from_slice(b"Z\"");
    Some(())
}

/// Appends a date or a timestamp whose text ends in `zone`. The year is written as Java writes it,
/// and the seconds get at least `decimals` decimals.
fn write_iso(text: &[u8], zone: &[u8], decimals: usize, out: &mut Vec<u8>) -> Option<()> {
    if text.ends_with(b"infinity") {
        write_string(text, out);
        return Some(());
    }
    let dated = DateParts::split(text, zone)?;
    match dated.year {
        year @ 0..=9999 => write!(out, "\"{year:04}").ok()?,
        year => write!(out, "\"{year:+05}").ok()?,
    }
    let used = dated.time.len().saturating_sub("00:00:00".len());
    let padding = if decimals > 0 { b".000000".get(used..=decimals) } else { None };
    dated.write_after_year(padding.unwrap_or_default(), out);
    out.extend_from_slice(b"Z\"");
    Some(())
}
