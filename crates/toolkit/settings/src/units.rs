//! Parses and formats durations and sizes, and defines the units in which ranges are declared.
//!
//! Invariant: a formatted value parses back to the same milliseconds or bytes.

use std::ops::RangeInclusive;
use std::time::Duration;

use postrider_core::{Error, ErrorKind, Notice};

use crate::advise;

/// One millisecond, the unit in which the range of a duration is declared.
pub const MS: u64 = 1;
/// A second, in milliseconds.
pub const SECOND: u64 = 1_000;
/// A minute, in milliseconds.
pub const MINUTE: u64 = 60 * SECOND;
/// An hour, in milliseconds.
pub const HOUR: u64 = 60 * MINUTE;
/// A day, in milliseconds.
pub const DAY: u64 = 24 * HOUR;
/// Ten years, in milliseconds. A longer time is a typing mistake.
pub const DECADE: u64 = 3_650 * DAY;
/// A kibibyte, in bytes. The range of a size is declared in bytes.
pub const KIB: u64 = 1 << 10;
/// A mebibyte, in bytes.
pub const MIB: u64 = 1 << 20;
/// A gibibyte, in bytes.
pub const GIB: u64 = 1 << 30;
/// The range of a sink's timeouts. It ends at ten minutes, because events hold their share of the
/// relay's memory budget while they wait.
pub const TIMEOUTS: RangeInclusive<u64> = MS..=10 * MINUTE;
/// The range of an outbox's partitions.
pub const PARTITIONS: RangeInclusive<u64> = 1..=postrider_core::limits::MAX_PARTITIONS as u64;

/// Returns the whole milliseconds of a time, or `u64::MAX` if there are more.
pub fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Reads `100ms`, `1h30m`, `1.5h`, `5 minutes`, `2w`, or ISO 8601's `PT5M`.
///
/// # Errors
/// A message that says why the text is not a duration, and how to write one.
pub fn parse_duration(text: &str) -> Result<Duration, Error> {
    read_duration(text)
        .map_err(|notice| notice.prefixed(&format!("{text:?} ")).to_error(ErrorKind::Permanent))
}

/// Works like [`parse_duration`], but the caller must put the text's name before the error.
pub(crate) fn read_duration(text: &str) -> Result<Duration, Notice> {
    let terms = match text.trim().strip_prefix('P').map(|iso| (iso, iso.split_once('T'))) {
        Some((_, Some((days, time)))) => format!("{days}{}", time.to_ascii_lowercase()),
        Some((days, None)) => days.to_owned(),
        None => text.trim().to_owned(),
    };
    add_terms(&terms).map(Duration::from_millis).map_err(|cause| {
        let remedy = "write a number followed by ms, s, m, h, d or w, such as \"5s\"";
        advise(format!("is not a duration: {cause}"), remedy)
    })
}

fn add_terms(mut rest: &str) -> Result<u64, &'static str> {
    let mut total_ms: u64 = 0;
    loop {
        let (number, unit, after) = split_term(rest)?;
        let unit_ms = match unit.to_ascii_lowercase().as_str() {
            _ if unit == "M" => return Err("M could mean minutes or months"),
            "ms" | "msec" | "msecs" | "millis" | "millisecond" | "milliseconds" => MS,
            "s" | "sec" | "secs" | "second" | "seconds" => SECOND,
            "m" | "min" | "mins" | "minute" | "minutes" => MINUTE,
            "h" | "hr" | "hrs" | "hour" | "hours" => HOUR,
            "d" | "day" | "days" => DAY,
            "w" | "wk" | "week" | "weeks" => 7 * DAY,
            "mo" | "month" | "months" | "y" | "yr" | "year" | "years" => {
                return Err("months and years have no fixed length");
            }
            "" => return Err("the unit is missing"),
            _ => return Err("the unit is unknown"),
        };
        let (ms, is_exact) = multiply(number, unit_ms)?;
        if !is_exact {
            return Err("it is not a whole number of milliseconds");
        }
        total_ms = total_ms.checked_add(ms).ok_or(TOO_LARGE)?;
        rest = after.trim_start_matches(',').trim_start();
        if rest.is_empty() {
            return Ok(total_ms);
        }
    }
}

const TOO_LARGE: &str = "the number has too many digits";

/// Returns the leading number, its unit, and the rest of the text.
fn split_term(text: &str) -> Result<(&str, &str, &str), &'static str> {
    let end = text.find(|c: char| !c.is_ascii_digit() && !".,_".contains(c));
    let (number, rest) = text.split_at(end.unwrap_or(text.len()));
    if !number.contains(|c: char| c.is_ascii_digit()) {
        return Err("a number is missing");
    }
    if number.contains(',') || number.matches('.').count() > 1 {
        return Err("its separator could mark decimals or thousands");
    }
    let rest = rest.trim_start();
    let (unit, rest) = rest.split_at(rest.find(|c: char| !c.is_alphabetic()).unwrap_or(rest.len()));
    Ok((number, unit, rest))
}

/// Multiplies a decimal number. Returns the product, rounded down, and whether it is exact.
fn multiply(number: &str, unit: u64) -> Result<(u64, bool), &'static str> {
    let number = number.replace('_', "");
    let (whole, decimals) = number.split_once('.').unwrap_or((&number, ""));
    if unit == 1 && !decimals.is_empty() {
        return Err("the smallest unit takes no decimals");
    }
    let digits: u64 = [whole, decimals].concat().parse().map_err(|_| TOO_LARGE)?;
    let scale = decimals.chars().try_fold(1_u128, |scale, _| scale.checked_mul(10));
    let scale = scale.ok_or(TOO_LARGE)?;
    let product = u128::from(digits) * u128::from(unit);
    Ok(((product / scale).try_into().map_err(|_| TOO_LARGE)?, product.is_multiple_of(scale)))
}

/// Reads `64MiB`, `64Mi`, `1.5 GB`, `65536`. The caller must put the text's name before the error.
pub(crate) fn parse_size(text: &str) -> Result<u64, Notice> {
    let bad = |cause: &str| {
        let remedy = "write a number followed by B, KiB, MiB or GiB, such as \"64MiB\"";
        advise(format!("is not a size: {cause}"), remedy)
    };
    let (number, unit, rest) = split_term(text.trim()).map_err(bad)?;
    let unit: u64 = match [unit, rest].concat().to_ascii_lowercase().as_str() {
        "" | "b" | "byte" | "bytes" => 1,
        "ki" | "kib" => KIB,
        "mi" | "mib" => MIB,
        "gi" | "gib" => GIB,
        "ti" | "tib" => KIB * GIB,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        // Kubernetes reads these units as powers of 1000, but Docker and Java as powers of 1024.
        "k" | "m" | "g" | "t" => return Err(bad("the unit could count in 1000s or in 1024s")),
        _ => return Err(bad("the unit is unknown")),
    };
    multiply(number, unit).map(|(bytes, _)| bytes).map_err(bad)
}

/// Formats a time in its largest whole unit, such as `90s`.
pub fn format_duration(duration: Duration) -> String {
    let units = [(DAY, "d"), (HOUR, "h"), (MINUTE, "m"), (SECOND, "s"), (MS, "ms")];
    format_in_units(to_millis(duration), &units).unwrap_or_else(|| "0s".to_owned())
}

/// Formats a size in its largest whole unit, such as `32MiB`.
pub(crate) fn format_size(bytes: u64) -> String {
    let units = [(GIB, "GiB"), (MIB, "MiB"), (1_000_000, "MB"), (KIB, "KiB"), (1, "B")];
    format_in_units(bytes, &units).unwrap_or_else(|| "0B".to_owned())
}

fn format_in_units(number: u64, units: &[(u64, &str)]) -> Option<String> {
    let (unit, name) = units.iter().find(|(unit, _)| number > 0 && number.is_multiple_of(*unit))?;
    Some(format!("{}{name}", number / unit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_read_back_as_they_are_shown() {
        for (text, ms) in [("0s", 0), ("100ms", 100), ("5s", 5_000), ("7d", 604_800_000)] {
            assert_eq!(parse_duration(text).ok(), Some(Duration::from_millis(ms)));
            assert_eq!(format_duration(Duration::from_millis(ms)), text);
        }
        assert_eq!(parse_duration("1h30m").ok(), Some(Duration::from_secs(5_400)));
        for bad in ["", "5", "s", "5 wks ago", "-1s", "99999999999999999999d", "0.0001s"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn typed_spellings_have_their_exact_values() {
        for text in ["1.5h", "90 Minutes", "1 hour, 30 mins", "PT1H30M", "5_400\u{a0}s", ".0625d"] {
            assert_eq!(parse_duration(text).ok(), Some(Duration::from_secs(5_400)), "{text}");
        }
        for text in ["2w", "14 days", "P14D"] {
            assert_eq!(parse_duration(text).map(to_millis).ok(), Some(14 * DAY), "{text}");
        }
        for (text, bytes) in [("1.5GB", 1_500_000_000), ("32Mi", 32 * MIB), ("0.1 KiB", 102)] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn what_is_ambiguous_is_refused_with_its_cause() {
        for (text, cause) in [
            ("1M", "minutes or months"),
            ("P1MT1S", "minutes or months"),
            ("1 year", "no fixed length"),
            ("1,500s", "decimals or thousands"),
            ("1.000ms", "no decimals"),
            ("1h30", "unit is missing"),
        ] {
            assert!(parse_duration(text).expect_err(text).problem().contains(cause), "{text}");
        }
        for (text, cause) in [("32M", "1024s"), ("1,5GB", "thousands"), ("65.536", "no decimals")] {
            assert!(parse_size(text).expect_err(text).contains(cause), "{text}");
        }
    }

    #[test]
    fn sizes_know_both_families_of_units() {
        assert_eq!(parse_size("64MiB"), Ok(64 << 20));
        assert_eq!(parse_size("1 kb"), Ok(1_000));
        assert_eq!(parse_size("17"), Ok(17));
        for bad in ["", "MiB", "1 TiBs", "99999999999999999999", "18446744073709551615GiB"] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes_read_back_as_they_are_shown() {
        for text in ["0B", "17B", "3KiB", "100MB", "128MiB", "1024GiB"] {
            assert_eq!(parse_size(text).map(format_size).as_deref(), Ok(text));
        }
    }
}
